"""Members, the proxies of the manual, and the programs that use them."""

import http.client
import json
import os
import re
import shutil
import urllib.request
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from clusters import Metcd, free_ports  # type: ignore[import-not-found]

from launcher import Process, wait_until

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
BINARY = Path(os.environ.get("METCD_BIN") or TARGET / "debug/metcd").resolve()
TOOLS = TARGET / "tools/python.d"
# The limit of each wait. Only a failing test reaches it.
PATIENCE = 120


class Missing(Exception):
    """A required tool is not installed."""


def require_programs(*programs: str | Path) -> None:
    for program in programs:
        if not shutil.which(program):
            raise Missing(f"Install {Path(program).name}: see scripts/test-tools")


def until(description: str, condition: Callable[[], object]) -> None:
    """Waits for a condition. A failed request counts as false."""
    wait_until(description, condition, PATIENCE, ignore=(OSError, http.client.HTTPException), error=AssertionError)


def fetch(url: str, method: str = "GET", body: str | None = None, token: str = "") -> str:
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    request = urllib.request.Request(url, None if body is None else body.encode(), headers, method=method)
    with urllib.request.urlopen(request, timeout=PATIENCE) as response:
        return response.read().decode()


def block_of(page: str, start: str) -> str:
    """Returns the text of the code block that follows `start` in the manual."""
    return (ROOT / "docs" / page).read_text().split(start + "\n")[1].split("```")[0]


class Members(Metcd):
    """A cluster. `peer_ports` has the advertised ports, and `listen_ports` those that differ from them."""

    def __init__(self, count: int, directory: Path) -> None:
        super().__init__(count, str(directory), SimpleNamespace(bin=BINARY, wal="sled", store="memory"))
        self.listen_ports: dict[int, int] = {}
        self.commands: dict[int, list[str]] = {}
        self.token = ""

    def run(self, index: int, command: list[str]) -> None:
        if index in self.listen_ports:
            command[command.index("--listen-peer") + 1] = f"127.0.0.1:{self.listen_ports[index]}"
            command.append(f"--advertise-peer-url=http://127.0.0.1:{self.peer_ports[index]}")
        self.commands[index] = command
        super().run(index, command)

    def call(self, method: str, path: str, body: object = None, member: int = -1) -> Any:
        text = body if body is None or isinstance(body, str) else json.dumps(body)
        url = f"{self.url(member)}{path}{'&' if '?' in path else '?'}timeout=60s"
        return json.loads(fetch(url, method, text, self.token) or "null")

    def wait_until_ready(self) -> None:
        until("all members are ready", lambda: all(fetch(f"{self.url(index)}/readyz") for index in range(self.nodes)))


class Program(Process):
    """A process group in its own directory."""

    def __init__(self, directory: Path, command: Sequence[str | Path], variables: dict[str, str]) -> None:
        self.name = directory.name
        directory.mkdir()
        environment = {"PATH": os.environ["PATH"], "PYTHONPATH": f"{ROOT}/clients/python/src:{HERE}", **variables}
        environment |= {"PYTHONUNBUFFERED": "1", "PYTHONDONTWRITEBYTECODE": "1", "HOME": str(directory)}
        super().__init__(command, directory / "output", is_group=True, cwd=directory, env=environment)

    def expect(self, text: str, after: int = 0) -> None:
        """Waits until the output has a text after an offset."""
        with suppress(AssertionError):
            until(text, lambda: text in self.output()[after:] or self.poll() is not None)
        assert text in self.output()[after:], f"{self.name} did not print {text!r}:\n{self.output()[-2000:]}"


class Deployment(ExitStack):
    """Stops all programs at the end of its block."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self.proxies: dict[str, Program] = {}

    def start(self, name: str, command: Sequence[str | Path], **variables: str) -> Program:
        program = Program(self.directory / name, command, variables)

        @self.push
        def stop(failure: object, *_: object) -> None:
            if failure:
                print(f"{name}: {program.output()[-300:]!r}")
            program.stop()

        return program

    def start_proxy(self, kind: str, ports: Sequence[int], idle: int = 75, suffix: str = "") -> str:
        """Starts the manual's nginx or HAProxy with a timeout of `idle` seconds. Returns its URL."""
        http_port, grpc_port = free_ports(2)
        replaced = dict(zip(("8080", "2379", "3379", "4379", "5379"), (http_port, grpc_port, *ports)))
        text = block_of("load-balancers.md", f"```{kind}").replace("75s", f"{idle}s")
        text = re.sub(r"[\d.]*:?\b(8080|\d379)\b", lambda found: f"127.0.0.1:{replaced[found[1]]}", text)
        file = self.directory / f"{kind}{suffix}.conf"
        if kind == "nginx":
            paths = "".join(f"{name}_temp_path {name};" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
            text = f"daemon off; master_process off; pid pid; error_log stderr; events {{}} http {{ access_log off; {paths}\n{text}}}"
        file.write_text(text)
        options = ["-p", ".", "-e", "stderr", "-c"] if kind == "nginx" else ["-db", "-n", "400", "-f"]
        self.proxies[kind + suffix] = self.start(kind + suffix, [kind, *options, file])
        url = f"http://127.0.0.1:{http_port}"
        until(f"{kind} is ready", lambda: fetch(f"{url}/readyz"))
        return url
