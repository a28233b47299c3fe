"""Scenarios with the writes of a Kubernetes cluster, over gRPC. Each kubelet updates its Lease object of 600 bytes every 10 s."""

import argparse
import re
import statistics
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

import faults
import flushes
import generator
import maintenance
import store
from clusters import Cluster, Metcd
from generator import Result
from snapshots import SNAPSHOTTING, SnapshotCounter

Scenario = Callable[[Cluster, int], Result]
Contender = tuple[str, type[Cluster], argparse.Namespace]

SECONDS = 60
NODES = 20_000
# strace stops a member at every system call, so the slow disks get a small load.
NODES_WITH_STRACE = 500
FLUSH_DELAY_MS = 300
LEASES = 20
FIRST_KILL_S, KILL_INTERVAL_S, RESTART_DELAY_S = 10, 20, 0.2
# Time for the writes that follow the start of a member.
SETTLE_S = 5


def nodes_of(options: argparse.Namespace, default: int = NODES) -> int:
    return options.nodes or default


def steady(cluster: Cluster, seconds: int, operation: Callable[[Cluster], None] | None = None) -> Result:
    """Measures latency, CPU time of all members and resident memory of the largest member. `operation` starts after half of the time."""
    durations: Result = {}
    with generator.prepared(cluster, seconds, f"-nodes={nodes_of(cluster.options)}") as load:
        snapshots = SnapshotCounter(cluster)
        cpu_before, _ = cluster.usage()
        with load.measure():
            if operation:
                time.sleep(seconds / 2)
                start = time.monotonic()
                operation(cluster)
                durations["operation_s"] = time.monotonic() - start
        cpu, rss = cluster.usage()
        count = snapshots.poll()
        result = load.result()
    cpu_ms_per_1000 = 1e6 * (cpu - cpu_before) / max(1, result["updates"])
    return {**result, **durations, "cpu_ms_per_1000": cpu_ms_per_1000, "rss_mb": rss / 1e6, "snapshots": count}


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
    nodes = nodes_of(cluster.options)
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
    gaps = [longest_gap_after(result, kill_s) for kill_s in kills_s]
    return {
        **result, "kills": len(kills_s), "kill_gap_median_s": statistics.median(gaps), "kill_gap_max_s": max(gaps), "snapshots": len(snapshots_s),
        "run": {"version": version(cluster), "nodes": nodes, "seconds": seconds, "kills_s": kills_s, "snapshots_s": snapshots_s},
    }


def version(cluster: Cluster) -> str:
    program = cluster.options.bin if isinstance(cluster, Metcd) else "etcd"
    return re.findall(r"\d+\.\d+\.\d+", subprocess.check_output([program, "--version"], text=True))[0]


def with_snapshots(scenario: Scenario) -> Scenario:
    """Fails if no member completed a snapshot during the scenario."""

    def run(cluster: Cluster, seconds: int) -> Result:
        result = scenario(cluster, seconds)
        if not result["snapshots"]:
            raise SystemExit(f"{cluster.name} wrote no snapshot: use --snapshot-entries below {cluster.options.snapshot_entries}")
        return result

    return run


def slow_disks(on_all_members: bool) -> Scenario:
    """Delays the flushes of all members, or of the member that is the leader at the start."""

    def run(cluster: Cluster, seconds: int) -> Result:
        arguments = [f"-nodes={nodes_of(cluster.options, NODES_WITH_STRACE)}", f"-leases={LEASES if on_all_members else 0}"]
        with generator.prepared(cluster, seconds, *arguments) as load:
            faults.await_all(cluster, 0)
            leader = cluster.leader_index
            slow = range(cluster.nodes) if on_all_members else [leader]
            with ExitStack() as stack:
                for index in slow:
                    stack.enter_context(flushes.traced(cluster, index, FLUSH_DELAY_MS))
                stack.enter_context(load.measure())
            faults.await_all(cluster, 0)
            result = load.result()
        return {**result, "slow_flushes": sum(flushes.count(cluster, index) for index in slow), "leader_changed": int(cluster.leader_index != leader)}

    return run


def idle_writes(cluster: Cluster, seconds: int) -> Result:
    """Measures the disk writes of one member at 1.5 updates per second."""
    with generator.prepared(cluster, seconds, "-idle") as load:
        time.sleep(SETTLE_S)
        before = flushes.written_bytes(cluster, 0)
        with flushes.traced(cluster, 0), load.measure():
            pass
        written = flushes.written_bytes(cluster, 0) - before
        result = load.result()
    minutes = seconds / 60
    counts = {key: result[key] for key in ("updates", "failures", "watch_errors")}
    return {**counts, "flushes_per_minute": flushes.count(cluster, 0) / minutes, "written_mb_per_minute": written / 1e6 / minutes}


SCENARIOS = {
    "heartbeats": (3, steady),
    "heartbeats-snapshot": (3, with_snapshots(steady)),
    "heartbeats-compaction": (3, partial(steady, operation=maintenance.compact)),
    "heartbeats-join": (3, partial(steady, operation=maintenance.join)),
    "heartbeats-save": (3, partial(steady, operation=maintenance.save)),
    "heartbeats-fullbackup": (3, steady),
    "heartbeats-kills": (3, kills),
    "heartbeats-kills-snapshot": (3, with_snapshots(kills)),
    "heartbeats-slow-leader": (3, slow_disks(on_all_members=False)),
    "heartbeats-slow-all": (3, slow_disks(on_all_members=True)),
    "idle-writes": (1, idle_writes),
}


def prepare(name: str, options: argparse.Namespace) -> None:
    """Checks the prerequisites of a scenario and builds the generator, before any server starts."""
    if "-kills" in name and (options.seconds or SECONDS) <= FIRST_KILL_S:
        raise SystemExit(f"{name} kills the first leader after {FIRST_KILL_S} s: increase --seconds")
    if "-slow-" in name or name == "idle-writes":
        flushes.require_strace()
    generator.build()


def snapshotting(contenders: list[Contender], options: argparse.Namespace) -> list[Contender]:
    """Lowers the snapshot threshold to a quarter of the expected log entries. metcd batches updates, so at most 1,000 entries per second are expected."""
    entries = options.snapshot_entries or max(1, min(nodes_of(options) // 10, 1000) * (options.seconds or SECONDS) // 4)
    return [(who, SNAPSHOTTING[kind], argparse.Namespace(**{**vars(own), "snapshot_entries": entries})) for who, kind, own in contenders]


def report(name: str, results: dict[str, list[Result]]) -> None:
    """Prints one metric per line. Time series and error messages are only in the JSON file."""
    for who, rounds in results.items():
        metrics = [{key: value for key, value in result.items() if isinstance(value, (int, float))} for result in rounds]
        store.report(f"{name} {who:5}", metrics)
