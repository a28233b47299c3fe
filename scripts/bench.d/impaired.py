"""Impairs three real members for 25 s per fault, while each member gets five puts per second and renews ten leases of 10 s. Requires root.

`scripts/chaos --impair` checks the promises for the clients. `scripts/bench --scenario impaired` compares with etcd.
"""

import argparse
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from pathlib import Path

import impairments
from hosts import Host, create_network, encoded, isolated, run, spawn
from impairments import LINK_MEGABITS, each
from launcher import wait_until
from members import etcd_command, serve_command, start_cluster

SECONDS = 25
LEASES = 10
BULK_BYTES = 250_000
STORE_MIB = 64


def crash_on_slow_disks(hosts: list[Host]) -> None:
    impairments.slow_disks(hosts[1:])
    hosts[0].process.kill()


def list_without_reading(host: Host) -> None:
    body = json.dumps({"key": encoded(b"list/"), "range_end": encoded(b"list0")})
    requests = [
        f"POST /v3/kv/range HTTP/1.1\r\nHost: {host.address}\r\nContent-Length: {len(body)}\r\n\r\n{body}",
        f"GET /v1/kv?prefix=list/&limit=10000&timeout=30s HTTP/1.1\r\nHost: {host.address}\r\n\r\n",
        f"GET /v1/kv?prefix=list/&timeout=30s HTTP/1.1\r\nHost: {host.address}\r\nAccept: application/x-ndjson\r\n\r\n",
    ]
    for number in range(1000):
        connection = socket.create_connection((host.address, 2379))
        connection.sendall(requests[number % len(requests)].encode())
        host.cures.append(connection.close)


@dataclass(frozen=True)
class Fault:
    # Gets the leader first.
    inject: Callable[[list[Host]], None]
    # After this many seconds, each put must succeed.
    serves_after: float = 0
    replaced_within: float | None = None
    max_changes: int = 1
    # The resource of the leader that a status must name within 10 s.
    resource: str | None = None
    has_store_on_disk: bool = False
    # Whether the promises also hold for the clients of the initial leader.
    leader_serves: bool = False


FAULTS = {
    "hung-disk": Fault(impairments.hung_disk, resource="disk", has_store_on_disk=True),
    "hung-disk-memory-store": Fault(impairments.hung_disk, resource="disk", leader_serves=True),
    "slow-disk": Fault(impairments.slow_disk, max_changes=0, resource="disk", leader_serves=True),
    "throttled": Fault(impairments.throttled, replaced_within=20, resource="cpu"),
    "large-packets": Fault(impairments.large_packets, serves_after=1, replaced_within=5, resource="network"),
    "large-packets-in": Fault(impairments.large_packets_in, serves_after=5, replaced_within=10),
    "packet-loss": Fault(impairments.packet_loss, serves_after=15, replaced_within=20, max_changes=2),
    "dropped-connections": Fault(impairments.dropped_connections, leader_serves=True),
    "slow-disks": Fault(impairments.slow_disks, max_changes=0, leader_serves=True),
    "slow-disks-crash": Fault(crash_on_slow_disks, serves_after=10, replaced_within=10),
    "full-links": Fault(impairments.narrow_links, max_changes=0, leader_serves=True),
    "stuck-lists": Fault(lambda hosts: list_without_reading(hosts[0]), max_changes=0, leader_serves=True),
}


@dataclass
class Clients:
    """The experience of the clients of one member."""

    puts: int = 0
    failed_at: list[float] = field(default_factory=list)
    # Puts that succeeded after more than 1 s.
    slow_puts: int = 0
    lost_leases: int = 0


@dataclass
class Result:
    """Times are seconds after the start of the fault."""

    # By member. The initial leader is the first.
    clients: list[Clients]
    lost_writes: int = 0
    changes_at: list[float] = field(default_factory=list)
    named_at: float | None = None
    bulk_puts: int = 0
    leader_sent_bytes: int = 0
    leader_peak_mib: int = 0


def command_of(host: Host, hosts: list[Host], fault: Fault, options: argparse.Namespace) -> list[str]:
    if options.etcd:
        return etcd_command(["etcd"], host, hosts)
    program = options.old if options.old and host.number == 2 else options.bin
    command = serve_command(program, host, hosts)
    if options.witness and host.number == 3:
        command.append("--set=node.witness=true")
    elif fault.has_store_on_disk:
        command.append("--store=rocksdb" if b"rocksdb" in subprocess.check_output([program, "version"]) else "--store=sled")
    if fault is FAULTS["stuck-lists"]:
        command.append(f"--set=limits.max_store_bytes={STORE_MIB}MiB")
    return [*command, *(["--set=tls.peer.secret_file=secret"] if options.secure else [])]


class Trial:
    """One fault on a new cluster whose first member leads."""

    def __init__(self, name: str, options: argparse.Namespace, directory: Path) -> None:
        self.name, self.fault = name, FAULTS[name]
        self.acknowledged: set[str] = set()
        create_network()
        (directory / "secret").write_bytes(subprocess.check_output([options.bin, "cert", "secret"]))
        self.hosts = [Host(number, directory) for number in (1, 2, 3)]
        self.serving = self.hosts[:2] if options.witness else self.hosts
        self.result = Result([Clients() for _ in self.serving])
        for host in self.hosts:
            host.command = command_of(host, self.hosts, self.fault, options)
        self.leader = start_cluster(self.hosts, self.serving)[0]
        for first in range(0, 20_000 if name == "stuck-lists" else 0, 100):
            puts = [{"request_put": {"key": encoded(b"list/%d" % key), "value": encoded(bytes(1000))}} for key in range(first, first + 100)]
            assert self.hosts[0].request("/v3/kv/txn", {"success": puts})
        self.begun = time.monotonic() + 2

    def now(self) -> float:
        return round(time.monotonic() - self.begun, 2)

    def put(self, host: Host) -> None:
        at = self.now()
        key = f"put/{host.number}/{at}"
        is_done = host.put(key, os.urandom(2000))
        if is_done:
            self.acknowledged.add(encoded(key.encode()))
        if at >= 0:
            clients = self.result.clients[host.number - 1]
            clients.puts += 1
            clients.slow_puts += is_done and self.now() > at + 1
            clients.failed_at += [] if is_done else [at]

    def write(self, host: Host) -> None:
        # The last put times out before the cure.
        while self.now() < SECONDS - 5:
            spawn(self.put, host)
            time.sleep(0.2)

    def write_bulk(self) -> None:
        value = os.urandom(BULK_BYTES)
        while self.now() < SECONDS:
            if self.serving[-1].put("bulk", value) and self.now() < SECONDS:
                self.result.bulk_puts += 1

    def hold_lease(self, host: Host, lease: str, delay: float) -> None:
        """Like etcd's client, gives up a lease that it could not renew within its TTL."""
        renewed_at = self.now()
        while self.now() + delay < SECONDS:
            time.sleep(delay)
            renewal = host.request("/v3/lease/keepalive", {"ID": lease}).get("result")
            if (renewal and "TTL" not in renewal) or self.now() > renewed_at + 10:
                self.result.clients[host.number - 1].lost_leases += 1
                return
            renewed_at, delay = (self.now(), 10 / 3) if renewal else (renewed_at, 0.5)

    def follow_leader(self) -> None:
        while self.now() < SECONDS:
            leader = self.hosts[1].status().get("leader", self.leader)
            if leader != self.leader:
                self.leader = leader
                self.result.changes_at.append(self.now())
            time.sleep(0.1)

    def await_diagnosis(self, host: Host) -> None:
        while self.now() < SECONDS and self.fault.resource and self.result.named_at is None:
            named = host.request("/status", timeout=1).get("impairments", [])
            if any((found["member"], found["resource"]) == (1, self.fault.resource) for found in named):
                self.result.named_at = self.now()
            time.sleep(0.2)

    def run(self) -> Result:
        threads = [spawn(self.follow_leader), *(spawn(work, host) for host in self.serving for work in (self.write, self.await_diagnosis))]
        for host in self.serving:
            for number in range(LEASES):
                threads.append(spawn(self.hold_lease, host, host.request("/v3/lease/grant", {"TTL": 10})["ID"], number / 3))
        time.sleep(max(0, -self.now()))
        self.fault.inject(self.hosts)
        threads += [spawn(self.write_bulk) for _ in range(16 if self.name == "full-links" else 0)]
        time.sleep(SECONDS - self.now())
        self.result.leader_sent_bytes = self.hosts[0].sent_bytes()
        each(self.hosts, Host.cure)
        for thread in threads:
            thread.join()
        query = {"key": encoded(b"put/"), "range_end": encoded(b"put0"), "keys_only": True}
        running = [host for host in self.serving if host.process.poll() is None]
        wait_until("the recovery", lambda: all(host.request("/v3/kv/range", query) for host in running))
        for host in running:
            self.result.lost_writes += len(self.acknowledged - {kv["key"] for kv in host.request("/v3/kv/range", query)["kvs"]})
        self.result.leader_peak_mib = self.hosts[0].peak_mib() if self.hosts[0] in running else 0
        return self.result


def broken_promises(name: str, result: Result) -> list[str]:
    fault = FAULTS[name]
    served = result.clients if fault.leader_serves else result.clients[1:]
    checks = {
        "acknowledged writes are lost": result.lost_writes > 0,
        "leases are lost": any(clients.lost_leases for clients in served),
        "puts fail": any(at >= fault.serves_after for clients in served for at in clients.failed_at),
        "the leader is replaced late": fault.replaced_within and min(result.changes_at, default=SECONDS) > fault.replaced_within,
        "the leader changes without need": len(result.changes_at) > fault.max_changes,
        "the culprit is not named": fault.resource and (result.named_at or SECONDS) > 10,
        "the memory rule is broken": name == "stuck-lists" and result.leader_peak_mib > 2 * STORE_MIB + 512,
        "the link is not used": name == "full-links" and result.bulk_puts * BULK_BYTES * 2 < 0.8 * SECONDS * LINK_MEGABITS * 1e6 / 8,
    }
    return [problem for problem, is_broken in checks.items() if is_broken]


def summary(result: Result) -> str:
    def total(counts: list[int]) -> str:
        return f"{sum(counts)} ({counts[0]} on the initial leader)" if counts[0] else str(sum(counts))

    members = result.clients
    text = f"{total([len(clients.failed_at) for clients in members])} failed and {total([clients.slow_puts for clients in members])} slow"
    text += f" of {sum(clients.puts for clients in members)} puts, {total([clients.lost_leases for clients in members])} lost leases"
    text += f", leader changes at {result.changes_at} s, {result.leader_peak_mib} MiB"
    if result.bulk_puts:
        text += f", {result.bulk_puts} large puts, {result.leader_sent_bytes / (2 * result.bulk_puts * BULK_BYTES):.2f} bytes sent per byte"
    return text


def run_trial(name: str, arguments: list[str], directory: str) -> Result:
    fields = isolated(__file__, [*arguments, "--trial", name, directory])
    if not fields:
        raise SystemExit(f"the trial {name} did not complete. It requires root, and its logs are in {directory}")
    return Result([Clients(**clients) for clients in fields.pop("clients")], **fields)


def compare(program: str, rounds: int, base: str) -> dict[str, list[dict[str, object]]]:
    """The scenario of scripts/bench. etcd has no limit for the memory of lists, so that fault would exhaust the machine."""
    figures: dict[str, list[dict[str, object]]] = {}
    for name in [name for name in FAULTS if name != "stuck-lists"]:
        for server in (["metcd", "etcd"] if shutil.which("etcd") else ["metcd"]) * rounds:
            with tempfile.TemporaryDirectory(dir=base) as directory:
                result = run_trial(name, ["--bin", program, *(["--etcd"] if server == "etcd" else [])], directory)
            print(f"{name:22} {server:6} {summary(result)}", flush=True)
            figures.setdefault(f"{name} {server}", []).append(asdict(result))
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/chaos --impair", description=__doc__)
    parser.add_argument("--bin", required=True, type=os.path.realpath, help="an optimized build of metcd")
    parser.add_argument("--fault", action="append", choices=FAULTS, help="default: all")
    parser.add_argument("--secure", action="store_true", help="enable peer TLS")
    parser.add_argument("--witness", action="store_true", help="member 3 is a witness")
    parser.add_argument("--old", type=os.path.realpath, help="the program of member 2, for example the previous release")
    parser.add_argument("--etcd", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--trial", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.trial:
        run(f"prlimit --pid {os.getpid()} --nofile=4096:")
        print(json.dumps(asdict(Trial(options.trial[0], options, Path(options.trial[1])).run())))
        return 0
    status = 0
    for name in options.fault or FAULTS:
        if name == "large-packets-in" and (options.witness or options.old):
            print(f"!!! NOT TESTED: {name}. The leader resigns only if both followers report that they cannot forward writes", flush=True)
            continue
        directory = tempfile.mkdtemp(prefix="metcd-impaired-")
        result = run_trial(name, sys.argv[1:], directory)
        problems = broken_promises(name, result)
        print(f"{'FAILED' if problems else 'ok':6} {name:22} {summary(result)}", flush=True)
        if problems:
            print(f"       {', '.join(problems)}. The logs are in {directory}", flush=True)
            status = 1
        else:
            shutil.rmtree(directory)
    return status


if __name__ == "__main__":
    sys.exit(main())
