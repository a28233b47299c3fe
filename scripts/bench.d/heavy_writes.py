"""Saturates a cluster with writes and compactions. Each member has another store, so that their hashes check each other."""

import argparse
import json
import subprocess
import sys
import time
from itertools import cycle
from typing import Any
from urllib.error import HTTPError

from clusters import STORES, Metcd, get
from generator import Result
from matrix import MANY, benchmark

TRANSACTIONS = "txn-put --clients 9 --conns 3 --key-size 8 --txn-ops 100 --val-size 256 --key-space-size 100000 --total 1000"
# About 250 MB of keys. Each size of a key has its own key space.
WORKLOADS = [
    f"put {MANY} --key-size 16 --val-size 256 --key-space-size 100000 --total 30000",
    TRANSACTIONS,
    f"put {MANY} --key-size 12 --val-size 256 --key-space-size 1 --total 30000",
    f"put {MANY} --key-size 24 --val-size 12000 --key-space-size 10000 --total 6000",
    "put --clients 6 --conns 3 --key-size 32 --val-size 1000000 --key-space-size 60 --total 100",
]
# The rule of docs/sizing.md: the disk space as a multiple of the logical size, plus a constant.
DISK_FACTORS = {"memory": 3, "rocksdb": 3, "sled": 10}
DISK_BASE_BYTES = 1 << 30
TIMEOUT_S = 60


class MixedStores(Metcd):
    def store_of(self, index: int) -> str:
        return list(STORES)[index]

    def start(self, index: int) -> None:
        self.options = argparse.Namespace(**{**vars(self.options), "store": self.store_of(index)})
        super().start(index)

    def call(self, index: int, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        return json.loads(get(self.url(index) + path, TIMEOUT_S, data))

    def disk_bytes(self, index: int) -> int:
        # du fails if the member deletes a file meanwhile, and still prints the sum.
        done = subprocess.run(["du", "-s", "--block-size=1", f"{self.directory}/data{index}"], capture_output=True, check=False)
        return int(done.stdout.split()[0])


def run_workload(cluster: MixedStores, workload: str, problems: list[str]) -> None:
    try:
        benchmark(cluster, workload)
    except SystemExit as failure:
        problems.append(str(failure))
        # The next request can end the run.
        print(failure, file=sys.stderr)


def compare_hashes(cluster: MixedStores, problems: list[str]) -> None:
    revision = cluster.call(0, "/status")["revision"]
    # A member reads its stored values for a hash only if the later changes outnumber half of the keys.
    for _ in range(2):
        run_workload(cluster, TRANSACTIONS, problems)
    hashes = {}
    for index, store in enumerate(STORES):
        try:
            hashes[store] = cluster.call(index, f"/v1/hash?revision={revision}&timeout={TIMEOUT_S}s")["hash"]
        except HTTPError as error:
            problems.append(f"the {store} store has no hash: {error.read().decode()}")
    if len(set(hashes.values())) > 1:
        problems.append(f"the hashes differ: {hashes}")


def run(cluster: MixedStores, seconds: int) -> Result:
    """Fails after a failed request, with different hashes, or if a member needs more disk space than the manual plans."""
    begun = time.monotonic()
    problems: list[str] = []
    peak_disk_bytes = dict.fromkeys(STORES, 0)
    peak_store_bytes = 0
    workloads = cycle(WORKLOADS)
    while time.monotonic() - begun < seconds:
        run_workload(cluster, next(workloads), problems)
        status = cluster.call(0, "/status")
        peak_store_bytes = max(peak_store_bytes, status["store"]["bytes"])
        disk_bytes = {store: cluster.disk_bytes(index) for index, store in enumerate(STORES)}
        peak_disk_bytes = {store: max(peak_disk_bytes[store], disk_bytes[store]) for store in STORES}
        cluster.call(0, f"/v1/compact?timeout={TIMEOUT_S}s", {"revision": status["revision"]})
        sizes = ", ".join(f"{store} {size / 1e6:.0f} MB" for store, size in disk_bytes.items())
        print(f"{time.monotonic() - begun:5.0f} s: {status['store']['bytes'] / 1e6:.0f} MB stored, on disk: {sizes}", file=sys.stderr)

    compare_hashes(cluster, problems)
    for store, size in peak_disk_bytes.items():
        if size > DISK_FACTORS[store] * peak_store_bytes + DISK_BASE_BYTES:
            problems.append(f"the {store} store needed {size} bytes of disk space for {peak_store_bytes} bytes")
    result = {"revisions": cluster.call(0, "/status")["revision"], "peak_store_mb": peak_store_bytes / 1e6}
    for index, store in enumerate(STORES):
        result |= {f"{store}_peak_disk_mb": peak_disk_bytes[store] / 1e6, f"{store}_peak_memory_mb": cluster.peak_rss(index) / 1e6}
    if problems:
        raise SystemExit("\n".join([*problems, json.dumps(result)]))
    return result


SCENARIOS = {"heavy-writes": (len(STORES), run)}
