"""The scenarios of the contract in docs/clients.md.

Each client runs a follower of a key, a leader and a waiting candidate, over each route. All of them go through the scenarios together.
"""

import itertools
import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from deployment import (
    BINARY,
    HERE,
    PATIENCE,
    ROOT,
    TOOLS,
    Deployment,
    Members,
    Program,
    block_of,
    fetch,
    require_programs,
    until,
)
from relay import Relay

# Long enough for a busy machine. The scenarios wait for a renewal instead of an expiry.
TTL = 60
# The timeout of the proxies, instead of 75 s.
IDLE = 20

Command = list[str | Path]


@dataclass(frozen=True)
class Client:
    follow: Command
    # Takes the election and the name of the candidate.
    lead: Callable[[str, str], Command] | None = None
    # The output of the follower at another cluster, unless it loads the new value.
    at_other_cluster: str | None = None
    has_one_address: bool = False


def _driver(*program: str | Path) -> Client:
    return Client([*program, "follow"], lambda election, name: [*program, "lead", election, name, str(TTL)])


def _recipe(file: str) -> str:
    return block_of("recipes.md", f"<!-- file: {file} -->\n```sh")


def _clients() -> dict[str, Client]:
    leader = _recipe("leader.sh").replace("ttl=10s", f"ttl={TTL}s").replace("sleep 1", "sleep 3")
    return {
        "python": _driver(TOOLS / "bin/python", HERE / "driver.py"),
        "rust": _driver(BINARY.parent / "examples/contract"),
        "command": Client(
            [BINARY, "--timeout=10s", "watch", "config/web", "--from-revision=1"],
            lambda election, name: [BINARY, "--timeout=10s", "elect", f"--ttl={TTL}s", election, name],
            at_other_cluster="another cluster",
        ),
        "javascript": Client(["node", HERE / "driver.mjs"]),
        "curl": Client(
            ["sh", HERE / "driver.sh"],
            lambda election, name: ["sh", "-c", leader.replace("scheduler/leader", election), "sh", name],
            has_one_address=True,
        ),
    }


class Stage(Deployment):
    """Three members with authentication. Each has a gate before its client port. The faults hit the first member."""

    def set_up(self) -> None:
        self.members = Members(3, self.directory / "members")
        self.peer_gate = self.relay(self.members.peer_ports[0])
        self.members.listen_ports[0] = self.members.peer_ports[0]
        self.members.peer_ports[0] = self.peer_gate.port
        self.enter_context(self.members).wait_until_ready()
        self.gates = [self.relay(port) for port in self.members.client_ports]
        self.spare_gate = self.relay(self.members.client_ports[-1])
        self.all_gates = [*self.gates, self.spare_gate]
        self.members.call("PUT", "/v1/auth/users/root", {"roles": ["root"]})
        root = self.members.call("POST", "/v1/auth/tokens", {"user": "root"})
        self.members.call("PUT", "/v1/auth", {"enabled": True})
        self.members.token = root["token"]
        self.issue_token()

        self.values = (f"value-{number}." for number in itertools.count())
        self.members.call("PUT", "/config/web", "first")
        self.followers: dict[Program, Client] = {}
        # By election and name.
        self.candidates: dict[str, dict[str, Program]] = {}
        self.starters: dict[str, Callable[[str], Program]] = {}
        ports = [gate.port for gate in self.gates]
        routes = {kind: self.start_proxy(kind, ports, IDLE) for kind in ("nginx", "haproxy")}
        routes["direct"] = ",".join(gate.url for gate in self.gates)
        for name, client in _clients().items():
            for route in [*routes, "tcp"]:
                self._start_client(f"{name}-{route}", client, partial(self._endpoints_of, client, route, routes))
        self.places = self.queues()
        self.expect_current()

    def _endpoints_of(self, client: Client, route: str, shared: dict[str, str]) -> str:
        # In a shared rotation without health checks, a program that retries at fixed intervals can always get the same member.
        ports = [gate.port for gate in self.gates]
        if route == "tcp":
            return self.relay(*ports).url
        if route == "nginx" and client.has_one_address:
            return self.start_proxy(route, ports, IDLE, f"-{len(self.proxies)}")
        # Without a balancer, such a client can only use a member that stays healthy.
        if route == "direct" and client.has_one_address:
            return self.spare_gate.url
        return shared[route]

    def _start_client(self, name: str, client: Client, next_endpoints: Callable[[], str]) -> None:
        def start(role: str, command: Command) -> Program:
            endpoints = next_endpoints()
            files = {"METCD_TOKEN_FILE": str(self.directory / "token"), "CURL_HOME": str(self.directory)}
            return self.start(f"{name}-{role}", command, METCD_ENDPOINTS=endpoints, M=endpoints, **files)

        follower = start("follower", client.follow)
        self.followers[follower] = client
        if lead := client.lead:
            self.starters[name] = lambda value: start(value, lead(name, value))
            self.candidates[name] = {value: self.starters[name](value) for value in "ab"}
            # Starting all programs at once would overload a small machine.
            until(f"both candidates of {name} have queued", partial(self.has_candidates, name, 2))
        follower.expect("first")

    def relay(self, *ports: int) -> Relay:
        return self.enter_context(closing(Relay(*ports)))

    def issue_token(self) -> None:
        self.token = self.members.call("POST", "/v1/auth/tokens", {"user": "root"})
        for name, text in (("token", self.token["token"]), (".curlrc", f"oauth2-bearer {self.token['token']}")):
            (self.directory / "new").write_text(text + "\n")
            (self.directory / "new").rename(self.directory / name)

    def queues(self) -> dict[str, list[dict[str, Any]]]:
        return {lock["name"]: [lock["holder"], *lock["waiters"]] for lock in self.members.call("GET", "/v1/locks")["locks"]}

    def has_candidates(self, name: str, count: int) -> bool:
        return len(self.queues().get(name, [])) == count

    def disconnect(self) -> None:
        for gate in self.all_gates:
            gate.disconnect()

    def gather_at_first_member(self) -> None:
        """Moves the clients to the first member, and the leadership away from it."""
        self.members.wait_until_ready()
        until("the last member leads", lambda: self.members.call("POST", "/leader", {"id": 3}))
        for gate in self.gates[1:]:
            gate.is_closed = True
            gate.disconnect()
        self.expect_current()
        for gate in self.gates[1:]:
            gate.is_closed = False

    def expect_current(self) -> None:
        self.value = next(self.values)
        self.members.call("PUT", "/config/web", self.value)
        for follower in self.followers:
            follower.expect(self.value)

    @contextmanager
    def expecting_interruption(self) -> Iterator[None]:
        offsets = {follower: len(follower.output()) for follower in self.followers}
        yield
        for follower, offset in offsets.items():
            follower.expect("interrupted", offset)

    def expect_renewals(self, since: float) -> None:
        """Waits until each candidate has renewed its lease."""

        def is_renewed(lease: str) -> bool:
            elapsed = time.monotonic() - since
            return TTL - self.members.call("GET", f"/v1/leases/{lease}")["remaining"] < elapsed - 1

        for name, entries in self.queues().items():
            for entry in entries:
                until(f"{name} renews its lease", partial(is_renewed, entry["lease"]))

    def expect_same_places(self) -> None:
        queues = self.queues()
        for name, programs in self.candidates.items():
            output = "".join(program.output()[-1000:] for program in programs.values())
            assert _tokens(queues.get(name, [])) == _tokens(self.places[name]), f"the queue of {name} has changed:\n{output}"
            assert all(program.poll() is None for program in programs.values()), f"{name} has exited:\n{output}"


def _tokens(entries: list[dict[str, Any]]) -> list[int]:
    return [entry["fencing_token"] for entry in entries]


def silence(stage: Stage) -> None:
    time.sleep(IDLE + 1)
    log = "".join(proxy.output() for name, proxy in stage.proxies.items() if name.startswith("nginx"))
    assert "timed out" not in log, log
    stage.expect_current()
    stage.expect_same_places()


@contextmanager
def _page_of_a_gateway(stage: Stage, status: int) -> Iterator[None]:
    with stage.expecting_interruption():
        for gate in stage.all_gates:
            gate.page_status = status
        stage.disconnect()
        yield
    for gate in stage.all_gates:
        gate.page_status = None
    stage.expect_current()
    stage.expect_same_places()


def error_page(stage: Stage) -> None:
    with _page_of_a_gateway(stage, 404):
        get = stage.start("get", [BINARY, "get", "--timeout=1s", "absent"], METCD_ENDPOINTS=stage.gates[0].url)
        assert get.wait(PATIENCE) == 1, "3 would mean that the key does not exist"


def login_page(stage: Stage) -> None:
    commands: dict[str, Command] = {file: ["sh", "-c", _recipe(file), "sh", "off"] for file in ("flag.sh", "discover.sh")}
    commands["remove"] = [BINARY, "user", "remove", "--timeout=1s", "bob"]
    with _page_of_a_gateway(stage, 200):
        for name, command in commands.items():
            program = stage.start(name, command, METCD_ENDPOINTS=stage.gates[0].url, M=stage.gates[0].url)
            assert program.wait(PATIENCE) == 1, program.output()


def hung_member(stage: Stage) -> None:
    stage.gather_at_first_member()
    stage.members.processes[0].send_signal(signal.SIGSTOP)
    since = time.monotonic()
    stage.expect_current()
    stage.expect_renewals(since)
    stage.members.processes[0].send_signal(signal.SIGCONT)
    # The member processes its old requests before this one.
    stage.members.call("PUT", "/filler", "", member=0)
    stage.expect_same_places()


def isolated_member(stage: Stage) -> None:
    stage.gather_at_first_member()
    stage.peer_gate.is_closed = True
    stage.peer_gate.disconnect()
    since = time.monotonic()
    stage.expect_current()
    stage.expect_renewals(since)
    assert fetch(f"{stage.members.url(0)}/config/web?consistency=serializable", token=stage.members.token) != stage.value
    stage.peer_gate.is_closed = False
    stage.members.wait_until_ready()
    stage.expect_same_places()


def revoked_token(stage: Stage) -> None:
    old = stage.token["id"]
    stage.issue_token()
    stage.members.call("DELETE", f"/v1/auth/tokens/{old}")
    stage.expect_current()
    stage.expect_same_places()


def cancelled_waiter(stage: Stage) -> None:
    for name, start in stage.starters.items():
        waiter = start("c")
        until(f"a third candidate of {name} has queued", partial(stage.has_candidates, name, 3))
        waiter.terminate()
        waiter.wait(PATIENCE)
    stage.expect_same_places()


def cancelled_leader(stage: Stage) -> None:
    for name, (leader, _) in stage.places.items():
        stage.candidates[name][leader["value"]].terminate()
    for name, (leader, waiter) in stage.places.items():
        stage.candidates[name][leader["value"]].wait(PATIENCE)
        stage.candidates[name][waiter["value"]].expect(f"token {waiter['fencing_token']}")


def another_cluster(stage: Stage) -> None:
    for programs in stage.candidates.values():
        for program in programs.values():
            program.stop()
    other = stage.enter_context(Members(1, stage.directory / "other"))
    other.call("PUT", "/config/web", "replaced")
    # A lower revision would reveal the change.
    for _ in range(stage.members.call("GET", "/status")["revision"] + 10):
        other.call("PUT", "/filler", "")
    for gate in stage.all_gates:
        gate.ports = (other.client_ports[0],)
    stage.disconnect()
    for follower, client in stage.followers.items():
        follower.expect(client.at_other_cluster or "replaced")


# The last two end the elections and the cluster.
SCENARIOS = [silence, error_page, login_page, revoked_token, hung_member, isolated_member, cancelled_waiter, cancelled_leader, another_cluster]


def run(directory: Path) -> None:
    require_programs("nginx", "haproxy", "node", "curl", TOOLS / "bin/python")
    documented = re.findall(r"^\| `(\w+)` \|", (ROOT / "tests/README.md").read_text().split("| Scenario |")[1].split("\n\n")[0], re.MULTILINE)
    assert documented == [scenario.__name__ for scenario in SCENARIOS], "tests/README.md lists other scenarios"
    with Stage(directory) as stage:
        stage.set_up()
        for scenario in SCENARIOS:
            started = time.monotonic()
            scenario(stage)
            print(f"ok      contract: {scenario.__name__} ({time.monotonic() - started:.0f} s)", flush=True)
