"""Scenarios with the writes of a Kubernetes cluster, over gRPC. Each kubelet updates its Lease object of 600 bytes every 10 s."""

import argparse
import re
import statistics
import subprocess
import time

import faults
import generator
from clusters import Cluster, Metcd
from generator import Result
from snapshots import SNAPSHOTTING, SnapshotCounter

Contender = tuple[str, type[Cluster], argparse.Namespace]

SECONDS = 60
NODES = 20_000
FIRST_KILL_S, KILL_INTERVAL_S, RESTART_DELAY_S = 10, 20, 0.2


def steady(cluster: Cluster, seconds: int) -> Result:
    """Measures latency, CPU time of all members and resident memory of the largest member."""
    with generator.prepared(cluster, seconds, f"-nodes={cluster.options.nodes}") as load:
        snapshots = SnapshotCounter(cluster)
        cpu_before, _ = cluster.usage()
        with load.measure():
            pass
        cpu, rss = cluster.usage()
        count = snapshots.poll()
        result = load.result()
    cpu_ms_per_1000 = 1e6 * (cpu - cpu_before) / max(1, result["updates"])
    return {**result, "cpu_ms_per_1000": cpu_ms_per_1000, "rss_mb": rss / 1e6, "snapshots": count}


def kill_leader(cluster: Cluster) -> tuple[int, float]:
    """Kills and restarts the leader. Returns its index and the time of the signal."""
    faults.await_all(cluster, 0)
    leader, killed = cluster.leader_index, time.monotonic()
    cluster.kill(leader)
    time.sleep(RESTART_DELAY_S)
    cluster.start(leader)
    return leader, killed


def longest_gap_after(result: Result, kill_s: float) -> float:
    """Returns the longest interval without a successful update that overlaps the first half of the time until the next kill."""
    gaps = [gap for gap in result["gaps"] if kill_s - gap["length_s"] < gap["start_s"] < kill_s + KILL_INTERVAL_S / 2]
    return max((gap["length_s"] for gap in gaps), default=0.0)


def kills(cluster: Cluster, seconds: int) -> Result:
    """Sends SIGKILL to the leader periodically. Also records the times of kills and snapshots for scripts/pictures."""
    kills_s: list[float] = []
    snapshots_s: list[float] = []
    nodes = cluster.options.nodes
    with generator.prepared(cluster, seconds, f"-nodes={nodes}") as load:
        snapshots = SnapshotCounter(cluster)
        with load.measure():
            start = time.monotonic()
            for second in range(1, seconds + 1):
                time.sleep(max(0, start + second - time.monotonic()))
                snapshots_s += [time.monotonic() - start] * snapshots.poll()
                if second % KILL_INTERVAL_S == FIRST_KILL_S and second < seconds:
                    leader, killed = kill_leader(cluster)
                    snapshots.restarted(leader)
                    kills_s.append(killed - start)
        faults.await_all(cluster, 0)
        result = load.result()
    if not snapshots_s:
        raise SystemExit(f"{cluster.name} wrote no snapshot: use --snapshot-entries below {cluster.options.snapshot_entries}")
    gaps = [longest_gap_after(result, kill_s) for kill_s in kills_s]
    return {
        **result, "kills": len(kills_s), "kill_gap_median_s": statistics.median(gaps), "kill_gap_max_s": max(gaps), "snapshots": len(snapshots_s),
        "run": {"version": version(cluster), "nodes": nodes, "seconds": seconds, "kills_s": kills_s, "snapshots_s": snapshots_s},
    }


def version(cluster: Cluster) -> str:
    program = cluster.options.bin if isinstance(cluster, Metcd) else "etcd"
    return re.findall(r"\d+\.\d+\.\d+", subprocess.check_output([program, "--version"], text=True))[0]


SCENARIOS = {"heartbeats": (3, steady), "heartbeats-kills-snapshot": (3, kills)}


def prepare(name: str, options: argparse.Namespace) -> None:
    """Checks the prerequisites of a scenario and builds the generator, before any server starts."""
    if "-kills" in name and (options.seconds or SECONDS) <= FIRST_KILL_S:
        raise SystemExit(f"{name} kills the first leader after {FIRST_KILL_S} s: increase --seconds")
    generator.build()


def snapshotting(contenders: list[Contender], options: argparse.Namespace) -> list[Contender]:
    """Lowers the snapshot threshold to a quarter of the expected log entries. metcd batches updates, so at most 1,000 entries per second are expected."""
    entries = options.snapshot_entries or max(1, min(options.nodes // 10, 1000) * (options.seconds or SECONDS) // 4)
    return [(who, SNAPSHOTTING[kind], argparse.Namespace(**{**vars(own), "snapshot_entries": entries})) for who, kind, own in contenders]
