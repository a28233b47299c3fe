"""Derives the schedule of a trial from its seed: the clients, two impairments, routine operations during both, and a restart."""

import random
from dataclasses import dataclass, replace

from impairments import OF_ALL_MEMBERS, OF_ONE_MEMBER

SECONDS = 30
EPISODE_STARTS = [1, 16]
# A member of an earlier cluster on two of the same machines boots.
FORGOTTEN_MACHINE = "forgotten-machine"
# The relative frequencies. Disk faults are the most common in practice.
IMPAIRMENTS = {name: 2 if "disk" in name else 1 for name in [*OF_ONE_MEMBER, *OF_ALL_MEMBERS]} | {FORGOTTEN_MACHINE: 1}
OPERATIONS = {"transfer": 3, "passwd": 3, "rolling-restart": 2, "compaction": 2, "relist": 2, "snapshot": 1, "crash": 1}
# These follow the impairments, because they are faults themselves.
RESTARTS = {"restart-without-peers": 1, "staggered-restart": 1}
# The default store has half of the trials.
STORES = ["memory", "memory", "sled", "rocksdb"]
# The other operations have no single target.
TARGETED = {*OF_ONE_MEMBER, "relist", "snapshot", "crash", "restart-without-peers"}


@dataclass(frozen=True)
class Load:
    """The clients of tests/compat/bystanders."""

    # A client of each member renews ten leases of each TTL on one stream.
    stream_ttls: list[int]
    # A client of each member renews this many leases of 10 s one after another.
    leases_in_turn: int
    # The watches of one client that get no event during the trial.
    idle_watches: int
    # The size of the objects in a large list of 10 MB.
    object_bytes: int
    # The clients that connect in the operation `relist`. Each reads a large list at 1 MB/s.
    relisters: int


@dataclass(frozen=True)
class Step:
    at: int
    name: str
    # "leader" or "follower" at that time.
    target: str | None
    # The end of an impairment.
    until: int | None = None

    def __str__(self) -> str:
        return self.name + (f" ({self.target})" if self.target else "") + (f" until {self.until} s" if self.until else "")


@dataclass(frozen=True)
class Schedule:
    seed: int
    # Whether metcd gets etcd's flags instead of `serve`.
    has_etcd_flags: bool
    # The usual duration of a sync on each member.
    sync_ms: int
    load: Load
    impairments: list[Step]
    operations: list[Step]
    store: str

    def has(self, name: str) -> bool:
        return any(step.name == name for step in self.impairments + self.operations)

    def has_users(self) -> bool:
        return self.has("passwd") or self.has("auth-enable")

    def __str__(self) -> str:
        load = self.load
        lines = [
            f"seed {self.seed}: metcd {'etcd' if self.has_etcd_flags else 'serve'}, store {self.store}, syncs of {self.sync_ms} ms",
            f"  leases of {load.stream_ttls} s on a stream and {load.leases_in_turn} in turn, {load.idle_watches} idle watches",
            f"  objects of {load.object_bytes} bytes, {load.relisters} clients per relist",
            *(f"  {step.at:2} s  {step}" for step in sorted(self.impairments + self.operations, key=lambda step: step.at)),
        ]
        return "\n".join(lines)


def schedule_of(seed: int) -> Schedule:
    rng = random.Random(seed)

    def step(at: int, weights: dict[str, int], until: int | None = None) -> Step:
        name = rng.choices(list(weights), list(weights.values()))[0]
        return Step(at, name, rng.choice(["leader", "leader", "follower"]) if name in TARGETED else None, until)

    has_etcd_flags = rng.random() < 0.5
    load = Load(
        stream_ttls=[rng.choice([5, 10]), 20, rng.choice([60, 100])],
        leases_in_turn=rng.choice([10, 50, 120]),
        # `metcd serve` has a documented limit of 10,000 watches.
        idle_watches=rng.choice([10, 100, 1000, 11_000 if has_etcd_flags else 1000]),
        object_bytes=rng.choice([5000, 100_000]),
        relisters=rng.choice([16, 32]),
    )
    impairments = [step(start, IMPAIRMENTS, until=start + rng.randint(6, 13)) for start in EPISODE_STARTS]
    operations: list[Step] = []
    weights = dict(OPERATIONS)
    for at in [start + offset for start in EPISODE_STARTS for offset in (rng.randint(1, 3), rng.randint(4, 7))]:
        operations.append(step(at, weights))
        # Repetitions of these would exceed the time or the processor share of a trial.
        if operations[-1].name in ("rolling-restart", "relist"):
            del weights[operations[-1].name]
    # Without this step, a trial with a password change starts with authentication enabled.
    names = [operation.name for operation in operations]
    if "passwd" in names and rng.random() < 0.5:
        first = names.index("passwd")
        operations[first] = replace(operations[first], name="auth-enable")
    sync_ms = rng.choice([0, 0, 10, 100, 250])
    # `metcd serve` accepts gRPC connections before it has joined, so etcd is no control for it.
    if has_etcd_flags:
        operations.append(step(SECONDS, RESTARTS))
    return Schedule(seed, has_etcd_flags, sync_ms, load, impairments, operations, rng.choice(STORES))
