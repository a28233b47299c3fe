"""Duration and accuracy of `metcd du` and `metcd top`, and the instructions that `top` and quotas add to a put."""

import glob
import http.client
import json
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from launcher import wait_until

KEYS = int(os.environ.get("USAGE_KEYS", "1000000"))
PUTS = int(os.environ.get("USAGE_PUTS", "10000"))
VALUE = "v" * 256
Figures = dict[str, float]


def metcd(cluster: Any, *arguments: str, text: str | None = None) -> Any:
    command = [cluster.options.bin, "--endpoints", cluster.leader(), "--timeout", "60s", "--output", "json", *arguments]
    return json.loads(subprocess.run(command, input=text, text=True, check=True, stdout=subprocess.PIPE).stdout)


@contextmanager
def repeated(work: Callable[[], object], threads: int = 1) -> Iterator[None]:
    """Repeats `work` on other threads, and raises their errors."""
    stop = threading.Event()

    def loop() -> None:
        while not stop.is_set():
            work()

    with ThreadPoolExecutor(threads) as pool:
        loops = [pool.submit(loop) for _ in range(threads)]
        try:
            yield
        finally:
            stop.set()
        for running in loops:
            running.result()


def writer(cluster: Any) -> Callable[[str], float]:
    """Returns a function that puts a key on a connection of the calling thread, and returns the latency in seconds."""
    local = threading.local()

    def put(key: str) -> float:
        if not hasattr(local, "connection"):
            local.connection = http.client.HTTPConnection("127.0.0.1", cluster.client_ports[cluster.leader_index], timeout=60)
        begun = time.monotonic()
        local.connection.request("PUT", "/" + key, VALUE)
        response = local.connection.getresponse()
        response.read()
        if response.status >= 300:
            raise SystemExit(f"a put failed with {response.status}")
        return time.monotonic() - begun

    return put


def du(cluster: Any, _seconds: int) -> Figures:
    """Compares `du` with the sum over the imported keys, while one client writes."""
    keys = [f"/registry/kind{number % 50}/namespace{number % 999}/object{number}" for number in range(KEYS)]
    metcd(cluster, "import", text="".join(f'{{"key":"{key}","value":"{VALUE}"}}\n' for key in keys) + '{"end":true}\n')
    put, latencies = writer(cluster), [0.0]
    with repeated(lambda: latencies.append(put("other"))):
        begun = time.monotonic()
        usage = metcd(cluster, "du", "/registry/", "--depth", "2")
        took = time.monotonic() - begun
    if (usage["keys"], usage["live_bytes"]) != (KEYS, sum(len(key) + len(VALUE) + 64 for key in keys)):
        raise SystemExit(f"du differs from the sum: {usage['keys']} keys, {usage['live_bytes']} bytes")
    begun = time.monotonic()
    metcd(cluster, "quota", "set", "/registry/", "1GiB", "--per-child")
    metcd(cluster, "quota", "list")
    return {"du_s": took, "puts_during_du": len(latencies) - 1, "slowest_put_ms": max(latencies) * 1000, "quota_count_s": time.monotonic() - begun}


def top(cluster: Any, _seconds: int) -> Figures:
    """Every 20th put has the same key. The other puts cycle through 100,000 keys."""
    put, numbers = writer(cluster), iter(range(1 << 62))

    def put_next() -> None:
        number = next(numbers)
        put(f"k/{number % 100_000}" if number % 20 else "k/hot")

    with repeated(put_next, threads=16):
        begun = time.monotonic()
        found = metcd(cluster, "top")
        took = time.monotonic() - begun
    if found["keys"][0]["key"] != "k/hot":
        raise SystemExit(f"top names another key: {found['keys'][0]}")
    return {"top_s": took, "writes": found["writes"], "hot_key_percent": 100 * found["keys"][0]["writes"] / found["writes"]}


def instructions(cluster: Any, _seconds: int) -> Figures:
    """Restarts the member under callgrind. The interval of `top` is stretched by the slowdown, so that it sees as many puts as at full speed."""
    if not shutil.which("callgrind_control"):
        raise SystemExit("valgrind is not installed: apt-get install valgrind")
    output = os.path.join(cluster.directory, "callgrind")
    cluster.kill(0)
    cluster.run(0, ["valgrind", "--tool=callgrind", "--fair-sched=yes", f"--callgrind-out-file={output}", *cluster.processes[0].args])
    health = [cluster.options.bin, "health", "--endpoints", cluster.leader()]
    wait_until("the start under valgrind", lambda: subprocess.run(health, capture_output=True, check=False).returncode == 0, 120, interval=1)

    def control(flag: str) -> None:
        subprocess.run(["callgrind_control", flag, str(cluster.processes[0].pid)], check=True, capture_output=True)

    def load() -> float:
        begun = time.monotonic()
        metcd(cluster, "bench", "put", "-c", "64", "-n", str(PUTS), "--duration", "1h", "--warm-up", "0s", "--keys", "1000", "--prefix", "k/")
        return time.monotonic() - begun

    def per_put(beside: Callable[[], object] = lambda: None) -> float:
        control("--zero")
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(beside)
            load()
            running.result()
        control("--dump")
        with open(max(glob.glob(output + ".*"), key=os.path.getmtime), encoding="utf-8", errors="replace") as dump:
            return next(int(line.split()[1]) for line in dump if line.startswith("summary:")) / PUTS

    seconds = load()
    before = per_put()
    with_top = per_put(lambda: metcd(cluster, "top", "--duration", f"{min(seconds, 600):.1f}s"))
    metcd(cluster, "quota", "set", "k/", "1TiB")
    metcd(cluster, "quota", "list")
    with_quota = per_put()
    metcd(cluster, "quota", "remove", "k/")
    plain = (before + per_put()) / 2
    return {"per_put": plain, "top_percent": 100 * (with_top / plain - 1), "quota_percent": 100 * (with_quota / plain - 1)}


SCENARIOS = {"usage-du": (1, du), "usage-top": (1, top), "usage-instructions": (1, instructions)}
