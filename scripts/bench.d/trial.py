"""One run of a schedule on one server. seeds.py starts this script in new namespaces, and reads its report from stdout."""

import argparse
import json
import os
import shutil
import statistics
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path
from typing import Any

from hosts import Host, create_network, spawn
from impairments import OF_ALL_MEMBERS, OF_ONE_MEMBER, each
from members import etcd_command, serve_command, start_cluster
from operations import USER, Operator
from schedules import FORGOTTEN_MACHINE, SECONDS, Step, schedule_of
from verdict import COMPACTED_HISTORIES


class Trial:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options, self.schedule = options, schedule_of(options.seed)
        self.begun = time.monotonic()
        create_network()
        *self.hosts, self.forgotten = [Host(number, options.directory, has_real_disk=False) for number in (1, 2, 3, 4)]
        if self.schedule.has(FORGOTTEN_MACHINE):
            self.run_earlier_cluster()
        self.operator = Operator(self.hosts, self.start(self.hosts), self.note)
        if self.schedule.has_users() and not self.operator.add_users():
            raise SystemExit("cannot add the users")
        if self.schedule.has("passwd") and not self.schedule.has("auth-enable") and not self.operator.enable_auth():
            raise SystemExit("cannot enable authentication")
        self.bystanders = self.start_bystanders()
        self.note("the setup is complete, and the time starts again")
        self.begun = time.monotonic()

    def command_of(self, host: Host, hosts: list[Host]) -> list[str]:
        if not self.options.metcd:
            # Cheap password hashes save processor time.
            return etcd_command(["etcd", "--bcrypt-cost=4"], host, hosts)
        store = ["env", f"METCD__STORE__BACKEND={self.options.store}", f"METCD__WAL__ENGINE={self.options.wal}"]
        if self.schedule.has_etcd_flags:
            return [*store, *etcd_command([self.options.metcd, "etcd"], host, hosts)]
        # Without bcrypt hashes, `etcdctl snapshot save` is rejected. Its retries would delay the later operations.
        return [*store, "METCD__AUTH__STORE_BCRYPT=true", *serve_command(self.options.metcd, host, hosts)]

    def start(self, hosts: list[Host]) -> list[str]:
        for host in hosts:
            host.command = self.command_of(host, hosts)
        return start_cluster(hosts, hosts)

    def run_earlier_cluster(self) -> None:
        """Leaves its data only on the forgotten machine."""
        reused = self.hosts[:2]
        self.start([*reused, self.forgotten])
        each([*reused, self.forgotten], Host.kill)
        for host in reused:
            shutil.rmtree(host.directory / host.name)

    def start_bystanders(self) -> subprocess.Popen[str]:
        command = [self.options.bystanders, "-endpoints", ",".join(host.client_url for host in self.hosts)]
        command += ["-load", json.dumps(asdict(self.schedule.load)), *(["-user", USER] if self.schedule.has_users() else [])]
        with open(self.options.directory / "trial.log", "a") as log:
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True)
        if not process.stdout or process.stdout.readline() != "ready\n":
            raise SystemExit("the bystanders did not start: see trial.log")
        return process

    def note(self, event: str) -> None:
        with open(self.options.directory / "trial.log", "a") as log:
            print(f"{time.strftime('%T', time.gmtime())} {time.monotonic() - self.begun:5.1f} s  {event}", file=log)

    def sleep_until(self, at: float) -> None:
        time.sleep(max(0, self.begun + at - time.monotonic()))

    def impair(self, step: Step) -> None:
        self.sleep_until(step.at)
        victim = self.operator.target(step.target) if step.target else self.hosts[0]
        self.note(f"{step}: {victim.name}" if step.target else str(step))
        self.operator.impaired = victim if step.target else None
        if step.name == FORGOTTEN_MACHINE:
            self.forgotten.start()
            self.forgotten.cures.append(self.forgotten.kill)
        else:
            (OF_ONE_MEMBER | OF_ALL_MEMBERS)[step.name]([victim, *(host for host in self.hosts if host is not victim)])
        self.sleep_until(step.until or SECONDS)
        each([*self.hosts, self.forgotten], Host.cure)
        self.operator.impaired = None
        self.note(f"{step.name} has ended")

    def relist(self, host: Host) -> bool:
        print("relist", host.number, file=self.bystanders.stdin, flush=True)
        return True

    def operate(self, step: Step) -> bool:
        self.sleep_until(step.at)
        self.note(str(step))
        operator = self.operator
        if step.target:
            targeted = {
                "relist": self.relist,
                "snapshot": operator.save_snapshot,
                "crash": operator.crash,
                "restart-without-peers": operator.restart_without_peers,
            }
            is_done = targeted[step.name](operator.target(step.target))
        else:
            general = {
                "transfer": operator.transfer,
                "rolling-restart": operator.restart_all,
                "staggered-restart": operator.restart_staggered,
                "auth-enable": operator.enable_auth,
                "passwd": operator.set_password,
                "compaction": operator.compact,
            }
            is_done = general[step.name]()
        self.note(f"{step.name} has {'succeeded' if is_done else 'failed'}")
        return is_done

    def measure_delays(self, delays: list[float]) -> None:
        """Records how long a waking thread waits for a processor."""
        while True:
            due = time.monotonic() + 0.1
            time.sleep(0.1)
            delays.append(time.monotonic() - due)

    def run(self) -> dict[str, Any]:
        delays: list[float] = []
        spawn(self.measure_delays, delays)
        for host in self.hosts:
            host.disk.usual_seconds = self.schedule.sync_ms / 1000
        # An operation that takes long delays the next one, but no impairment.
        with ThreadPoolExecutor(1) as operator:
            outcomes = operator.map(self.operate, self.schedule.operations)
            for step in self.schedule.impairments:
                self.impair(step)
            failed = [step.name for step, is_done in zip(self.schedule.operations, outcomes, strict=True) if not is_done]
        self.sleep_until(SECONDS)
        for host in self.hosts:
            host.disk.usual_seconds = 0
        self.note("final checks")
        report = json.loads(self.bystanders.communicate("finish\n")[0])
        # Each has its own kind, so that the failure of another operation on a control excuses nothing.
        names = [step.name for step in self.schedule.operations]
        for name in names:
            report["holdings"][f"{name} operations"] = {"total": names.count(name), "failed": failed.count(name), "error": "see trial.log"}
        if "compaction" in names:
            # A compaction that has timed out can still have been applied.
            is_kept = "compaction" in failed and self.operator.has_first_revision()
            report["holdings"][COMPACTED_HISTORIES] = {"total": 1, "failed": int(is_kept), "error": "see trial.log"}
        self.note("finished")
        each(self.hosts, Host.kill)
        return {**report, "cpu_seconds": sum(os.times()[:4]), "delay_ms": 1000 * statistics.mean(delays)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seed", type=int)
    parser.add_argument("directory", type=Path)
    parser.add_argument("bystanders")
    parser.add_argument("--metcd", help="default: etcd")
    parser.add_argument("--store")
    parser.add_argument("--wal")
    print(json.dumps(Trial(parser.parse_args()).run()))


if __name__ == "__main__":
    main()
