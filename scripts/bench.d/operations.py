"""The routine operations of a trial, with etcdctl and signals. Each returns whether it has succeeded."""

import json
import subprocess
import time
from collections.abc import Callable

from hosts import Host
from impairments import each, partition
from launcher import WaitFailed, wait_until

PASSWORD = "password-of-the-trial"
USER = f"app:{PASSWORD}"
# The time in which an operation must succeed, or each member of a rolling restart must serve again.
PATIENCE_SECONDS = 20
# The kill timeout of a restart. Open streams and slow lists would make each stop take 7 s or more, with both servers.
STOP_SECONDS = 4
# The time for which a restarted member has no peers. It exceeds the request timeouts of both servers.
ALONE_SECONDS = 12
# A compaction keeps the history of about three seconds, so that only an idle or interrupted watch needs more.
KEPT_REVISIONS = 30


def persist(attempt: Callable[[], object]) -> bool:
    try:
        wait_until("the operation", attempt, PATIENCE_SECONDS, interval=0.5)
    except WaitFailed:
        return False
    return True


def stop(host: Host) -> None:
    host.process.terminate()
    try:
        host.process.wait(STOP_SECONDS)
    except subprocess.TimeoutExpired:
        host.kill()


class Operator:
    def __init__(self, hosts: list[Host], member_ids: list[str], note: Callable[[str], None]) -> None:
        self.hosts, self.note = hosts, note
        self.ids = {host: int(member_id) for host, member_id in zip(hosts, member_ids, strict=True)}
        self.leader = hosts[0]
        self.restarting: Host | None = None
        # The victim of the current impairment. A partition also changes the firewalls of its peers.
        self.impaired: Host | None = None
        self.login: list[str] = []
        self.failed_at = dict.fromkeys(hosts, 0.0)

    def etcdctl(self, host: Host, *arguments: str, text: str = "", seconds: int = 5) -> str | None:
        """Returns the output, or None after a failure."""
        options = [f"--endpoints={host.client_url}", f"--dial-timeout={seconds}s", f"--command-timeout={seconds}s", *self.login]
        command = ["timeout", str(2 * seconds), "etcdctl", *options, *arguments]
        done = subprocess.run(command, input=text, text=True, cwd=host.directory, capture_output=True, check=False)
        # An attempt that has timed out can have added the user or role. etcdctl has no exit code for this error.
        if done.returncode and "already exists" not in done.stderr:
            self.note(f"etcdctl {arguments[0]} on {host.name}: {done.stderr.rpartition('Error: ')[2].strip() or 'timeout'}")
            self.failed_at[host] = time.monotonic()
            return None
        return done.stdout

    def healthy_first(self) -> list[Host]:
        return sorted(self.hosts, key=lambda host: (host.process.poll() is not None, host is self.impaired, self.failed_at[host]))

    def change(self, *arguments: str, text: str = "") -> bool:
        return persist(lambda: self.etcdctl(self.healthy_first()[0], *arguments, text=text) is not None)

    def find_leader(self) -> Host:
        """Returns the last known leader if there is none."""
        output = self.etcdctl(self.healthy_first()[0], "endpoint", "status", "--write-out=json", seconds=2)
        leader_id = json.loads(output)[0]["Status"].get("leader") if output else None
        self.leader = next((host for host in self.hosts if self.ids[host] == leader_id), self.leader)
        return self.leader

    def target(self, role: str) -> Host:
        leader = self.find_leader()
        followers = self.hosts[leader.number :] + self.hosts[: leader.number - 1]
        # A member that restarts has no clients. Its selection would spare a server by the luck of its elections.
        return leader if role == "leader" else next(host for host in followers if host is not self.restarting)

    def add_users(self) -> bool:
        return (
            self.change("user", "add", f"root:{PASSWORD}")
            and self.change("user", "grant-role", "root", "root")
            and self.change("user", "add", USER)
            and self.change("role", "add", "app")
            and self.change("role", "grant-permission", "app", "--prefix", "readwrite", "")
            and self.change("user", "grant-role", "app", "app")
        )

    def enable_auth(self) -> bool:
        self.login = [f"--user=root:{PASSWORD}"]
        return self.change("auth", "enable")

    def set_password(self) -> bool:
        """Sets the same password again, as configuration management does."""
        return self.change("user", "passwd", "app", "--interactive=false", text=PASSWORD)

    def transfer(self) -> bool:
        old = self.find_leader()
        successor = next(host for host in self.healthy_first() if host is not old)
        return persist(lambda: self.find_leader() is not old or self.etcdctl(old, "move-leader", f"{self.ids[successor]:x}"))

    def compact(self) -> bool:
        def attempt() -> str | None:
            host = self.healthy_first()[0]
            output = self.etcdctl(host, "get", "start", "--write-out=json")
            return output and self.etcdctl(host, "compaction", str(json.loads(output)["header"]["revision"] - KEPT_REVISIONS))

        return persist(attempt)

    def has_first_revision(self) -> bool:
        return persist(lambda: self.etcdctl(self.healthy_first()[0], "get", "start", "--rev=1", "--write-out=json"))

    def save_snapshot(self, host: Host) -> bool:
        return persist(lambda: self.etcdctl(host, "snapshot", "save", "snapshot.db", seconds=10))

    def start_again(self, host: Host) -> bool:
        host.start()
        return self.serves(host)

    def serves(self, host: Host) -> bool:
        return persist(lambda: self.etcdctl(host, "put", "start", ""))

    def crash(self, host: Host) -> bool:
        host.kill()
        time.sleep(2)
        return self.start_again(host)

    def restart_all(self) -> bool:
        """An impaired member is first, because the restart of another one would cost the quorum."""
        for host in reversed(self.healthy_first()):
            self.restarting = host
            stop(host)
            is_serving = self.start_again(host)
            self.restarting = None
            if not is_serving:
                return False
        return True

    def restart_without_peers(self, host: Host) -> bool:
        """Clients reach the member, and its peers keep their quorum, as after a wrong change of its firewall."""
        stop(host)
        partition([host, *(peer for peer in self.hosts if peer is not host)])
        host.start()
        time.sleep(ALONE_SECONDS)
        each(self.hosts, Host.cure)
        return self.serves(host)

    def restart_staggered(self) -> bool:
        """After a power failure, one machine boots faster than its peers."""
        each(self.hosts, Host.kill)
        self.hosts[0].start()
        time.sleep(ALONE_SECONDS)
        each(self.hosts[1:], Host.start)
        return all(self.serves(host) for host in self.hosts)
