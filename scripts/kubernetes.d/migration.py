"""The procedures of migration.md: a cluster returns to a real etcd, which accepts writes and is converted again."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from typing import Any

import oracles
from client import key
from launcher import Process
from machines import Machine
from manual import Manual
from oracles import Fault

PASSWORD = "the password of root"


class Migration(Manual):
    def revert_and_convert(self) -> None:
        etcd = shutil.which("etcd")
        if not etcd:
            return
        if self.has("users"):
            self.call("PATCH", "/v1/auth/users/root?timeout=60s", {"password": PASSWORD})
        witnesses = [machine for machine in self.cluster if machine.is_witness]
        for machine in self.shuffled(self.cluster):
            self.stop(machine, is_crash=self.random.random() < 0.5)
        self.ledger.expect_new_id()
        self.cluster = self.data_members()
        for machine in self.cluster:
            # The previous release reverts its own directories.
            self.must("etcd", "revert", "--data-dir", machine.data, on=machine)
            machine.program = self.options.program
        self.use_new_backup_url()
        with contextlib.ExitStack() as stack:
            for machine in self.shuffled(self.cluster):
                stack.enter_context(self.running_etcd(etcd, machine))
            for machine in self.cluster:
                self.use_etcd(machine)
        self.site.are_tokens_lost = self.has("users")
        for machine in self.shuffled(self.cluster):
            self.start(machine)
        self.wait_for_writes(*self.cluster)
        self.replace_lost_tokens()
        self.ledger.converted[self.wait("the status", self.cluster[0].status)["cluster_id"]] = self.ledger.cluster
        for witness in witnesses:
            self.join(witness)

    @contextlib.contextmanager
    def running_etcd(self, etcd: str, machine: Machine) -> Iterator[None]:
        self.note(f"start etcd on {machine}")
        # etcd 3.4 lacks this flag.
        flags = [flag for flag in machine.command(())[0][2:] if not flag.startswith("--log-format")]
        try:
            with Process([etcd, *flags], machine.log, env={}):
                yield
        finally:
            machine.connection.token = None
            machine.connection.http.close()

    def call_etcd(self, machine: Machine, path: str, body: object) -> Any:
        def attempt() -> Any:
            response = machine.request("POST", f"/v3/{path}", body)
            return response.json if response.status == 200 else None

        return self.wait(f"{path} of etcd on {machine}", attempt, 0.3)

    def use_etcd(self, machine: Machine) -> None:
        """Verifies the keys, adds one, and runs the check before a conversion."""
        if self.has("users"):
            self.site.token = None
            machine.connection.token = self.call_etcd(machine, "auth/authenticate", {"name": "root", "password": PASSWORD})["token"]
        self.verify(machine)
        name = key(next(self.ledger.numbers))
        self.ledger.revisions[name] = int(self.call_etcd(machine, "kv/put", {"key": name, "value": name})["header"]["revision"])
        command, variables = machine.command(())
        if (done := self.execute([*command[:2], "check", *command[2:]], variables)).returncode != 0:
            raise Fault(oracles.FAILED_PROCEDURE, f"metcd etcd check on {machine}: {done.stdout}")
