"""18 workloads of etcd's benchmark tool with a fixed amount of work. The clients use all three members."""

import contextlib
import shutil
import subprocess
import time
from pathlib import Path
from typing import NamedTuple

from clusters import Cluster, get

MANY = "--clients 64 --conns 9"
SMALL = "--key-size 16 --val-size 256"
ALL_KEYS = "\x01 \U0010ffff"
LIST = f"range {ALL_KEYS} --clients 6 --conns 3"
WATCH = "watch --clients 12 --conns 12"
FILL = f"put {MANY} {SMALL} --sequential-keys --key-space-size 20000 --total 20000"


def benchmark(cluster: Cluster, arguments: str) -> None:
    if not shutil.which("benchmark"):
        raise SystemExit("etcd's benchmark is not on the PATH: tests/compat/etcd-tools FOLDER builds it")
    endpoints = ",".join(cluster.url(index) for index in range(cluster.nodes))
    done = subprocess.run(["benchmark", "--endpoints", endpoints, *arguments.split(" ")], capture_output=True, text=True, timeout=300, check=False)
    if done.returncode or "Error distribution" in done.stdout:
        raise SystemExit(f"benchmark {arguments!r} failed with {cluster.name}:\n{done.stdout[-1000:]}{done.stderr[-1000:]}")


def thread_seconds(cluster: Cluster) -> dict[str, float]:
    """Returns the leader's CPU time since its start in each thread that metcd has only once."""
    seconds = {}
    for thread in Path(f"/proc/{cluster.processes[cluster.leader_index].pid}/task").iterdir():
        # A thread can exit.
        with contextlib.suppress(OSError):
            name = (thread / "comm").read_text().strip()
            if name in ("peers", "log", "apply"):
                seconds[f"{name}_thread_s"] = int((thread / "schedstat").read_text().split()[0]) / 1e9
    return seconds


class Workload(NamedTuple):
    label: str
    arguments: str

    def run(self, cluster: Cluster, _seconds: int) -> dict[str, float]:
        """Returns the run time of the tool, and the CPU time of the members."""
        for index in range(cluster.nodes):
            get(cluster.url(index) + "/v3/kv/put", timeout=20, data=b'{"key": "a2V5", "value": "dmFsdWU="}')
        # A new cluster first agrees on its version.
        time.sleep(1)
        if self.arguments.startswith(LIST):
            benchmark(cluster, FILL)
        begun, cpu_before = time.monotonic(), cluster.usage()[0]
        benchmark(cluster, self.arguments)
        return {"run_s": time.monotonic() - begun, "cpu_s": cluster.usage()[0] - cpu_before, **thread_seconds(cluster)}


WORKLOADS = {
    "matrix-put": Workload("Puts", f"put {MANY} {SMALL} --key-space-size 100000 --total 30000"),
    "matrix-put-1": Workload("Puts of one client", f"put {SMALL} --total 2000"),
    "matrix-put-1000": Workload("Puts of 1,000 clients", f"put --clients 1000 --conns 100 {SMALL} --key-space-size 100000 --total 40000"),
    "matrix-put-12kB": Workload("Puts of 12 kB", f"put {MANY} --val-size 12000 --key-space-size 100000 --total 12000"),
    "matrix-put-1MB": Workload("Puts of 1 MB", "put --clients 6 --conns 3 --val-size 1000000 --key-space-size 1000 --total 250"),
    "matrix-txn": Workload(
        "Transactions of 100 puts", "txn-put --clients 9 --conns 3 --txn-ops 100 --val-size 256 --key-space-size 100000 --total 2000"
    ),
    "matrix-get": Workload("Gets", f"range key {MANY} --total 40000"),
    "matrix-get-1": Workload("Gets of one client", "range key --total 4000"),
    "matrix-get-serializable": Workload("Serializable gets", f"range key {MANY} --consistency s --total 50000"),
    "matrix-list": Workload("Lists of 20,000 keys", f"{LIST} --total 100"),
    "matrix-page": Workload("Pages of 500 keys", f"{LIST} --limit 500 --total 2000"),
    "matrix-count": Workload("Counts of 20,000 keys", f"{LIST} --count-only --total 3000"),
    "matrix-mixed": Workload("Reads and writes", f"txn-mixed {ALL_KEYS} {MANY} --limit 10 --val-size 256 --key-space-size 10000 --total 15000"),
    "matrix-stm": Workload("Optimistic transactions", f"stm {MANY} --keys 10000 --keys-per-txn 4 --isolation r --total 4000"),
    "matrix-lock": Workload("Lock handover", "stm --clients 9 --conns 3 --keys 100 --stm-locker lock-client --total 500"),
    "matrix-watch-1": Workload("1,000 watches of one key", f"{WATCH} --streams 100 --watch-per-stream 10 --watched-key-total 1 --put-total 400"),
    "matrix-watch-9000": Workload(
        "Watches of 9,000 keys",
        f"{WATCH} --streams 90 --watch-per-stream 100 --watched-key-total 9000 --key-space-size 9000 --sequential-keys --put-total 9000",
    ),
    "matrix-renewals": Workload("Lease renewals", f"lease-keepalive {MANY} --total 40000"),
}
SCENARIOS = {name: (3, workload.run) for name, workload in WORKLOADS.items()}
