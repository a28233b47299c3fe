"""A machine with its own loopback address, its configuration, its data directory and at most one member process."""

from __future__ import annotations

import http.client
import json
import shutil
import socket
import ssl
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from launcher import Process

# The flags that the manual uses in place of `--set`.
SERVE_FLAGS = {
    "node.name": "--name",
    "node.data_dir": "--data-dir",
    "listen.client": "--listen-client",
    "listen.peer": "--listen-peer",
    "wal.engine": "--wal",
    "store.backend": "--store",
}
ETCD_FLAGS = {
    "node.name": "--name",
    "node.data_dir": "--data-dir",
    "tls.client.cert": "--cert-file",
    "tls.client.key": "--key-file",
    "tls.peer.cert": "--peer-cert-file",
    "tls.peer.key": "--peer-key-file",
    "tls.peer.ca": "--peer-trusted-ca-file",
}


@dataclass
class Response:
    """The status is 0 if the request failed."""

    status: int
    text: str

    @property
    def json(self) -> Any:
        return json.loads(self.text)


@dataclass
class Site:
    """The state that all machines of a seed share."""

    work: Path
    settings: dict[str, str] = field(default_factory=lambda: {"backup.max_lag": "400ms"})
    context: ssl.SSLContext | None = None
    token: str | None = None
    # Set between a restore without tokens and the creation of a new token.
    are_tokens_lost: bool = False


class Connection:
    """A persistent connection to a client port, for one thread."""

    def __init__(self, machine: Machine) -> None:
        self.site, self.data, ip = machine.site, machine.data, machine.ip
        self.token: str | None = None
        self.http = (
            http.client.HTTPSConnection(ip, 3379, context=self.site.context) if self.site.context else http.client.HTTPConnection(ip, 3379)
        )

    def request(self, method: str, path: str, body: object = None, timeout: float = 10, token: str | None = None) -> Response:
        token = self.token or self.site.token if token is None else token
        # etcd 3.4 accepts its tokens, which contain a dot, only without a scheme.
        headers = {"Authorization": token if "." in token else f"Bearer {token}"} if token else {}
        try:
            self.http.timeout = timeout
            if self.http.sock:
                self.http.sock.settimeout(timeout)
            self.http.request(method, path, None if body is None else json.dumps(body), headers)
            response = self.http.getresponse()
            return Response(response.status, response.read().decode())
        except (OSError, http.client.HTTPException) as error:
            self.http.close()
            return Response(0, str(error))

    def new_root_token(self) -> str | None:
        """Equals `metcd --local token new root`."""
        # The last place is that of 0.9.0 with etcd's flags.
        files = (self.data / place / "admin-token" for place in [".", "member/snap/db", "member/snap/metcd"])
        local_token = next((file.read_text().strip() for file in files if file.exists()), "")
        response = self.request("POST", "/v1/auth/tokens", {"user": "root"}, token=local_token)
        return response.json["token"] if response.status == 201 else None


class Machine:
    def __init__(self, site: Site, number: int, ip: str, program: str, uses_etcd_flags: bool, is_witness: bool) -> None:
        self.site, self.ip, self.program, self.uses_etcd_flags, self.is_witness = site, ip, program, uses_etcd_flags, is_witness
        # etcd's flags derive the IDs from the order of the names.
        self.name = f"m{number:02}"
        # The configured ID. The cluster can assign another one.
        self.id = number
        self.home = site.work / self.name
        self.home.mkdir()
        self.data, self.log = self.home / "data", self.home / "log"
        scheme = "https" if site.context else "http"
        self.client_url, self.peer_url = f"{scheme}://{ip}:3379", f"{scheme}://{ip}:3380"
        # The initial members with their IDs, or the members to join.
        self.members: dict[Machine, int] = {}
        self.join: list[Machine] = []
        self.process: Process | None = None
        self.log_offset = 0
        self.may_exit = False
        self.connection = Connection(self)

    def __repr__(self) -> str:
        return self.name

    def settings(self, without: Collection[str]) -> dict[str, str]:
        settings = {"node.name": self.name, "node.data_dir": str(self.data), **self.site.settings}
        settings |= {"listen.client": f"{self.ip}:3379", "listen.peer": f"{self.ip}:3380"}
        if self.is_witness:
            settings["node.witness"] = "true"
        return {key: value for key, value in settings.items() if not key.startswith(tuple(without))}

    def serve_flags(self, without: Collection[str] = ()) -> list[str]:
        """Returns the flags of `serve` and of a restore. `without` has prefixes of the keys to omit."""
        flags = [] if "node.id" in without else ["--id", str(self.id)]
        for key, value in self.settings(without).items():
            flags += [SERVE_FLAGS[key], value] if key in SERVE_FLAGS else ["--set", f"{key}={value}"]
        if "cluster.members" not in without:
            flags += [f"--member={id}={member.peer_url}" for member, id in self.members.items()]
            flags += [f"--join={member.client_url}" for member in self.join]
        return flags

    def command(self, without: Collection[str]) -> tuple[list[str], dict[str, str]]:
        """Returns the command line and the environment of the member."""
        if not self.uses_etcd_flags:
            is_witness = "node.witness" in self.settings(without)
            return [self.program, "witness" if is_witness else "serve", *self.serve_flags([*without, "node.witness"])], {}
        settings = self.settings([*without, "listen."])
        peer_url = self.peer_url.replace("https:", "http:") if "tls.peer" in without else self.peer_url
        flags = [f"{ETCD_FLAGS[key]}={value}" for key, value in settings.items() if key in ETCD_FLAGS]
        flags += [f"--listen-client-urls={self.client_url}", f"--advertise-client-urls={self.client_url}", "--log-format=console"]
        flags += [f"--listen-peer-urls={peer_url}", f"--initial-advertise-peer-urls={self.peer_url}"]
        if "cluster.members" not in without and (self.members or self.join):
            listed = ",".join(f"{member.name}={member.peer_url}" for member in self.members or [*self.join, self])
            flags += [f"--initial-cluster={listed}", f"--initial-cluster-state={'existing' if self.join else 'new'}"]
        variables = {"METCD__" + key.upper().replace(".", "__"): value for key, value in settings.items() if key not in ETCD_FLAGS}
        return [self.program, "etcd", *flags], variables

    def start(self, without: Collection[str]) -> None:
        command, variables = self.command(without)
        with self.log.open("ab") as log:
            log.write(f"$ {' '.join([*map('='.join, variables.items()), *command])}\n".encode())
            self.log_offset = log.tell()
        self.process = Process(command, self.log, env=variables, cwd=self.home)

    def output(self) -> str:
        """Returns the output since the last start."""
        return self.log.read_bytes()[self.log_offset :].decode(errors="replace")

    def erase(self) -> None:
        if self.data.exists():
            shutil.rmtree(self.data)

    def request(self, method: str, path: str, body: object = None, timeout: float = 10) -> Response:
        return self.connection.request(method, path, body, timeout)

    def get(self, path: str) -> Any:
        """Returns None if the request fails."""
        response = self.request("GET", path)
        return response.json if response.status == 200 else None

    def status(self) -> dict[str, Any]:
        """Is empty if the request fails."""
        return self.get("/status") or {}

    def backup(self) -> dict[str, Any]:
        return self.status().get("backup") or {}

    def is_ready(self) -> bool:
        return self.request("GET", "/readyz").status == 200

    def is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((self.ip, 3379)) == 0
