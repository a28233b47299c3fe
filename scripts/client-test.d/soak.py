"""An application under gunicorn behind the manual's HAProxy, through crashes, hangs, rolling restarts and a restore."""

import itertools
import json
import os
import shutil
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from deployment import (
    BINARY,
    TOOLS,
    Deployment,
    Members,
    fetch,
    free_ports,
    require_programs,
    until,
)

FAILURES = 20
WORKERS = 3
# Longer than the TTL of the leadership.
HANG = 12


class Soak(Deployment):
    def set_up(self) -> None:
        self.members = self.enter_context(Members(3, self.directory / "members"))
        self.members.call("PUT", "/config/web", "first")
        self.journal = self.directory / "journal"
        self.delays: list[float] = []
        proxy = self.start_proxy("haproxy", self.members.client_ports)
        address = f"127.0.0.1:{free_ports(1)[0]}"
        self.url = f"http://{address}"
        command = [str(TOOLS / "bin/gunicorn"), "--preload", f"--workers={WORKERS}", f"--bind={address}", "soak_app:app"]
        self.gunicorn = self.start("gunicorn", command, METCD_ENDPOINTS=proxy, JOURNAL=str(self.journal))
        self.check(0)

    def records(self) -> list[list[float]]:
        """Returns the time, the fencing token and the process of each step of a leader."""
        return sorted([float(field) for field in line.split()] for line in self.journal.read_text().split("\n")[:-1])

    def check(self, member: int) -> None:
        """Writes a value through a member. Waits until each worker serves it, and until one of them leads."""
        value = f"value-{len(self.delays)}"
        until("a write succeeds", lambda: self.members.call("PUT", "/config/web", value, member % 3) is None)
        written = time.monotonic()
        current: set[int] = set()

        def all_are_current() -> bool:
            with ThreadPoolExecutor(6) as threads:
                responses = map(json.loads, threads.map(fetch, [self.url] * 6))
                current.update(response["worker"] for response in responses if response["value"] == value)
            return len(current) >= WORKERS

        until(f"all workers have {value}", all_are_current)
        self.delays.append(time.monotonic() - written)
        until("a worker leads", lambda: any(at > written for at, _, _ in self.records()))

    def crash(self, member: int) -> None:
        self.members.kill(member)
        self.check(member + 1)
        self.members.start(member)

    def hang(self, member: int) -> None:
        self.members.processes[member].send_signal(signal.SIGSTOP)
        ends_at = time.monotonic() + HANG
        self.check(member + 1)
        time.sleep(max(ends_at - time.monotonic(), 0))
        self.members.processes[member].send_signal(signal.SIGCONT)

    def rolling_restart(self, _member: int) -> None:
        for member in range(3):
            self.members.kill(member, signal.SIGTERM)
            self.members.start(member)
            self.members.wait_until_ready()

    def pause_leading_worker(self) -> None:
        worker = int(self.records()[-1][2])
        os.kill(worker, signal.SIGSTOP)
        until("another worker leads", lambda: self.records()[-1][2] != worker)
        os.kill(worker, signal.SIGCONT)

    def restore(self, snapshot: Path) -> None:
        for member in range(3):
            self.members.kill(member)
        for member in range(3):
            shutil.rmtree(Path(self.members.directory, f"data{member}"))
            subprocess.run([BINARY, "snapshot", "restore", snapshot, *self.members.commands[member][2:]], check=True, capture_output=True)
            self.members.start(member)


def run(directory: Path) -> None:
    require_programs("haproxy", TOOLS / "bin/gunicorn")
    with Soak(directory) as soak:
        soak.set_up()
        snapshot = directory / "backup.snap"
        subprocess.run([BINARY, "snapshot", "save", snapshot, f"--endpoints={soak.members.url(0)}"], check=True, capture_output=True)
        # The snapshot now names another leader than the application.
        soak.pause_leading_worker()
        for number in range(FAILURES):
            failure = (soak.crash, soak.hang, soak.rolling_restart)[number % 3]
            # The leader and a follower in turn.
            failure((soak.members.call("GET", "/leader")["id"] - 1 + number % 2) % 3)
            soak.members.wait_until_ready()
            soak.check(0)
            print(f"ok      soak: {failure.__name__}, fencing token {soak.records()[-1][1]:.0f}", flush=True)
        soak.restore(snapshot)
        soak.check(0)
        soak.pause_leading_worker()
        soak.check(0)

        terms = [term for term, _ in itertools.groupby(record[1:] for record in soak.records())]
        assert all(earlier[0] < later[0] for earlier, later in itertools.pairwise(terms)), f"two leaders overlap: {terms}"
        assert "Traceback" not in soak.gunicorn.output(), soak.gunicorn.output()
        print(f"{len(terms)} leaders in sequence. The slowest of {len(soak.delays)} values reached all workers in {max(soak.delays):.1f} s")
