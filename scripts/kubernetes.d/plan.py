"""The choices of a seed: a setup, procedures from the manual, and one mistake. They do not depend on the program under test."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterable
from dataclasses import dataclass

SIZES = ["one", "three", "five", "witness"]
STYLES = ["member", "join", "etcd"]
ENGINES = ["sled", "raft-engine", "rocksdb"]
OPTIONS = ["tls", "users", "backup", "automatic-replacement", "previous-release"]
RESTORES = ["restore-snapshot", "restore-backup", "restore-etcd-snapshot"]
RESTARTS = ["change-setting", "upgrade", "restart-all"]
PROCEDURES = ["add", "replace", "remove", "erase-disk", "return-old-disk", *RESTARTS, *RESTORES, "restore-prefix", "recover"]
PROCEDURES_PER_SEED = 3
# Each seed with the flags of etcd also has this procedure.
CONVERSION = "revert-and-convert"
FLAG, ORDER, REPEAT = KINDS = ["forgotten-flag", "wrong-order", "repeated-step"]

# The name of each mistake, its kind, and the procedures in which it can happen.
MISTAKES = {
    "without-cluster-flags": (FLAG, ["create", "add", "replace", "erase-disk", "restart-all"]),
    "without-engine-flags": (FLAG, ["change-setting", "upgrade"]),
    "without-data-dir": (FLAG, ["change-setting", "upgrade"]),
    "without-peer-tls": (FLAG, ["add", "restart-all"]),
    "with-the-wrong-role": (FLAG, ["replace", "restart-all"]),
    "one-restore-without-members": (FLAG, RESTORES),
    "all-restores-without-members": (FLAG, ["restore-snapshot", "restore-etcd-snapshot"]),
    "with-the-old-backup-url": (FLAG, ["restore-backup", "recover"]),
    "with-the-old-cluster-flags": (FLAG, ["recover"]),
    "without-force": (FLAG, ["recover"]),
    "start-before-the-command": (ORDER, ["add", "replace", *RESTORES]),
    "start-before-the-peers": (ORDER, ["create", "erase-disk", "return-old-disk"]),
    "command-before-the-stop": (ORDER, ["restore-snapshot", "recover"]),
    "start-before-the-erasure": (ORDER, ["restore-snapshot", "restore-backup", "recover"]),
    "erasure-before-the-removal": (ORDER, ["remove"]),
    "leader-first": (ORDER, ["upgrade"]),
    "command-twice": (REPEAT, ["add", "replace", "remove", "restore-snapshot", "restore-backup", "restore-prefix", "recover"]),
    "procedure-twice": (REPEAT, ["erase-disk", "restore-snapshot", "restore-etcd-snapshot"]),
    "start-twice": (REPEAT, ["create", "remove", "change-setting", "restart-all"]),
    "erasure-before-the-stop": (ORDER, ["erase-disk"]),
}
# Consecutive seeds take these in turn.
OCCASIONS = [(procedure, name) for name, (_, procedures) in MISTAKES.items() for procedure in procedures]
# The options that a procedure or a mistake depends on.
NEEDS = {
    "upgrade": "previous-release",
    "restore-backup": "backup",
    "restore-prefix": "backup",
    "with-the-old-backup-url": "backup",
    "without-peer-tls": "tls",
}


@dataclass(frozen=True)
class Plan:
    seed: int
    size: str
    style: str
    engine: str
    options: frozenset[str]
    procedures: tuple[str, ...]
    mistake: str
    mistaken_procedure: str

    def features(self) -> list[str]:
        return [self.size, self.style, self.engine, *self.options, *self.procedures, MISTAKES[self.mistake][0]]

    def __str__(self) -> str:
        setup = [self.size, f"{self.style} flags", self.engine, *sorted(self.options)]
        steps = [f"{name} ({self.mistake})" if name == self.mistaken_procedure else name for name in ["create", *self.procedures]]
        return f"{', '.join(setup)}: {', '.join(steps)}"


def plan_of(seed: int) -> Plan:
    dice = random.Random(f"features {seed}")
    mistaken_procedure, mistake = OCCASIONS[seed % len(OCCASIONS)]
    procedures = dice.sample(PROCEDURES, PROCEDURES_PER_SEED)
    if mistaken_procedure not in ["create", *procedures]:
        procedures[dice.randrange(len(procedures))] = mistaken_procedure
    options = {option for option in OPTIONS if dice.random() < (0.2 if option == "previous-release" else 0.45)}
    options |= {NEEDS[name] for name in [*procedures, mistake] if name in NEEDS}
    sizes, styles = SIZES, STYLES
    if (mistaken_procedure, mistake) == ("create", "without-cluster-flags"):
        # Without the flag, a member that no cluster lists is a correct single member.
        sizes, styles = SIZES[1:], ["member", "etcd"]
    elif (mistaken_procedure, mistake) == ("create", "start-before-the-peers"):
        sizes, styles = SIZES[1:], ["join"]
    elif mistake == "with-the-wrong-role":
        sizes = ["witness"]
    size, style, engine = dice.choice(sizes), dice.choice(styles), dice.choice(ENGINES)
    if style == "etcd":
        procedures.insert(dice.randrange(len(procedures) + 1), CONVERSION)
    return Plan(seed, size, style, engine, frozenset(options), tuple(procedures), mistake, mistaken_procedure)


def pairs(features: Iterable[str]) -> set[tuple[str, str]]:
    return set(itertools.combinations(sorted(features), 2))


def all_pairs() -> set[tuple[str, str]]:
    """Returns the pairs of features that one seed can have."""
    alternatives = [SIZES, STYLES, ENGINES, KINDS]
    return pairs(itertools.chain(*alternatives, OPTIONS, PROCEDURES)).difference(*map(pairs, alternatives))


def missing_pairs(seeds: Iterable[int]) -> set[tuple[str, str]]:
    return all_pairs().difference(*(pairs(plan_of(seed).features()) for seed in seeds))
