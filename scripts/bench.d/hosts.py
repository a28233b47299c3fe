"""Members in separate network namespaces, and the means to impair them. The process must have its own network and mount namespaces."""

import base64
import http.client
import json
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from disks import Disk

PROGRAMS = ["ip", "ss", "tc", "nft", "unshare"]
# The time limit of a run, because a hung server can block its clients forever.
RUN_SECONDS = 600


def run(command: str, text: str | None = None) -> str:
    return subprocess.run(command.split(), input=text, text=True, stdout=subprocess.PIPE, check=True).stdout


def encoded(data: bytes) -> str:
    return base64.b64encode(data).decode()


def spawn(work: Callable[..., object], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=work, args=arguments, daemon=True)
    thread.start()
    return thread


def require(programs: list[str]) -> None:
    if missing := [program for program in programs if not shutil.which(program)]:
        raise SystemExit(f"not installed: {', '.join(missing)}")


def isolated(script: str, arguments: list[str]) -> Any:
    """Runs a script in new namespaces, whose end stops all its processes. Returns its output as JSON, or None after a failure."""
    require(PROGRAMS)
    namespaces = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    try:
        done = subprocess.run([*namespaces, sys.executable, "-B", script, *arguments], stdout=subprocess.PIPE, check=False, timeout=RUN_SECONDS)
    except subprocess.TimeoutExpired:
        print(f"{script} was stopped after {RUN_SECONDS} s", file=sys.stderr)
        return None
    return None if done.returncode else json.loads(done.stdout)


def create_network() -> None:
    run("mount -t tmpfs none /run")
    run("ip -batch -", "link add switch address 02:00:00:00:00:fe type bridge\naddr add 10.0.0.254/24 dev switch\nlink set switch up\n")


class Host:
    def __init__(self, number: int, directory: Path, has_real_disk: bool = True) -> None:
        self.number, self.name, self.address = number, f"m{number}", f"10.0.0.{number}"
        self.client_url, self.peer_url = f"http://{self.address}:2379", f"http://{self.address}:2380"
        self.directory = directory
        self.disk = Disk(has_real_disk)
        self.command: list[str] = []
        self.inside = f"ip netns exec {self.name}"
        self.cures: list[Callable[[], object]] = []
        run(f"ip netns add {self.name}")
        run(f"ip link add {self.name} master switch up type veth peer name eth0 netns {self.name}")
        run(f"ip -n {self.name} -batch -", f"link set lo up\naddr add {self.address}/24 dev eth0\nlink set eth0 up\n")

    def start(self) -> None:
        self.process = self.disk.start([*self.inside.split(), *self.command], self.directory, self.directory / f"{self.name}.log")

    def kill(self) -> None:
        self.process.stop()

    def request(self, path: str, body: object = None, timeout: float = 5) -> dict[str, Any]:
        """Returns the first JSON object of the response, or an empty one after any failure."""
        connection = http.client.HTTPConnection(self.address, 2379, timeout=timeout)
        try:
            connection.request("GET" if body is None else "POST", path, None if body is None else json.dumps(body))
            response = connection.getresponse()
            return json.loads(response.readline()) if response.status == 200 else {}
        except (OSError, ValueError, http.client.HTTPException):
            return {}
        finally:
            connection.close()

    def put(self, key: str, value: bytes, timeout: float = 5) -> bool:
        return bool(self.request("/v3/kv/put", {"key": encoded(key.encode()), "value": encoded(value)}, timeout))

    def status(self) -> dict[str, Any]:
        return self.request("/v3/maintenance/status", {}, 1)

    def peak_mib(self) -> int:
        return int(Path(f"/proc/{self.process.pid}/status").read_text().split("VmHWM:")[1].split()[0]) // 1024

    def sent_bytes(self) -> int:
        return json.loads(run(f"ip -n {self.name} -j -s link show eth0"))[0]["stats64"]["tx"]["bytes"]

    def discard(self, conditions: list[str]) -> None:
        """Drops arriving packets. The sender would notice a drop in its own kernel."""
        rules = "".join(f"add rule ip faults in {condition} drop\n" for condition in conditions)
        run(f"{self.inside} nft -f -", "add table ip faults\nadd chain ip faults in { type filter hook input priority 0; }\n" + rules)
        self.cures.append(lambda: run(f"{self.inside} nft flush ruleset"))

    def forget_connections(self) -> None:
        found = re.findall(r":(\d+) +(10\.0\.0\.\d):(\d+)", run(f"{self.inside} ss -Htn"))
        self.discard([f"tcp dport {port} ip saddr {peer} tcp sport {peer_port}" for port, peer, peer_port in found])

    def limit_bandwidth(self, megabits: int) -> None:
        run(f"{self.inside} tc qdisc add dev eth0 root tbf rate {megabits}mbit burst 128kb latency 50ms")
        self.cures.append(lambda: run(f"{self.inside} tc qdisc del dev eth0 root"))

    def delay_syncs(self, seconds: float) -> None:
        self.disk.impair(seconds)
        self.cures.append(self.disk.cure)

    def freeze(self) -> None:
        self.process.send_signal(signal.SIGSTOP)
        self.cures.append(lambda: self.process.send_signal(signal.SIGCONT))

    def throttle(self) -> None:
        """Lets the process run 5 % of the time."""
        cured = threading.Event()

        def alternate() -> None:
            while not cured.wait(0.02):
                self.process.send_signal(signal.SIGSTOP)
                time.sleep(0.38)
                self.process.send_signal(signal.SIGCONT)

        spawn(alternate)
        self.cures.append(cured.set)

    def cure(self) -> None:
        while self.cures:
            self.cures.pop()()
