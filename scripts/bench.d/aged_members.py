"""The seeds of `heavy-writes`: an old and fairly full member must start again after each operation.

A seed selects the store, the scarce resource, the size of the values, the sync time and the order of the steps. The member is filled to
about 70 % of that resource. Each step follows random overwrites with compactions, and ends with a restart and a check of the keys.
The member fails if it exits, rejects writes for a minute, exceeds its limit, or needs clearly more memory for a restart than for its service.
A catch-up must only fit into the documented minimum.
"""

import argparse
import os
import random
import shutil
import signal
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from aged_cluster import MIB, ROUND_MIB, AgedCluster, Keys, Peak
from clusters import STORES
from disks import Disk
from heavy_writes import TIMEOUT_S
from launcher import wait_until

# The minimum of docs/sizing.md. Only a catch-up needs all of it.
CATCH_UP_MIB = 512
# The limits for all other work, and the keys with which a member uses about 70 % of them. The volumes are those of docs/sizing.md.
MEMORY_MIB = {"memory": 256, "rocksdb": 256, "sled": 512}
VOLUME_MIB = {"memory": 512, "rocksdb": 512, "sled": 768}
DATA_MIB = {"memory": 90, "volume": 60}
AMPLE_VOLUME_MIB = 2048
# The variation between two runs of the same work.
TOLERANCE_MIB = 32
SLOW_SYNC_S = 0.01
# Long enough for a snapshot to arrive during a checkpoint.
STALL_S = 8
# Long enough for a snapshot file to take as long as a catch-up.
SNAPSHOT_SYNC_S = 0.05


@dataclass
class Plan:
    seed: int
    store: str
    scarce: str
    value_bytes: int
    has_slow_syncs: bool
    steps: list[str]

    def volume_mib(self, store: str) -> int:
        return VOLUME_MIB[store] if self.scarce == "volume" else AMPLE_VOLUME_MIB

    def __str__(self) -> str:
        syncs = ", slow syncs" if self.has_slow_syncs else ""
        return f"seed {self.seed}: {self.store}, little {self.scarce}, values of {self.value_bytes} bytes{syncs}: {', '.join(self.steps)}"


class Run:
    def __init__(self, plan: Plan, cluster: AgedCluster) -> None:
        self.plan = plan
        self.cluster = cluster
        self.choices = random.Random(plan.seed)
        self.keys = Keys(cluster, self.choices, DATA_MIB[plan.scarce], plan.value_bytes)
        # The most memory that the current store has needed while it served.
        self.serving_mib = 0
        # Whether the current process has caught up. It can keep that memory for a while.
        self.has_caught_up = False

    def lengthen_log(self) -> None:
        """Ages the member until it has written nearly enough for its next snapshot. That is the worst moment for a start."""
        wanted_mib = self.choices.randrange(96, 112)
        written_mib = 0
        known = self.cluster.newest_snapshot()
        while written_mib < wanted_mib:
            self.keys.age(0, ROUND_MIB)
            written_mib += ROUND_MIB
            # A small volume causes further snapshots, so only the first one restarts the count.
            if known and self.cluster.newest_snapshot() != known:
                known = ""
                written_mib = 0

    def end_service(self, is_killed: bool = False) -> None:
        if is_killed:
            self.cluster.kill(0)
        else:
            self.cluster.stop()
        self.check_limit("the running member", self.cluster.peak.mib)
        if not self.has_caught_up:
            self.serving_mib = max(self.serving_mib, self.cluster.peak.mib)
        self.has_caught_up = False

    def check_limit(self, what: str, mib: int) -> None:
        limit = CATCH_UP_MIB if self.has_caught_up else MEMORY_MIB[self.cluster.store]
        if mib > limit:
            raise SystemExit(f"{what} has needed {mib} of {limit} MiB")

    def check_start(self, what: str, mib: int, is_catch_up: bool = False) -> None:
        print(f"  {what}: {mib} MiB of memory (in service: {self.serving_mib}), {self.cluster.used_mib()} MiB on disk", flush=True)
        self.has_caught_up = is_catch_up
        self.check_limit(what, mib)
        if not is_catch_up and self.serving_mib and mib > self.serving_mib + TOLERANCE_MIB:
            raise SystemExit(f"{what} has needed {mib} MiB, but the running member only {self.serving_mib} MiB")
        # The peak of a start must not raise the limit of the next one.
        self.cluster.peak.mib = 0

    def start(self, what: str, is_catch_up: bool = False) -> None:
        begun = time.monotonic()
        self.cluster.start(0)
        self.keys.verify()
        self.check_start(f"{what} ({time.monotonic() - begun:.1f} s)", self.cluster.peak.mib, is_catch_up)

    def restart(self) -> None:
        self.end_service()
        self.start("the restart")

    def kill(self) -> None:
        self.end_service(is_killed=True)
        self.start("the start after a kill")

    def catch_up_from_log(self) -> None:
        self.end_service()
        self.keys.age(1, 48)
        # The member begins a snapshot early, which retains all history that is compacted meanwhile.
        self.cluster.own_settings = ["raft.snapshot_entries=50"]
        self.cluster.disk.impair(SNAPSHOT_SYNC_S, f"{self.cluster.data_dir}/snapshots/*")
        self.start("the catch-up from the log", is_catch_up=True)
        # A member that was only paused has clients, and collects its garbage by other rules.
        self.cluster.processes[0].send_signal(signal.SIGSTOP)
        try:
            self.keys.age(1, 48)
        finally:
            self.cluster.processes[0].send_signal(signal.SIGCONT)
        self.keys.verify()
        self.check_start("the catch-up after a pause", self.cluster.peak.mib, is_catch_up=True)
        self.cluster.disk.cure()
        self.cluster.own_settings = []

    def catch_up_from_snapshot(self) -> None:
        cluster = self.cluster
        last_index = cluster.request(0, "/status")["wal"]["last_index"]
        self.end_service(is_killed=True)
        while min(cluster.request(index, "/status")["wal"]["first_index"] for index in (1, 2)) <= last_index + 10:
            for _ in range(50):
                cluster.request(1, "/v1/txn", b'{"then":[{"put":{"key":"small","value":"v"}}]}')
        installations = cluster.log().count("installed a snapshot")
        # The member begins a checkpoint at once, and a RocksDB store cannot finish it before the snapshot arrives.
        cluster.own_settings = ["raft.snapshot_entries=10"]
        for engine in cluster.data_dir.glob("store/rocksdb-*"):
            cluster.disk.impair(STALL_S, f"{engine}/*.sst")
        self.start("the catch-up from a snapshot", is_catch_up=True)
        cluster.disk.cure()
        cluster.own_settings = []
        if cluster.log().count("installed a snapshot") == installations:
            raise SystemExit("the member has installed no snapshot")

    def download(self) -> None:
        size = 0
        with urllib.request.urlopen(self.cluster.url(0) + "/v1/snapshot", timeout=TIMEOUT_S) as response:
            while chunk := response.read(MIB):
                size += len(chunk)
        if size < self.keys.count * self.keys.value_bytes:
            raise SystemExit(f"the snapshot has only {size} bytes")

    def backup(self) -> None:
        cluster = self.cluster
        self.end_service()
        with tempfile.TemporaryDirectory(dir=cluster.directory) as destination:
            cluster.own_settings = [f"backup.url={destination}"]
            self.start("the start with a backup")
            cluster.own_settings = []
            subprocess.run([cluster.options.bin, "leader", "transfer", "1", "--endpoints", cluster.url(0)], check=True, capture_output=True)
            wait_until("the verified backup", lambda: cluster.request(0, "/status")["backup"]["verification"] == "passed")
            self.restart()

    def recover(self) -> None:
        self.end_service(is_killed=True)
        copy = Path(self.cluster.directory, "copy")
        shutil.copytree(self.cluster.data_dir, copy)
        command = [self.cluster.options.bin, "recover", "--data-dir", copy, "--force-new-cluster"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
            peak = Peak(process.pid)
            output = process.communicate()[0]
        if process.returncode:
            raise SystemExit(f"recover has failed: {output}")
        shutil.rmtree(copy)
        self.check_start("recover", peak.mib)
        self.start("the start after a kill")

    def change_store(self) -> None:
        cluster = self.cluster
        self.end_service()
        old = cluster.store
        cluster.store = self.choices.choice([store for store in STORES if store != old])
        # The change needs the space of both stores, and the new store has its own need for memory.
        cluster.limit(MEMORY_MIB[cluster.store], self.plan.volume_mib(old) + self.plan.volume_mib(cluster.store))
        self.serving_mib = 0
        self.start(f"the change to {cluster.store}")
        cluster.limit(MEMORY_MIB[cluster.store], self.plan.volume_mib(cluster.store))
        self.keys.age(0, DATA_MIB[self.plan.scarce])

    def execute(self) -> None:
        self.cluster.disk.usual_seconds = SLOW_SYNC_S if self.plan.has_slow_syncs else 0
        self.keys.put(0, list(range(self.keys.count)))
        self.keys.age(0, DATA_MIB[self.plan.scarce] // 2)
        for step in self.plan.steps:
            if step in {"restart", "kill", "recover", "change"}:
                self.lengthen_log()
            else:
                self.keys.age(0, self.choices.randrange(8, 48))
            STEPS[step](self)
            if step not in {"restart", "backup"}:
                self.restart()


STEPS: dict[str, Callable[[Run], None]] = {
    "restart": Run.restart,
    "kill": Run.kill,
    "log": Run.catch_up_from_log,
    "snapshot": Run.catch_up_from_snapshot,
    "download": Run.download,
    "backup": Run.backup,
    "recover": Run.recover,
    "change": Run.change_store,
}


def plan_of(seed: int, step_count: int) -> Plan:
    choices = random.Random(seed)
    return Plan(
        seed=seed,
        store=list(STORES)[seed % len(STORES)],
        scarce=list(DATA_MIB)[seed // len(STORES) % len(DATA_MIB)],
        value_bytes=choices.choice([2600, 20_000, 100_000, 500_000]),
        has_slow_syncs=choices.random() < 1 / 3,
        steps=choices.sample(list(STEPS), len(STEPS))[:step_count],
    )


def listing(options: argparse.Namespace) -> str:
    return "\n".join(str(plan_of(seed, options.rounds)) for seed in options.seeds)


def run(options: argparse.Namespace) -> int:
    """Returns the exit status."""
    if os.geteuid():
        raise SystemExit("the seeds of heavy-writes mount a volume and delay syncs: run them as root")
    disk = Disk(is_real=True)
    failed = []
    for seed in options.seeds:
        plan = plan_of(seed, options.rounds)
        print(plan, flush=True)
        chosen = {"bin": os.path.realpath(options.bin), "store": plan.store, "memory_mib": MEMORY_MIB[plan.store], "volume_mib": plan.volume_mib(plan.store)}
        disk.usual_seconds = 0
        with tempfile.TemporaryDirectory(prefix="metcd-aged-", dir=options.dir) as parent:
            try:
                with AgedCluster(os.path.realpath(f"{parent}/cluster"), argparse.Namespace(**vars(options) | chosen), disk) as cluster:
                    Run(plan, cluster).execute()
            except (SystemExit, OSError, subprocess.CalledProcessError) as failure:
                print(f"FAILED: {failure}. Repeat: scripts/bench --scenario heavy-writes --seeds {seed} --rounds {options.rounds} --bin {options.bin}")
                failed.append(seed)
    print(f"{len(options.seeds) - len(failed)} passed, {len(failed)} failed")
    return 1 if failed else 0
