"""The operations on a store of many gigabytes: half objects of 12 kB, half their history. Also the online restore of many small keys."""

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import generator
from clusters import Metcd, free_ports, get
from generator import Result
from launcher import wait_until

OBJECT_BYTES = 12_000
# Updates per second during a join, a snapshot and a backup.
STEADY_RATE = 500
RATE_SECONDS = 10
TIME_LIMIT_S = 3600
ENDLESS = 1 << 60


class LargeStore(Metcd):
    """metcd with RocksDB, without a quota and without automatic compaction."""

    def __init__(self, nodes: int, directory: str, options: argparse.Namespace) -> None:
        super().__init__(nodes, directory, argparse.Namespace(**{**vars(options), "store": "rocksdb"}))
        self.more_settings: list[str] = []

    def settings(self, _index: int) -> list[str]:
        settings = ["limits.max_store_bytes=0", "history.retain=1d", "history.retain_revisions=1000000000", *self.more_settings]
        return [f"--set={setting}" for setting in settings]

    def path(self, name: str) -> str:
        return os.path.join(self.directory, name)

    def status(self, index: int = 0) -> Any:
        return json.loads(get(self.url(index) + "/status", 30))

    def restart(self) -> float:
        """Returns the seconds from SIGKILL until the member is ready."""
        self.kill(0)
        self.start(0)
        return seconds_until("the start", lambda: bool(get(self.url(0) + "/readyz")))


class Load:
    """The writers of tests/compat/pods."""

    def __init__(self, process: "subprocess.Popen[str]") -> None:
        self.steps, self.process = generator.Generator(process, "metcd"), process
        self.rate = 0.0

    def write(self, count: int) -> float:
        print(count, 0, file=self.process.stdin, flush=True)
        rate = float(self.steps.read_line())
        self.steps.resume()
        return rate

    @contextmanager
    def running(self, limit: int) -> Iterator[None]:
        """Writes during the block, and then sets `rate`."""
        print(ENDLESS, limit, file=self.process.stdin, flush=True)
        yield
        self.steps.resume()
        self.rate = float(self.steps.read_line())


def seconds_until(what: str, holds: Callable[[], bool]) -> float:
    """Returns the duration of the wait. Requests fail while the member is starting."""
    begun = time.monotonic()
    wait_until(what, holds, TIME_LIMIT_S, interval=0.2, ignore=(OSError,))
    return time.monotonic() - begun


def disk_gb(directory: str) -> float:
    """Counts allocated blocks, because a file can have holes."""
    blocks = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                blocks += os.stat(os.path.join(parent, name)).st_blocks
    return blocks * 512 / 1e9


def command(cluster: LargeStore, name: str, *arguments: str) -> Result:
    """Returns the duration, the peak memory and the work of a command of metcd."""
    begun = time.monotonic()
    environment = {**os.environ, "METCD_ENDPOINTS": cluster.leader()}
    with subprocess.Popen([cluster.options.bin, *arguments], env=environment, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise SystemExit(f"metcd {' '.join(arguments)} failed")
    result = {"s": time.monotonic() - begun, "mb": usage.ru_maxrss * 1024 / 1e6, "cpu_s": usage.ru_utime + usage.ru_stime}
    result |= {"read_gb": usage.ru_inblock * 512 / 1e9, "written_gb": usage.ru_oublock * 512 / 1e9}
    return {f"{name}_{key}": value for key, value in result.items()}


def fill(cluster: LargeStore, load: Load, objects: int) -> Result:
    result = {"creates_per_s": load.write(objects), "updates_per_s": load.write(objects)}
    result |= {"peak_mb": cluster.peak_rss(0) / 1e6, "disk_gb": disk_gb(cluster.path("data0"))}
    return result | {"restart_s": cluster.restart()}


def join(cluster: LargeStore, load: Load) -> Result:
    """Adds a learner, and removes it when it has caught up."""
    (client_port, peer_port), term, sizes = free_ports(2), cluster.status()["term"], [0.0]
    cluster.client_ports.append(client_port)
    cluster.peer_ports.append(peer_port)

    def has_caught_up() -> bool:
        sizes.append(disk_gb(cluster.path("data1")))
        return bool(cluster.applied(0) <= cluster.applied(1))

    member = {"id": 2, "peer_url": f"http://127.0.0.1:{peer_port}", "role": "learner"}
    with load.running(STEADY_RATE):
        get(cluster.leader() + "/members", 30, json.dumps(member).encode())
        cluster.start(1)
        seconds = seconds_until("the catch-up", has_caught_up)
    result = {"join_s": seconds, "join_mb": cluster.peak_rss(1) / 1e6, "join_elections": cluster.status()["term"] - term}
    result["join_written_gb"] = cluster.written_bytes(1) / 1e9
    result["join_disk_ratio"] = max(sizes) / disk_gb(cluster.path("data0"))
    cluster.kill(1)
    get(cluster.leader() + "/members/2", 30, method="DELETE")
    shutil.rmtree(cluster.path("data1"))
    return result


def snapshot(cluster: LargeStore, load: Load) -> Result:
    file, restored = cluster.path("saved.snap"), cluster.path("restored")
    with load.running(STEADY_RATE):
        result = command(cluster, "save", "snapshot", "save", file)
    result |= command(cluster, "restore", "snapshot", "restore", file, "--data-dir", restored, "--store", "rocksdb")
    os.remove(file)
    shutil.rmtree(restored)
    return result


def backup(cluster: LargeStore, load: Load) -> Result:
    """Measures the first full backup with its verification, and a restore from it."""
    destination, restored = cluster.path("backup"), cluster.path("restored")
    os.mkdir(destination)
    cluster.more_settings = [f"backup.url={destination}"]
    cluster.restart()

    def is_verified() -> bool:
        status = cluster.status()["backup"]
        if status["error"] or status["verification_error"]:
            raise SystemExit(f"the backup failed: {status}")
        return bool(status["verification"] == "passed")

    with load.running(STEADY_RATE):
        result = {"backup_s": seconds_until("the verified backup", is_verified), "backup_mb": cluster.peak_rss(0) / 1e6}
    cluster.more_settings = []
    cluster.restart()
    result |= command(cluster, "backup_restore", "backup", "restore", destination, "--data-dir", restored, "--store", "rocksdb")
    shutil.rmtree(destination)
    shutil.rmtree(restored)
    return result


def compaction(cluster: LargeStore, load: Load) -> Result:
    """Compares the highest write rate before and directly after a compaction of the whole history."""
    with load.running(0):
        time.sleep(RATE_SECONDS)
    before = load.rate
    with load.running(0):
        command(cluster, "compact", "compact", str(cluster.status()["revision"]))
        time.sleep(RATE_SECONDS)
    return {"compaction_rate_ratio": load.rate / before}


def run(cluster: LargeStore, _seconds: int, *, gigabytes: int) -> Result:
    # The store takes a quarter of the values. A restore needs the backup and three temporary copies.
    needed, free = 1.5 * gigabytes, shutil.disk_usage(cluster.directory).free / 1e9
    if free < needed:
        raise SystemExit(f"{cluster.directory} has {free:.0f} GB of free disk space, and needs {needed:.0f} GB: specify another --dir")
    objects = gigabytes * 10**9 // 2 // OBJECT_BYTES
    result: Result = {}
    arguments = [generator.build("pods"), f"-endpoints={cluster.leader()}", f"-objects={objects}", f"-size={OBJECT_BYTES}", "-steps"]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        load = Load(process)
        steps: list[Callable[[LargeStore, Load], Result]] = [partial(fill, objects=objects), join, snapshot, backup, compaction]
        for step in steps:
            figures = step(cluster, load)
            print(", ".join(f"{key} {value:.4g}" for key, value in figures.items()), file=sys.stderr, flush=True)
            result |= figures
    return result


def import_small_keys(cluster: LargeStore, keys: int, value: str) -> None:
    """Streams the keys, because the peak memory of a child process includes that of this script."""
    arguments = [cluster.options.bin, "import", "--timeout=60s", "--endpoints", cluster.leader()]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True) as process:
        for number in range(keys):
            print(f'{{"key":"app/{number:012}","value":"{value}{number:029}"}}', file=process.stdin)
    if process.returncode:
        raise SystemExit("metcd import failed")


def online_restore(cluster: LargeStore, _seconds: int, *, keys: int) -> Result:
    """Overwrites all keys, and restores them from each source. The backup has them as changes after an empty full backup."""
    destination, file = cluster.path("backup"), cluster.path("saved.snap")
    os.mkdir(destination)
    cluster.more_settings = [f"backup.url={destination}"]
    cluster.restart()
    seconds_until("the verified backup", lambda: bool(cluster.status()["backup"]["verification"] == "passed"))
    import_small_keys(cluster, keys, "old")
    revision = cluster.status()["revision"]
    command(cluster, "save", "snapshot", "save", file)
    seconds_until("the last revision in the backup", lambda: bool(cluster.status()["backup"]["revision"] == revision))
    cluster.more_settings = []
    cluster.restart()
    flags = [f"--revision={revision}", "--prefix=app/", f"--into={cluster.leader()}", "--timeout=60s"]
    sources = {"history": ["restore"], "snapshot": ["snapshot", "restore", file], "backup": ["backup", "restore", destination]}
    result: Result = {}
    for name, source in sources.items():
        import_small_keys(cluster, keys, "new")
        result |= command(cluster, name, *source, *flags)
    return result


SCENARIOS = {f"large-store-{gigabytes}": (1, partial(run, gigabytes=gigabytes)) for gigabytes in (3, 10, 30)}
SCENARIOS |= {f"online-restore-{keys}": (1, partial(online_restore, keys=keys)) for keys in (100_000, 1_000_000)}
