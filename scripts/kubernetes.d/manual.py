"""The procedures of the manual, each with the mistakes that can happen in it and with their documented remedies."""

from __future__ import annotations

import base64
import datetime
import json
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import oracles
from machines import Machine
from operator_steps import WATCH, Operator, Outcome
from oracles import Fault, Moment, encoded

# The flags that a mistake omits from a start, as prefixes of configuration keys. `cluster.members` includes `cluster.join`.
FORGOTTEN = {
    "without-cluster-flags": ["cluster.members"],
    "without-engine-flags": ["wal.engine", "store.backend"],
    "without-data-dir": ["node.data_dir"],
    "without-peer-tls": ["tls.peer"],
    "with-the-wrong-role": ["node.witness"],
}
# Changed settings, each with the number and the size of the values in a transaction that makes use of it.
SETTINGS = [
    ({"limits.max_request_bytes": "64MiB"}, 20, 2 << 20),
    ({"limits.max_value_bytes": "4MiB"}, 1, 3 << 20),
    ({"limits.max_txn_ops": "9000"}, 9_000, 10),
    ({"raft.max_message_bytes": "4KiB"}, 2, 100_000),
    ({"raft.snapshot_entries": "20", "raft.keep_entries": "5"}, 1, 10),
    ({"history.retain_revisions": "10"}, 1, 10),
    ({"limits.max_store_bytes": "200MiB", "idempotency.retain": "1s"}, 1, 10),
]


class Manual(Operator):
    mistake = ""

    def perform(self, procedure: str) -> None:
        self.mistake = self.plan.mistake if procedure == self.plan.mistaken_procedure else ""
        self.note(f"== {procedure} {self.mistake}")
        getattr(self, procedure.replace("-", "_"))()
        self.check()
        if procedure in ("add", "replace", "erase-disk") and len(self.cluster) >= 3 and self.random.random() < 0.5:
            self.check_failure()

    def check_failure(self) -> None:
        """Checks that the changed cluster tolerates the crash of a member."""
        machine = self.random.choice(self.cluster)
        self.stop(machine, is_crash=True)
        self.wait_for_writes(*self.endpoints(), count=2)
        self.verify(self.endpoints()[0])
        self.start(machine)
        self.check()

    def choose(self, machines: list[Machine]) -> Machine:
        """Chooses the machine of a step. The previous release has known faults, so the program under test takes over at its next start."""
        machine = self.random.choice(machines)
        machine.program = self.options.program
        return machine

    # deployment.md, two-machines.md, security.md

    def create(self) -> None:
        self.configure()
        count = {"one": 1, "five": 5}.get(self.plan.size, 3)
        self.cluster = [self.new_machine(self.plan.size == "witness" and number == 2) for number in range(count)]
        first, *others = self.cluster
        if self.has("previous-release") and self.options.previous:
            # The first member keeps the cluster at the feature level of its release, which can equal that of this build.
            for machine in [first, *(machine for machine in others if self.random.random() < 0.5)]:
                machine.program = self.options.previous
        if self.plan.style == "join":
            self.create_by_joining(first, others)
        else:
            self.create_with_list()
        if self.mistake == "start-twice":
            self.start_again(self.random.choice(self.cluster))

    def create_by_joining(self, first: Machine, others: list[Machine]) -> None:
        self.cluster = [first]
        # A join token needs a running cluster, so the early member gets it at a second start.
        if self.mistake == "start-before-the-peers":
            others[0].join = [first]
            self.start(others[0], may_exit=True)
            self.watch(others[0])
        self.start(first)
        self.wait_for_writes(first)
        self.create_join_token()
        for machine in others:
            if self.has("users"):
                self.stop(machine)
            if not machine.process:
                machine.join = self.data_members()
                self.start(machine)
            self.wait_until_voter(machine)
            self.cluster.append(machine)

    def create_with_list(self) -> None:
        self.list_all_members()
        order = self.shuffled(self.cluster)
        late = None
        if self.mistake == "without-cluster-flags":
            late = self.choose(self.data_members())
            for machine in self.cluster:
                machine.program = self.options.program
        # With the previous release, all initial members start together.
        elif len(order) > 1 and not any(map(self.is_old, order)) and self.random.random() < 0.5:
            late = order[-1]
        early = [machine for machine in order if machine is not late]
        for machine in early:
            self.start(machine)
        # Only the flags of etcd let a majority create the cluster.
        if late and self.plan.style != "etcd":
            for machine in early:
                self.wait(f"{machine} to name the missing member", lambda: "Missing members" in machine.request("GET", "/readyz").text)  # noqa: B023
            self.start_or_forget(late)
            early, late = order, None
        self.wait_until_ready(*early)
        if late:
            self.check_lock(next(machine for machine in early if not machine.is_witness))
            self.wait_for_writes(*early)
            self.create_join_token()
            self.start_or_forget(late, may_rejoin=True)
        else:
            self.wait_for_writes(*early)
            self.create_join_token()

    def list_all_members(self) -> None:
        for position, machine in enumerate(sorted(self.cluster, key=repr), 1):
            machine.uses_etcd_flags = self.plan.style == "etcd"
            machine.id = position if machine.uses_etcd_flags else machine.id
        for machine in self.cluster:
            machine.members, machine.join = {member: member.id for member in self.cluster}, []

    def create_join_token(self) -> None:
        if self.has("users"):
            self.call("PUT", "/v1/auth/users/new-member", {"roles": ["join"]})
            path = self.site.work / "join.token"
            path.write_text(json.loads(self.call("POST", "/v1/auth/tokens", {"user": "new-member"}))["token"])
            self.site.settings["cluster.join_token_file"] = str(path)

    # members.md

    def point_to_cluster(self, machine: Machine) -> None:
        # The manual adds a witness only with `metcd witness --join`.
        machine.uses_etcd_flags = self.plan.style == "etcd" and not machine.is_witness
        peers = self.cluster if machine.uses_etcd_flags else self.data_members()
        machine.members, machine.join = {}, [peer for peer in peers if peer is not machine]

    def announce(self, machine: Machine) -> None:
        self.note(f"add {machine} to the member list")
        if machine.uses_etcd_flags:
            path, body = "/v3/cluster/member/add", dict[str, object](peerURLs=[machine.peer_url])
        else:
            path, body = "/members", {"id": machine.id, "peer_url": machine.peer_url}
        # A repeated request can fail, because the member exists.
        self.wait(f"the addition of {machine}", lambda: self.call("POST", path, body, range(200, 500)) and self.records(machine), 0.3)

    def join(self, machine: Machine, id: int | None = None) -> None:
        """Adds a stopped machine with an empty directory."""
        machine.erase()
        machine.program, machine.id = self.options.program, id or self.unused_id()
        self.point_to_cluster(machine)
        if machine.uses_etcd_flags:
            self.announce(machine)
        self.start(machine)
        self.wait_until_voter(machine)
        self.cluster.append(machine)

    def remove_records(self, machine: Machine) -> None:
        machine.may_exit = True
        if machine in self.cluster:
            self.cluster.remove(machine)

        def is_removed() -> bool:
            records = self.records(machine)
            return not records or self.command("member", "remove", records[-1]["id"]) is None

        self.wait(f"the removal of {machine}", is_removed, 0.2)

    def rejoin(self, machine: Machine) -> None:
        """The remedy for a lost disk and for a cluster conflict."""
        self.stop(machine)
        self.remove_records(machine)
        self.join(machine)

    def grow(self) -> None:
        """Adds members until the cluster tolerates a failure."""
        while len(self.data_members()) < (2 if self.plan.size == "witness" else 3):
            self.join(self.new_machine())
        if self.plan.size == "witness" and self.cluster == self.data_members():
            self.join(self.new_machine(is_witness=True))

    def start_or_forget(self, machine: Machine, may_rejoin: bool = False) -> None:
        """Starts a member. If the mistake is a forgotten flag, a correct start follows. `may_rejoin` accepts that it finds a conflict."""
        without = FORGOTTEN.get(self.mistake)
        if without:
            self.mistake = ""
            self.start(machine, without, may_exit=True)
            # A member of the cluster that is running before its peers cannot be ready.
            self.watch(machine)
            self.stop(machine)
        self.start(machine, may_exit=bool(without) and may_rejoin)
        if machine.may_exit:
            self.wait_for_vote_or_rejoin(machine)

    def wait_for_vote_or_rejoin(self, machine: Machine) -> None:
        def has_conflict() -> bool:
            status = machine.status()
            is_foreign = int(status.get("cluster_id", "0"), 16) != 0 and not self.ledger.is_current(status["cluster_id"])
            is_blocked = bool(status.get("cluster_conflict")) and not machine.is_ready()
            # A second record is an abandoned replacement, which the operator must remove.
            return not machine.process or is_foreign or is_blocked or len(self.records(machine)) > 1

        self.wait(f"the vote or the conflict of {machine}", lambda: has_conflict() or self.is_ready(machine) and self.votes(machine))
        if has_conflict():
            self.rejoin(machine)
        machine.may_exit = False

    def add(self) -> None:
        machine = self.new_machine()
        if not self.mistake and self.random.random() < 0.5:
            self.join(machine)
            return
        machine.id = self.unused_id()
        self.point_to_cluster(machine)
        if self.mistake == "start-before-the-command":
            self.start(machine)
            self.watch(machine)
        self.announce(machine)
        if self.mistake == "command-twice":
            self.announce(machine)
        if not machine.process:
            self.start_or_forget(machine, may_rejoin=True)
        self.wait_until_voter(machine)
        self.cluster += [machine] * (machine not in self.cluster)

    def remove(self) -> None:
        self.grow()
        machine = self.random.choice(self.cluster)
        id = self.records(machine)[0]["id"]
        if self.mistake == "erasure-before-the-removal":
            self.stop(machine)
            machine.erase()
        self.remove_records(machine)
        self.wait(f"the exit of {machine}", lambda: not machine.process)
        if self.mistake == "command-twice":
            self.command("member", "remove", id)
        if self.mistake == "start-twice":
            self.start(self.choose([machine]), may_exit=True)
            self.wait(f"the exit of {machine}", lambda: not machine.process)

    def replace(self) -> None:
        self.grow()
        old = self.random.choice(self.data_members() if self.mistake else self.cluster)
        if old.is_witness:
            self.remove_records(old)
            self.join(self.new_machine(is_witness=True))
            self.wait(f"the exit of {old}", lambda: not old.process)
            return
        old_id, new = self.records(old)[0]["id"], self.new_machine()
        if self.random.random() < 0.5:
            self.stop(old, is_crash=True)
        self.cluster.remove(old)
        old.may_exit, new.id = True, self.unused_id()
        self.point_to_cluster(new)
        new.join += [old] * new.uses_etcd_flags
        command = ["member", "replace", old_id, new.peer_url, "--id", new.id, "--timeout", "1s"]
        if self.mistake == "start-before-the-command":
            self.start(new)
            self.watch(new)
        self.wait(f"the addition of {new}", lambda: self.command(*command) and self.records(new), 0.3)
        if self.mistake == "command-twice":
            self.command(*command)
        if self.mistake == "with-the-wrong-role":
            self.start_as_witness(new, old)
        elif not new.process:
            self.start_or_forget(new, may_rejoin=True)
        self.wait_until_voter(new)
        self.cluster += [new] * (new not in self.cluster)
        # After a mistake, the new member can have joined without replacing the old member.
        if any(record.get("replaces") != old_id for record in self.records(new)):
            self.remove_records(old)
        self.wait(f"the exit of {old}", lambda: not old.process)

    def start_as_witness(self, new: Machine, old: Machine) -> None:
        new.is_witness = True
        self.start(new, may_exit=True)
        if self.watch(new) is Outcome.READY:
            self.wait_until_voter(new)
        self.stop(new)
        if not self.records(old):
            raise Fault(oracles.FAILED_PROCEDURE, f"the witness {new} has replaced the data member {old}")
        new.is_witness = False
        self.rejoin(new)

    def erase_disk(self) -> None:
        self.grow()
        machine = self.choose(self.data_members() if self.mistake in FORGOTTEN else self.cluster)
        if self.mistake == "erasure-before-the-stop":
            self.erase_while_running(machine)
        for _ in range(2 if self.mistake == "procedure-twice" else 1):
            self.start_with_disk(machine, machine.erase, FORGOTTEN.get(self.mistake, []))
            has_peers = bool(machine.join or len(machine.members) > 1) and self.mistake not in FORGOTTEN
            if self.has("automatic-replacement") and has_peers:
                machine.may_exit = False
                if not machine.process:
                    raise Fault(oracles.FAILED_PROCEDURE, f"{machine} is not replaced automatically: {oracles.error_of(machine.output())}")
                self.wait_until_voter(machine)
            elif self.watch(machine) is Outcome.READY:
                self.wait_until_voter(machine)
                machine.may_exit = False
            else:
                self.rejoin(machine)

    def erase_while_running(self, machine: Machine) -> None:
        self.stop(machine)
        self.start(machine)
        self.wait_until_ready(machine)
        self.note(f"delete the directory of the running member {machine}")
        machine.may_exit = True
        # One step, because the member can create files during a deletion.
        shutil.rmtree(machine.data.rename(machine.home / "deleted"), ignore_errors=True)
        writer, ready_at = self.writers[machine], time.monotonic()

        def has_stopped() -> bool:
            nonlocal ready_at
            if machine.is_ready():
                ready_at = time.monotonic()
            return not machine.process or time.monotonic() > max(ready_at, writer.acknowledged_at) + WATCH

        self.wait(f"{machine} to stop acknowledging writes", has_stopped)

    def start_with_disk(self, machine: Machine, change_disk: Callable[[], object], without: list[str]) -> None:
        """Changes the disk of a crashed member. The service then starts with its usual configuration."""
        peers = [peer for peer in self.cluster if peer is not machine]
        is_first = self.mistake == "start-before-the-peers"
        self.stop(machine, *peers * is_first, is_crash=True)
        self.note(f"change the disk of {machine}")
        change_disk()
        # The operator keeps the join URLs current.
        if machine.join:
            self.point_to_cluster(machine)
        self.start(machine, without, may_exit=True)
        if is_first:
            self.watch(machine, has_running_peers=False)
            for peer in self.shuffled(peers):
                self.start(peer)
            self.wait_until_ready(*peers)

    def return_old_disk(self) -> None:
        self.grow()
        machine = self.choose(self.cluster)
        copy = machine.home / "old-disk"
        self.stop(machine)
        shutil.copytree(machine.data, copy)
        configuration = machine.id, machine.members, machine.join, machine.uses_etcd_flags
        if self.random.random() < 0.5:
            self.rejoin(machine)
        else:
            self.start(machine)
        self.check()

        def return_disk() -> None:
            machine.erase()
            copy.rename(machine.data)
            machine.id, machine.members, machine.join, machine.uses_etcd_flags = configuration

        self.start_with_disk(machine, return_disk, [])
        self.watch(machine)
        self.rejoin(machine)

    # upgrade.md, configuration.md

    def restart_in_turn(self, order: list[Machine], after_the_first: Callable[[Machine], None] = lambda _: None) -> None:
        victim = self.choose(self.data_members()) if self.mistake else None
        may_rejoin = self.mistake == "without-data-dir"
        for machine in order:
            self.stop(machine)
            if machine is victim:
                self.start_or_forget(machine, may_rejoin)
            else:
                self.start(machine)
            self.wait_until_ready(machine)
            if machine is victim and self.mistake == "start-twice":
                self.start_again(machine)
            if machine is order[0]:
                after_the_first(machine)

    def change_setting(self) -> None:
        if self.mistake == "without-data-dir":
            self.grow()
        settings, count, size = SETTINGS[self.plan.seed % len(SETTINGS)]
        self.note(f"set {settings}")
        self.site.settings |= settings

        def use_setting(machine: Machine) -> None:
            # The settings of the leader affect all members.
            self.repeat("leader", "transfer", self.records(machine)[0]["id"])
            puts = [{"put": {"key": f"large/{number}", "value": "x" * size}} for number in range(count)]
            response = machine.request("POST", "/v1/txn", {"then": puts}, self.options.deadline)
            self.note(
                f"{count} values of {size} bytes on {machine}: {response.status} {response.text[:200] if response.status != 200 else ''}"
            )
            self.wait_for_writes(*self.cluster, count=2)
            revision = json.loads(self.call("DELETE", "/v1/kv?prefix=large/"))["revision"]
            self.call("POST", "/v1/compact", {"revision": revision})

        self.restart_in_turn(sorted(self.shuffled(self.cluster), key=lambda machine: machine.is_witness), use_setting)

    def upgrade(self) -> None:
        if self.mistake == "without-data-dir":
            self.grow()
        leader = json.loads(self.call("GET", "/leader"))["client_url"]
        order = sorted(self.shuffled(self.cluster), key=lambda machine: (machine.client_url == leader) != (self.mistake == "leader-first"))
        for machine in order:
            machine.program = self.options.program
        self.restart_in_turn(order)

    def restart_all(self) -> None:
        if self.mistake == "with-the-wrong-role":
            self.grow()
        candidates = [machine for machine in self.cluster if machine.is_witness == (self.mistake == "with-the-wrong-role")]
        self.stop(*self.cluster, is_crash=self.random.random() < 0.5)
        victim = self.choose(candidates) if self.mistake else None
        for machine in self.shuffled(self.cluster):
            if machine is victim:
                self.start_or_forget(machine)
            else:
                self.start(machine)
            self.wait(f"the client port of {machine}", machine.is_listening)
        if victim and self.mistake == "start-twice":
            self.wait_until_ready(victim)
            self.start_again(victim)

    # backup-restore.md, continuous-backup.md

    def prepare_restore(self) -> None:
        needs_majority = self.mistake not in ("", "command-twice", "procedure-twice", "command-before-the-stop", "with-the-old-backup-url")
        # A new cluster with a witness needs two data members.
        if needs_majority or self.cluster != self.data_members():
            self.grow()

    def restore_snapshot(self) -> None:
        self.prepare_restore()
        path, earliest = self.site.work / "backup.snap", self.ledger.revision
        self.repeat("snapshot", "save", path)
        self.restore(["snapshot", "restore", path], Moment(earliest))

    def restore_etcd_snapshot(self) -> None:
        self.prepare_restore()
        if self.has("users"):
            # The format needs an administrator with a password, and omits tokens.
            self.call("PATCH", "/v1/auth/users/root?timeout=60s", {"password": "the password of root"})
        path, earliest = self.site.work / "backup.db", self.ledger.revision
        lines = self.call("POST", "/v3/maintenance/snapshot", {}).splitlines()
        path.write_bytes(b"".join(base64.b64decode(json.loads(line)["result"].get("blob", "")) for line in lines))
        self.site.are_tokens_lost = self.has("users")
        self.restore(["snapshot", "restore", path], Moment(earliest))

    def restore_backup(self) -> None:
        self.prepare_restore()
        revision = self.wait_for_backup()
        target = self.random.choice(["end", "revision", "time"])
        flags, moment = list[object](), Moment(revision)
        if target == "revision":
            flags, moment = ["--revision", revision], Moment(revision, revision)
        elif target == "time":
            flags = ["--at", datetime.datetime.now().astimezone().isoformat()]
            self.wait_for_writes(self.data_members()[0], count=2)
            moment = Moment(revision, self.ledger.revision - 1)
        self.wait_for_writes(self.data_members()[0])
        self.wait_for_backup()
        self.restore(["backup", "restore", self.backup_source(), *flags], moment)

    def restore(self, command: list[object], moment: Moment) -> None:
        self.wait_for_writes(self.data_members()[0])
        for machine in self.cluster:
            # The previous release cannot restore a witness, and has no guards against these mistakes.
            if machine.is_witness or self.mistake:
                machine.program = self.options.program
        victim = self.random.choice(self.data_members())
        if self.mistake == "command-before-the-stop":
            self.command(*command, *victim.serve_flags(), on=victim)
            self.wait_for_writes(victim)
        self.stop(*self.cluster)
        self.ledger.expect_new_cluster(moment)
        self.list_all_members()
        if self.mistake in ("all-restores-without-members", "procedure-twice"):
            self.restore_and_abandon(command)
            self.ledger.expect_new_cluster(moment, is_same_backup=True)
        if self.mistake != "with-the-old-backup-url":
            self.use_new_backup_url()
        is_skipped = self.mistake in ("start-before-the-command", "start-before-the-erasure")
        is_wrong = is_skipped or self.mistake == "one-restore-without-members"
        for machine in self.cluster:
            if machine is not victim or self.mistake != "start-before-the-erasure":
                machine.erase()
            if machine is not victim or not is_wrong:
                self.must(*command, *machine.serve_flags(), on=machine)
            elif not is_skipped:
                self.command(*command, *machine.serve_flags(["cluster.members"]), on=machine)
        if self.mistake == "command-twice":
            self.command(*command, *victim.serve_flags(), on=victim)
        for machine in self.shuffled(self.cluster):
            self.start(machine, may_exit=is_wrong and machine is victim)
        self.wait_for_writes(*(machine for machine in self.cluster if not machine.may_exit))
        self.replace_lost_tokens()
        if is_wrong and self.watch(victim) is not Outcome.READY:
            self.rejoin(victim)
        self.check_continued_backup()

    def replace_lost_tokens(self) -> None:
        if self.site.are_tokens_lost:
            self.site.token = self.wait("a new root token", self.endpoints()[0].connection.new_root_token)
            self.site.are_tokens_lost = False
            self.create_join_token()

    def restore_and_abandon(self, command: list[object]) -> None:
        self.use_new_backup_url()
        is_correct = self.mistake == "procedure-twice"
        for machine in self.cluster:
            machine.erase()
            (self.must if is_correct else self.command)(
                *command, *machine.serve_flags([] if is_correct else ["cluster.members", "node.id"]), on=machine
            )
        for machine in self.shuffled(self.cluster):
            self.start(machine, may_exit=not is_correct)
        if is_correct:
            self.wait_for_writes(*self.cluster)
        else:
            self.watch(self.data_members()[0])
        self.stop(*self.cluster)

    def backup_source(self) -> str:
        """Returns the URL of the backup of the current cluster."""
        top = self.site.settings["backup.url"]
        own = f"{top}/{self.wait('the status', self.data_members()[0].status)['cluster_id']}"
        return own if Path(own).exists() else top

    def check_continued_backup(self) -> None:
        if self.mistake == "with-the-old-backup-url":
            self.mistake = ""
            self.wait_for_backup()

    def restore_prefix(self) -> None:
        self.wait_for_backup()

        def puts(value: str) -> object:
            return {"success": [{"request_put": {"key": encoded(f"app/{name}"), "value": encoded(value)}} for name in "abc"]}

        revision = json.loads(self.call("POST", "/v3/kv/txn", puts("good")))["header"]["revision"]
        self.call("POST", "/v3/kv/txn", puts("bad"))
        self.call("DELETE", "/v1/kv?prefix=app/b")
        self.wait_for_writes(self.data_members()[0], count=2)
        self.wait_for_backup()
        source = [self.backup_source(), "--key-file", self.site.settings["backup.key_file"], "--revision", revision]
        for _ in range(2 if self.mistake else 1):
            self.repeat("backup", "restore", *source, "--prefix", "app/", "--into", self.data_members()[0].client_url)
        found = {item["key"]: item["value"] for item in json.loads(self.call("GET", "/v1/kv?prefix=app/"))["kvs"]}
        if found != {f"app/{name}": "good" for name in "abc"}:
            raise Fault(oracles.INVENTED_STATE, f"the restored prefix is {found}")

    # disaster-recovery.md

    def recover(self) -> None:
        self.grow()
        survivors = [self.random.choice(self.data_members())]
        others = [machine for machine in self.shuffled(self.cluster) if machine not in survivors]
        survivors += [others.pop() for _ in range((len(self.cluster) - 1) // 2 - 1)]
        self.stop(*others, is_crash=True)
        for machine in survivors:
            self.wait(f"the failure of /readyz on {machine}", lambda: not machine.is_ready())  # noqa: B023
        statuses = {machine: self.wait(f"the status of {machine}", machine.status) for machine in survivors}
        chosen = max((machine for machine in survivors if not machine.is_witness), key=lambda machine: statuses[machine]["applied_index"])
        command = ["recover", "--data-dir", chosen.data, "--force-new-cluster"]
        if self.mistake:
            chosen.program = self.options.program
        if self.mistake == "command-before-the-stop":
            self.command(*command, on=chosen)
        self.stop(*survivors)
        self.ledger.expect_new_cluster(Moment(statuses[chosen]["revision"]))
        if self.mistake == "without-force":
            self.command(*command[:-1], on=chosen)
        self.must(*command, on=chosen)
        if self.mistake == "command-twice":
            self.command(*command, on=chosen)
        if self.mistake != "with-the-old-backup-url":
            self.use_new_backup_url()
        former, self.cluster = [machine for machine in self.cluster if machine is not chosen], [chosen]
        if self.mistake == "with-the-old-cluster-flags":
            self.start(chosen, may_exit=True)
            self.watch(chosen)
            self.stop(chosen)
        chosen.id, chosen.members, chosen.join = statuses[chosen]["id"], {}, []
        self.start(chosen)
        self.wait_for_writes(chosen)
        self.check_continued_backup()
        if self.mistake == "start-before-the-erasure":
            self.start(returned := self.choose(former), may_exit=True)
            self.watch(returned)
            self.stop(returned)
        # Former IDs are allowed, because the cluster is new.
        for machine in sorted(former, key=lambda machine: machine.is_witness)[-2:]:
            self.join(machine, machine.id if machine.id != chosen.id else None)
