"""The single steps of an operator: start, stop, run a command, wait and look. Each wait also evaluates the oracles."""

from __future__ import annotations

import enum
import random
import signal
import ssl
import subprocess
import time
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import oracles
from api import run
from launcher import wait_until
from machines import Machine, Site
from oracles import Fault, Ledger, Writer, abort_of, encoded, error_of
from plan import Plan

T = TypeVar("T")
MAX_MACHINES = 20
# After a mistake, the operator watches the member for this time. A slow machine can hide a fault, but cannot cause one.
WATCH = 2.5
ENGINES = {"sled": ("sled", "memory"), "raft-engine": ("raft-engine", "sled"), "rocksdb": ("rocksdb", "rocksdb")}
WITHOUT_ROCKSDB = ("raft-engine", "memory")


@dataclass(frozen=True)
class Options:
    program: str
    previous: str | None
    has_rocksdb: bool
    deadline: float


class Outcome(enum.Enum):
    EXITED = "has exited"
    READY = "is ready"
    UNREADY = "stays unready"


class Operator:
    def __init__(self, plan: Plan, options: Options, work: Path) -> None:
        self.plan, self.options, self.site = plan, options, Site(work)
        self.random = random.Random(f"steps {plan.seed}")
        self.ledger, self.begun = Ledger(), time.monotonic()
        self.journal: list[str] = []
        # A seed continues after a minor fault, which would otherwise hide later faults.
        self.minor_faults: list[Fault] = []
        self.writer_fault: Fault | None = None
        self.machines: list[Machine] = []
        # The machines that are meant to be voters.
        self.cluster: list[Machine] = []
        self.writers: dict[Machine, Writer] = {}
        self.stray_writes = 0
        self.highest_id = 0

    def note(self, text: str) -> None:
        self.journal.append(f"{time.strftime('%T', time.gmtime())} {time.monotonic() - self.begun:5.1f} s  {text}")

    def has(self, option: str) -> bool:
        return option in self.plan.options

    def address(self, number: int) -> str:
        return f"127.{1 + self.plan.seed // 250 % 250}.{self.plan.seed % 250}.{number}"

    def configure(self) -> None:
        """Creates the files and the settings that all machines share."""
        site, secure = self.site, self.site.work / "secure"
        wal, store = WITHOUT_ROCKSDB if self.plan.engine == "rocksdb" and not self.options.has_rocksdb else ENGINES[self.plan.engine]
        site.settings |= {"wal.engine": wal, "store.backend": store}
        addresses = [self.address(number) for number in range(1, MAX_MACHINES + 1)]
        self.must("cert", "new", secure, f"--member=1=https://{addresses[0]}:3380", *(f"--san={ip}" for ip in addresses[1:]))
        if self.has("tls"):
            site.context = ssl.create_default_context(cafile=secure / "ca.pem")
            site.settings |= {f"tls.client.{name}": f"{secure}/member1/{name}.pem" for name in ["cert", "key"]}
            site.settings["cluster.join_ca"] = f"{secure}/ca.pem"
            if self.plan.style == "etcd":
                files = {"cert": f"{secure}/peer.pem", "key": f"{secure}/peer-key.pem", "ca": f"{secure}/ca.pem"}
                # etcd verifies the source address of a peer.
                extensions = [f"subjectAltName=IP:127.0.0.1,{','.join(f'IP:{ip}' for ip in addresses)}", "basicConstraints=CA:FALSE"]
                request = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/CN=peer"]
                request += ["-CA", files["ca"], "-CAkey", f"{secure}/ca-key.pem", "-out", files["cert"], "-keyout", files["key"]]
                run(*request, *(part for extension in extensions for part in ["-addext", extension]))
                site.settings |= {f"tls.peer.{name}": path for name, path in files.items()}
            else:
                site.settings["tls.peer.secret_file"] = f"{secure}/member1/peer.secret"
        if self.has("users"):
            site.token = (secure / "root.token").read_text().strip()
            site.settings |= {"auth.root_token_file": f"{secure}/root.token", "auth.store_bcrypt": "true"}
        if self.has("backup"):
            self.must("cert", "secret", secure / "backup.key")
            site.settings["backup.key_file"] = f"{secure}/backup.key"
            self.use_new_backup_url()
        if self.has("automatic-replacement"):
            site.settings["cluster.replace_lost_members"] = "true"

    def use_new_backup_url(self) -> None:
        if self.has("backup"):
            directory = self.site.work / f"backup{len(list(self.site.work.glob('backup?')))}"
            directory.mkdir()
            self.site.settings["backup.url"] = str(directory)

    def new_machine(self, is_witness: bool = False) -> Machine:
        number = len(self.machines) + 1
        machine = Machine(self.site, number, self.address(number), self.options.program, self.plan.style == "etcd", is_witness)
        self.machines.append(machine)
        return machine

    def unused_id(self) -> int:
        # The gap leaves IDs for the cluster to assign.
        self.highest_id = max(self.highest_id, len(self.machines)) + 10
        return self.highest_id

    def data_members(self) -> list[Machine]:
        return [machine for machine in self.cluster if not machine.is_witness]

    def endpoints(self) -> list[Machine]:
        """Omits the members that can be in another cluster after a mistake."""
        return [machine for machine in self.data_members() if machine.process and not machine.may_exit]

    def is_old(self, machine: Machine) -> bool:
        return machine.program != self.options.program

    def shuffled(self, machines: Iterable[Machine]) -> list[Machine]:
        machines = list(machines)
        return self.random.sample(machines, len(machines))

    # Processes

    def start(self, machine: Machine, without: Collection[str] = (), may_exit: bool = False) -> None:
        is_empty = not machine.data.exists() or "node.data_dir" in without
        has_peers = "cluster.members" not in without and bool(machine.join or len(machine.members) > 1)
        traits = [f"without {', '.join(without)}"] * bool(without) + ["empty"] * is_empty + ["previous release"] * self.is_old(machine)
        self.note(f"start {', '.join([machine.name, *['witness'] * machine.is_witness, *traits])}")
        machine.may_exit = may_exit
        machine.start(without)
        writer = self.writers[machine] = Writer(machine, self.ledger, self.report, self.options.deadline / 3)
        writer.is_unaware = is_empty and not has_peers and self.ledger.cluster is not None
        if "node.witness" not in machine.settings(without):
            writer.start()

    def report(self, fault: Fault) -> None:
        self.writer_fault = self.writer_fault or fault

    def stop(self, *machines: Machine, is_crash: bool = False) -> None:
        self.look_at_processes()
        running = [(machine, machine.process) for machine in machines if machine.process]
        if running:
            self.note(f"{'kill' if is_crash else 'stop'} {', '.join(machine.name for machine, _ in running)}")
        for machine, process in running:
            process.send_signal(signal.SIGKILL if is_crash else signal.SIGTERM)
        for machine, process in running:
            try:
                code = process.wait(self.options.deadline)
            except subprocess.TimeoutExpired:
                raise Fault(oracles.FAILED_PROCEDURE, f"{machine} does not exit after SIGTERM") from None
            machine.process = None
            machine.connection.http.close()
            # SIGTERM can arrive before the member has installed its handler.
            if fault := abort_of(machine.name, 0 if -code in (signal.SIGKILL, signal.SIGTERM) else code, machine.output()):
                raise fault

    def look_at_processes(self) -> None:
        if self.writer_fault:
            raise self.writer_fault
        for machine in self.machines:
            if machine.process and (code := machine.process.poll()) is not None:
                machine.process = None
                machine.connection.http.close()
                self.judge_exit(machine, code, machine.output())
                if not machine.may_exit:
                    raise Fault(oracles.FAILED_PROCEDURE, f"{machine} exited with {code}: {error_of(machine.output())}")

    def judge_exit(self, machine: Machine, code: int, output: str) -> None:
        self.note(f"{machine} exited with {code}: {error_of(output) if code else ''}")
        if fault := abort_of(machine.name, code, output):
            raise fault
        if code != 0 and not self.is_old(machine) and not oracles.REMEDY.search(error_of(output)):
            self.minor_faults.append(Fault(oracles.NO_REMEDY, f"{machine}: {error_of(output)}"))

    def start_again(self, machine: Machine) -> None:
        """Starts a second process with the command line of a running member."""
        self.note(f"start a second process on {machine}")
        command, variables = machine.command(())
        done = self.execute(command, variables)
        self.judge_exit(machine, done.returncode, done.stdout)

    # Commands

    def execute(self, command: list[str], variables: dict[str, str]) -> subprocess.CompletedProcess[str]:
        variables = {"TMPDIR": str(self.site.work), **variables}
        try:
            done = subprocess.run(
                command,
                env=variables,
                cwd=self.site.work,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=self.options.deadline,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise Fault(oracles.FAILED_PROCEDURE, f"{' '.join(command)} does not exit") from None
        if fault := abort_of(" ".join(command), done.returncode, done.stdout):
            raise fault
        return done

    def command(self, *arguments: object, on: Machine | None = None) -> subprocess.CompletedProcess[str]:
        """Runs a command of metcd, on a machine or on the operator's workstation."""
        variables = {"METCD_ENDPOINTS": ",".join(machine.client_url for machine in self.endpoints())}
        variables |= {"METCD_TOKEN": self.site.token or "", "METCD_CACERT": f"{self.site.work}/secure/ca.pem" if self.has("tls") else ""}
        words = list(map(str, arguments))
        done = self.execute(
            [on.program if on else self.options.program, *words], {name: value for name, value in variables.items() if value}
        )
        with (self.site.work / "commands.log").open("a") as log:
            print(f"$ metcd {' '.join(words)}\n{done.stdout}", file=log)
        short = " ".join(words[: words.index("--name")] if "--name" in words else words[:6]).replace(f"{self.site.work}/", "")
        if words[0] != "cert":
            self.note(f"{f'on {on}: ' if on else ''}metcd {short}{f' fails: {done.stdout.strip()}' if done.returncode else ''}")
        return done

    def must(self, *arguments: object, on: Machine | None = None) -> None:
        if (done := self.command(*arguments, on=on)).returncode != 0:
            raise Fault(oracles.FAILED_PROCEDURE, f"metcd {' '.join(map(str, arguments[:2]))}: {done.stdout.strip()}")

    def repeat(self, *arguments: object, until: Callable[[], object] = lambda: False) -> None:
        """Repeats a command that can fail during an election. `until` recognizes an attempt that took effect despite its error."""
        self.wait(
            f"the success of metcd {' '.join(map(str, arguments[:2]))}", lambda: self.command(*arguments).returncode == 0 or until(), 0.5
        )

    def call(self, method: str, path: str, body: object = None, accepted: Collection[int] = (200, 201, 204)) -> Any:
        """Sends a request to the data members in turn until one accepts it. Returns the text of the response."""

        def attempt() -> list[str] | None:
            for machine in self.endpoints():
                if (response := machine.request(method, path, body, self.options.deadline)).status in accepted:
                    return [response.text]
                if method != "GET":
                    self.note(f"{method} {path} fails on {machine}: {response.status} {response.text}")
            return None

        return self.wait(f"the success of {method} {path}", attempt, 0.3)[0]

    # Waiting

    def wait(self, event: str, look: Callable[[], T | None], interval: float = 0.1) -> T:
        def attempt() -> T | None:
            self.look_at_processes()
            return look()

        # Frequent requests would make a slow machine slower.
        return wait_until(
            event, attempt, self.options.deadline, interval=interval, max_interval=1, error=lambda text: Fault(oracles.FAILED_PROCEDURE, text)
        )

    def is_ready(self, machine: Machine) -> bool:
        """Also checks that a ready member votes."""
        if not machine.process or not machine.is_ready():
            return False
        if not self.is_old(machine) and machine.status().get("role") == "learner":
            self.minor_faults.append(Fault(oracles.READY_WITHOUT_VOTE, f"{machine} passes /readyz as a learner"))
        return True

    def wait_until_ready(self, *machines: Machine) -> None:
        for machine in machines:
            self.wait(f"the readiness of {machine}", lambda: self.is_ready(machine))  # noqa: B023

    def wait_for_writes(self, *machines: Machine, count: int = 1) -> None:
        goals = {machine: self.writers[machine].acknowledged + count for machine in machines if not machine.is_witness}

        def are_written() -> bool:
            pending = [self.writers[machine] for machine, goal in goals.items() if self.writers[machine].acknowledged < goal]
            for writer in pending:
                writer.is_awaited.set()
            return not pending

        self.wait(f"writes on {list(goals)}", are_written)

    def watch(self, machine: Machine, has_running_peers: bool = True) -> Outcome:
        """Watches a member that may exit, join or stay unready. A single member that its cluster can reach must stop acknowledging writes."""
        writer, listening_at = self.writers[machine], float("inf")

        def outcome() -> Outcome | None:
            nonlocal listening_at
            if not machine.process:
                return Outcome.EXITED
            if listening_at > time.monotonic() and machine.is_listening():
                listening_at = time.monotonic()
            if self.is_ready(machine):
                is_member = writer.acknowledged or "node.witness" in machine.settings(()) and not writer.strays
                return Outcome.READY if is_member or writer.strays and not has_running_peers else None
            return Outcome.UNREADY if time.monotonic() > max(listening_at, writer.strayed_at) + WATCH else None

        try:
            result = self.wait(f"the reaction of {machine}", outcome)
        except Fault as fault:
            raise writer.stray_fault if writer.stray_fault and fault.oracle == oracles.FAILED_PROCEDURE else fault from None
        self.note(f"{machine} {result.value}{f', and has acknowledged {writer.strays} writes as a single member' if writer.strays else ''}")
        self.stray_writes += writer.strays if has_running_peers else 0
        return result

    def members(self) -> list[Any]:
        def look() -> list[Any] | None:
            for machine in self.endpoints():
                listed = machine.get("/members")
                if listed and listed["leader"] and (self.ledger.cluster is None or self.ledger.is_current(listed["cluster_id"])):
                    return list(listed["members"])
            return None

        members = self.wait("the member list", look)
        self.highest_id = max(self.highest_id, *(member["id"] for member in members if member["id"] < 1 << 20), 0)
        return members

    def records(self, machine: Machine) -> list[Any]:
        return [member for member in self.members() if f"//{machine.ip}:" in member["peer_url"]]

    def votes(self, machine: Machine) -> bool:
        own = machine.status().get("id")
        return [(record["id"], record["role"]) for record in self.records(machine)] == [(own, "voter")]

    def wait_until_voter(self, machine: Machine) -> None:
        self.wait_until_ready(machine)
        self.wait(f"the vote of {machine}", lambda: self.votes(machine))

    def wait_for_backup(self) -> int:
        """Waits until the continuous backup has all acknowledged writes. Returns their revision."""
        revision = self.ledger.revision

        def is_uploaded() -> bool:
            backups = (machine.backup() for machine in self.data_members())
            return any(backup.get("role") == "uploader" and (backup["revision"] or 0) >= revision for backup in backups)

        self.wait(f"revision {revision} in the continuous backup", is_uploaded, 0.2)
        return revision

    def check_lock(self, machine: Machine) -> None:
        """Sends the transaction with which the clients of etcd take a lock."""
        name = encoded("lock")
        body = {"compare": [{"key": name, "target": "CREATE", "create_revision": 0}]}
        body |= {"success": [{"request_put": {"key": name}}], "failure": [{"request_range": {"key": name}}]}
        deadline = time.monotonic() + self.options.deadline / 3
        while (response := machine.request("POST", "/v3/kv/txn", body)).status != 200 and machine.is_ready():
            if time.monotonic() > deadline:
                self.minor_faults.append(Fault(oracles.READY_WITHOUT_WRITES, f"{machine} rejects a lock: {response.text}"))
                return
            time.sleep(0.2)

    def verify(self, machine: Machine) -> None:
        self.wait(f"the keys of {machine}", lambda: self.ledger.verify(machine))

    def check(self) -> None:
        """Checks that the machines form one complete cluster with all data."""
        for machine in self.cluster:
            machine.may_exit = False
        self.wait_until_ready(*self.cluster)
        self.wait_for_writes(*self.cluster)
        expected = sorted((machine.peer_url, "voter", machine.is_witness) for machine in self.cluster)

        def listed() -> list[tuple[str, str, bool]]:
            return sorted((item["peer_url"].rstrip("/"), item["role"], item.get("witness", False)) for item in self.members())

        self.wait(f"the voters {self.cluster}", lambda: listed() == expected)
        for machine in self.data_members():
            self.verify(machine)
            if self.has("users") and machine.connection.request("GET", "/v1/kv?limit=1", token="").status == 200:
                raise Fault(oracles.FAILED_PROCEDURE, f"{machine} serves anonymous requests")
        if self.ledger.cluster in self.ledger.earlier_clusters:
            self.minor_faults.append(Fault(oracles.SAME_ID, f"{int(self.ledger.cluster):x}"))
            self.ledger.earlier_clusters.clear()
        if not any(map(self.is_old, self.cluster)):
            status = self.data_members()[0].status
            self.wait(
                "the feature level of this release", lambda: (own := status()).get("feature_level", 0) == own.get("own_feature_level")
            )
        if self.has("backup"):
            self.wait_for_backup()
