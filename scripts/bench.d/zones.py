"""Workloads of the matrix on members that are apart. A relay delays the data between peers, and strace delays each flush."""

import contextlib
import queue
import socket
import time

from clusters import Cluster, Etcd, Metcd, free_ports
from hosts import require, spawn
from matrix import MANY, SMALL, Workload

FLUSH_MICROSECONDS = 2000
# By the prefix of the scenario. The relay adds about 0.3 ms.
ROUND_TRIP_SECONDS = {"zones": 0.0012, "regions": 0.1}
WORKLOADS = {
    "zones-put": Workload("Puts", f"put {MANY} {SMALL} --key-space-size 100000 --total 12000"),
    "zones-put-1": Workload("Puts of one client", f"put {SMALL} --total 300"),
    "zones-get": Workload("Gets", f"range key {MANY} --total 20000"),
    "zones-get-1": Workload("Gets of one client", "range key --total 800"),
    "zones-lock": Workload("Lock handover", "stm --clients 9 --conns 3 --keys 100 --stm-locker lock-client --total 100"),
    "zones-renewals": Workload("Lease renewals", f"lease-keepalive {MANY} --total 15000"),
    "regions-put": Workload("Puts", f"put --clients 600 --conns 9 {SMALL} --key-space-size 100000 --total 15000"),
    "regions-put-100kB": Workload("Puts of 100 kB", f"put {MANY} --val-size 100000 --key-space-size 1000 --total 1500"),
}
SCENARIOS = {name: (3, workload.run) for name, workload in WORKLOADS.items()}


def forward(source: socket.socket, target: socket.socket, delay: float) -> None:
    """Keeps reading while data is delayed, so that the delay does not limit the bandwidth."""
    chunks: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()

    def read() -> None:
        with contextlib.suppress(OSError):
            while chunk := source.recv(1 << 16):
                chunks.put((time.monotonic() + delay, chunk))
        chunks.put((0, b""))

    spawn(read)
    with contextlib.suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for due, chunk in iter(chunks.get, (0, b"")):
            time.sleep(max(0, due - time.monotonic()))
            target.sendall(chunk)
        target.shutdown(socket.SHUT_RDWR)


def relay(listener: socket.socket, port: int, delay: float) -> None:
    """Runs until the end of the process."""
    while True:
        peer, _ = listener.accept()
        try:
            member = socket.create_connection(("127.0.0.1", port))
        except OSError:
            peer.close()
            continue
        spawn(forward, peer, member, delay)
        spawn(forward, member, peer, delay)


class Apart(Cluster):
    def run(self, index: int, command: list[str]) -> None:
        require(["strace"])
        public = self.peer_ports[index]
        own = next(port for port in free_ports(7) if port not in self.peer_ports + self.client_ports)
        spawn(relay, socket.create_server(("127.0.0.1", public)), own, self.options.round_trip / 2)
        at = 1 + next(at for at, flag in enumerate(command) if flag.startswith("--listen-peer"))
        command[at] = command[at].replace(f":{public}", f":{own}")
        # strace stops a thread at each call until the thread has made a traced one. Rust and Go start each thread with sigaltstack.
        # With -D, the started process is the member.
        strace = "strace -D -f -qq --seccomp-bpf -o /dev/null -e trace=fsync,fdatasync,sigaltstack -e signal=none"
        super().run(index, [*strace.split(), f"--inject=fsync,fdatasync:delay_exit={FLUSH_MICROSECONDS}", *command])


class MetcdApart(Apart, Metcd):
    def settings(self, index: int) -> list[str]:
        return [f"--advertise-peer-url=http://127.0.0.1:{self.peer_ports[index]}"]


class EtcdApart(Apart, Etcd):
    pass


CLASSES = {Metcd: MetcdApart, Etcd: EtcdApart}
