"""The properties that hold during every procedure, and the writers that observe them."""

from __future__ import annotations

import base64
import itertools
import re
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from client import key
from machines import Connection, Machine

TWO_CLUSTERS = "two clusters acknowledge writes"
SAME_ID = "two clusters have the same ID"
LOST_WRITE = "an acknowledged write is lost"
INVENTED_STATE = "a restored state has never existed"
READY_WITHOUT_WRITES = "a ready member cannot write"
READY_WITHOUT_VOTE = "a ready member does not vote"
NO_REMEDY = "a member exits without a remedy"
ABORT = "a process aborts"
FAILED_PROCEDURE = "a procedure of the manual fails"

WRITE_PAUSE = 0.5
# A remedy is a clause that starts with an imperative.
VERBS = "add|check|choose|correct|delete|disable|erase|join|keep|move|omit|rejoin|remove|repeat|replace|restart|restore|run|set|specify|start|stop|use"
REMEDY = re.compile(rf"(?:[:.;,]|\bor|\band|\bthen) (?:{VERBS})\b", re.IGNORECASE)


class Fault(Exception):
    def __init__(self, oracle: str, detail: str) -> None:
        super().__init__(f"{oracle}: {detail}")
        self.oracle = oracle


def abort_of(name: str, code: int, output: str) -> Fault | None:
    if code not in range(100) or "panicked at" in output:
        return Fault(ABORT, f"{name} exited with {code}: {output[-1000:]}")
    return None


def error_of(output: str) -> str:
    """Returns the reason of an exit: the error message of the program, or else its last warning."""
    errors = re.findall(r"^(?:metcd|etcd|error): (?!warning).*", output, re.MULTILINE | re.DOTALL)
    return str((errors or re.findall(r"\b(?:ERROR|WARN) .*", output) or [""])[-1]).strip()


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


@dataclass
class Moment:
    """The range of revisions that a restore or a recovery may return to."""

    earliest: int
    latest: float = float("inf")


class Ledger:
    """The acknowledged writes of the one cluster that may exist. A write creates a key, and stores its number in a second key."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.numbers = itertools.count()
        # Increases with each restore and recovery.
        self.generation = 0
        self.cluster: str | None = None
        # The ID that the API of etcd reports for each converted cluster.
        self.converted: dict[str, str | None] = {}
        self.earlier_clusters: set[str] = set()
        self.revision = 0
        self.revisions: dict[str, int] = {}
        # Until the state of a new cluster is verified: its moment, the first key that is newer, and the writes before that key.
        self.unverified: tuple[Moment, str, dict[str, int]] | None = None
        self.restored_generation = 0

    def acknowledge(self, generation: int, floor: int, name: str, cluster: str, revision: int) -> Fault | None:
        """Records a write that was sent when the cluster had reached the revision `floor`. Returns a fault if another cluster applied it."""
        with self.lock:
            if generation != self.generation:
                return None
            if self.cluster not in (None, cluster) or revision <= floor:
                detail = f"revision {revision} of cluster {int(cluster):x} follows revision {floor} of cluster {int(self.cluster or 0):x}"
                return Fault(TWO_CLUSTERS, detail)
            self.cluster, self.revision = cluster, max(self.revision, revision)
            self.revisions[name] = revision
            return None

    def expect_new_cluster(self, moment: Moment, is_same_backup: bool = False) -> None:
        """Call this while no cluster has a quorum. `is_same_backup` abandons a restored cluster."""
        with self.lock:
            if is_same_backup:
                assert self.unverified
            else:
                self.unverified, self.restored_generation = (moment, key(next(self.numbers)), self.revisions), self.generation
            self.earlier_clusters |= {self.cluster} if self.cluster else set()
            self.generation, self.cluster, self.revision, self.revisions = self.generation + 1, None, 0, {}

    def expect_new_id(self) -> None:
        """Call this while all members are stopped. The next cluster must have all writes."""
        with self.lock:
            self.generation += 1
            self.cluster = None

    def is_current(self, cluster_id: str) -> bool:
        """Takes the hexadecimal ID of the HTTP API."""
        return self.cluster == self.converted.get(cluster_id, str(int(cluster_id, 16)))

    def verify(self, machine: Machine) -> bool:
        """Compares the keys of a member with the acknowledged writes. Returns False if the member does not respond."""
        with self.lock:
            expected = dict(self.revisions)
        response = machine.request("POST", "/v3/kv/range", {"key": encoded("w"), "range_end": encoded("x")})
        if response.status != 200:
            return False
        items = {item["key"]: item for item in response.json.get("kvs", [])}
        found = {name: int(item["mod_revision"]) for name, item in items.items() if name == item["value"]}
        if self.unverified:
            moment, boundary, history = self.unverified
            restored = {name: revision for name, revision in found.items() if base64.b64decode(name) < base64.b64decode(boundary)}
            last = max(restored, key=restored.__getitem__, default=None)
            reached = restored[last] if last else 0
            marker = items.get(encoded(f"written/{self.restored_generation}"), {"value": last})["value"]
            self.check_restored(machine, moment, history, restored, reached)
            if marker != last:
                raise Fault(INVENTED_STATE, f"{machine} has a part of the transaction at revision {reached}")
            with self.lock:
                self.revisions, self.unverified = restored | self.revisions, None
        if lost := sorted(revision for name, revision in expected.items() if found.get(name) != revision):
            raise Fault(LOST_WRITE, f"{machine} lacks {len(lost)} of {len(expected)} writes, at the revisions {lost[:10]}")
        return True

    @staticmethod
    def check_restored(machine: Machine, moment: Moment, history: dict[str, int], restored: dict[str, int], reached: int) -> None:
        missing = sorted(revision for name, revision in history.items() if restored.get(name) != revision)
        if missing and missing[0] <= reached:
            raise Fault(INVENTED_STATE, f"{machine} has revision {reached} without the revisions {missing[:10]}")
        if missing and missing[0] <= moment.earliest:
            raise Fault(LOST_WRITE, f"{machine} ends at revision {reached}, but the procedure keeps revision {moment.earliest}")
        if reached > moment.latest:
            raise Fault(INVENTED_STATE, f"{machine} has revision {reached}, after the requested revision {moment.latest}")


class Writer:
    """Writes to one process until it exits, even if the member is not ready."""

    def __init__(self, machine: Machine, ledger: Ledger, report: Callable[[Fault], None], patience: float) -> None:
        self.machine, self.ledger, self.report, self.patience = machine, ledger, report, patience
        self.acknowledged, self.acknowledged_at = 0, 0.0
        # Ends the pause before the next write.
        self.is_awaited = threading.Event()
        # An empty member without peers in its configuration is a single member until its cluster has reached it.
        self.is_unaware = False
        # The time and the number of the writes that such a member has acknowledged.
        self.strayed_at, self.strays = 0.0, 0
        self.stray_fault: Fault | None = None

    def start(self) -> None:
        threading.Thread(target=self.run, args=[self.machine.process], daemon=True).start()

    def run(self, process: subprocess.Popen[bytes]) -> None:
        connection, ledger = Connection(self.machine), self.ledger
        working_at, failures = time.monotonic(), 0
        while process.returncode is None:
            with ledger.lock:
                generation, floor, name = ledger.generation, ledger.revision, key(next(ledger.numbers))
            puts = [{"request_put": {"key": target, "value": name}} for target in [name, encoded(f"written/{generation}")]]
            response = connection.request("POST", "/v3/kv/txn", {"success": puts})
            # The response can come from the next process of this machine.
            if process.returncode is not None:
                break
            if response.status == 200:
                header = response.json["header"]
                self.record(ledger.acknowledge(generation, floor, name, header["cluster_id"], int(header["revision"])))
            elif response.status in (400, 401) and self.machine.site.are_tokens_lost:
                connection.token = connection.new_root_token()
            if response.status == 200 or connection.request("GET", "/readyz").status != 200:
                working_at, failures = time.monotonic(), 0
            elif (failures := failures + 1) >= 3 and time.monotonic() - working_at > self.patience:
                self.report(Fault(READY_WITHOUT_WRITES, f"{self.machine} returns {response.status} {response.text}"))
                break
            self.is_awaited.wait(WRITE_PAUSE)
            self.is_awaited.clear()
        connection.http.close()

    def record(self, fault: Fault | None) -> None:
        if not fault:
            self.acknowledged, self.acknowledged_at = self.acknowledged + 1, time.monotonic()
            return
        fault = Fault(fault.oracle, f"at {self.machine}, {str(fault).partition(': ')[2]}")
        if self.is_unaware:
            self.strayed_at, self.strays, self.stray_fault = time.monotonic(), self.strays + 1, fault
        else:
            self.report(fault)
