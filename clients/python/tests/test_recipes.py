"""Runs the programs of docs/recipes.md with the commands and the accounts of that page. tests/manual runs its setup."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from harness import BINARY, ROOT, Cluster, until

import metcd

PAGE = (ROOT / "docs/recipes.md").read_text()
# The comment before a block, and its text.
BLOCKS = re.findall(r"(?:^<!-- ([^\n]*) -->\n)?^```\w+\n(.*?)^```", PAGE, re.M | re.S)
FILES = {comment.removeprefix("file: "): text for comment, text in BLOCKS if comment.startswith("file: ")}


class Program:
    def __init__(self, directory: Path, command: str) -> None:
        self._output, self._errors = (directory / f"{id(self)}.{name}" for name in ("out", "err"))
        with self._output.open("w") as output, self._errors.open("w") as errors:
            self._process = subprocess.Popen(
                ["bash", "-ec", command],
                cwd=directory,
                env={
                    "PATH": f"{directory}/bin:{os.environ['PATH']}",
                    "PYTHONPATH": str(Path(metcd.__file__).parents[1]),
                    "PYTHONUNBUFFERED": "1",
                    "PYTHONDONTWRITEBYTECODE": "1",
                },
                stdout=output,
                stderr=errors,
                start_new_session=True,
                # A background job of a shell inherits an ignored SIGINT.
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            )

    def lines(self) -> list[str]:
        return self._output.read_text().splitlines()

    def result(self) -> list[str]:
        assert self._process.wait() == 0
        return self.lines()

    def stop(self, how: signal.Signals = signal.SIGINT) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, how)
        self._process.wait()
        print(self._process.args, self._output.read_text(), self._errors.read_text(), sep="\n")


class Terminal(ExitStack):
    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory

    def start(self, command: str) -> Program:
        program = Program(self.directory, command)
        self.callback(program.stop, signal.SIGKILL)
        return program

    def run(self, file: str) -> Program:
        return self.start(f". ./env.sh; {FILES[file].splitlines()[0].removeprefix('# ')}")


@pytest.fixture(scope="module")
def directory(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("recipes")
    (directory / "secure").symlink_to(cluster.files)
    (directory / "bin").mkdir()
    (directory / "bin/metcd").symlink_to(Path(BINARY).resolve())
    (directory / "bin/python3").write_text(f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
    (directory / "bin/python3").chmod(0o755)
    script = "".join(text for comment, text in BLOCKS if not comment and "metcd serve" not in text)
    for documented, port in zip((3379, 4379, 5379), cluster.client_ports, strict=True):
        script = script.replace(f"localhost:{documented}", f"127.0.0.1:{port}")
    with Terminal(directory) as terminal:
        terminal.start(script).result()
    for name, text in FILES.items():
        (directory / name).write_text(text)
    return directory


@pytest.fixture
def terminal(directory: Path) -> Iterator[Terminal]:
    with Terminal(directory) as terminal:
        yield terminal


def test_programs_have_at_most_ten_lines() -> None:
    for name, text in FILES.items():
        _command, *code = filter(None, text.splitlines())
        assert len(code) <= 10, name


@pytest.mark.usefixtures("directory")
def test_users_have_exactly_the_permissions_of_the_table(cluster: Cluster) -> None:
    rows = re.findall(r"^\| \[.*\) \| (.*) \| (.*) \|$", PAGE, re.M)
    assert len(rows) == 5
    for users, permissions in rows:
        for user, (access, prefix) in zip(re.findall(r"`(\w+)`", users), re.findall(r"`(\w+)` on `(\S+)`", permissions), strict=True):
            assert cluster.call("GET", f"/v1/auth/users/{user}")["roles"] == [user]
            assert cluster.call("GET", f"/v1/auth/roles/{user}")["permissions"] == [{"access": access, "prefix": prefix}]


def test_configuration(cluster: Cluster, terminal: Terminal, db: metcd.Client) -> None:
    programs = [terminal.run("config.py"), terminal.run("config.sh")]
    until(lambda: all(program.lines() == ['loaded {"workers": 4}'] for program in programs))
    db.put("config/web", "changed")
    until(lambda: all(program.lines()[-1] == "loaded changed" for program in programs))
    with cluster.crashed(0):
        db.put("config/web", "during the outage")
        until(lambda: programs[0].lines()[-1] == "loaded during the outage")
    until(lambda: programs[1].lines()[-1] == "loaded during the outage")


def test_feature_flags(cluster: Cluster, terminal: Terminal) -> None:
    """scripts/ui-test runs the page in a browser."""
    token = (terminal.directory / "site/token.js").read_text().split("'")[1]
    with metcd.Client(cluster.urls(), token=token, cacert=cluster.cacert) as browser, browser.watch("flags/", prefix=True) as events:
        terminal.run("flag.py").result()
        terminal.run("flag.sh").result()
        assert [events.next().kv.text for _ in range(2)] == ["on", "off"]


@pytest.mark.parametrize("first", ["cron.py", "cron.sh"])
def test_cron_job(terminal: Terminal, db: metcd.Client, first: str) -> None:
    db.delete_prefix("cron/")
    lines = terminal.run(first).result()
    assert lines == ["running the report"]
    lines += [line for program in [terminal.run("cron.py"), terminal.run("cron.sh")] for line in program.result()]
    # Midnight can add a second day.
    assert lines.count("running the report") == len(db.list("cron/"))
    assert len(lines) == 3


def test_leader_election(cluster: Cluster, terminal: Terminal, db: metcd.Client) -> None:
    def leads(program: Program, name: str, terms: int) -> None:
        until(lambda: len(program.lines()) == terms)
        leader = db.leader("scheduler/leader")
        assert leader
        assert (leader.text, program.lines()[-1]) == (name, f"leading with token {leader.token}")
        db.delete("scheduler/last-run")
        until(lambda: db.get("scheduler/last-run"))

    def evict() -> None:
        until(lambda: cluster.waiting("scheduler/leader"))
        cluster.call(
            "DELETE",
            f"/v1/locks/scheduler/leader?fencing_token={cluster.call('GET', '/v1/locks/scheduler/leader')['holder']['fencing_token']}",
        )

    python = terminal.run("leader.py")
    leads(python, "node-1", 1)
    shell = terminal.run("leader.sh")
    evict()
    leads(shell, "node-2", 1)
    until(lambda: cluster.waiting("scheduler/leader"))
    shell.stop()
    leads(python, "node-1", 2)
    python.stop()
    assert db.leader("scheduler/leader") is None


def test_service_registry(cluster: Cluster, terminal: Terminal, db: metcd.Client) -> None:
    def leases() -> set[int | None]:
        return {kv.lease for kv in db.list("services/").values()}

    gateway, instances = terminal.run("discover.py"), [terminal.run("register.py"), terminal.run("register.sh")]
    until(lambda: gateway.lines()[-1:] == ["['host-1:8080', 'host-2:8080']"])
    assert re.findall(r'"value":"(.*?)"', terminal.run("discover.sh").result()[0]) == ["host-1:8080", "host-2:8080"]
    for lease in leases():
        cluster.call("DELETE", f"/v1/leases/{lease}")
    until(lambda: len(leases()) == 2)
    for instance in instances:
        instance.stop()
    until(lambda: not leases() and gateway.lines()[-1] == "[]")


def test_examples_of_the_python_page(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("METCD_ENDPOINTS", ",".join(cluster.urls()))
    monkeypatch.setenv("METCD_CACERT", cluster.cacert)
    monkeypatch.setenv("METCD_TOKEN", cluster.new_token("manual", "readwrite", "app/"))
    names: dict[str, object] = {}
    for page in ("docs/python.md", "clients/python/README.md"):
        examples = re.findall(r"^```python\n(.*?)^```", (ROOT / page).read_text(), re.M | re.S)
        assert examples
        for example in examples:
            exec(example, names)
        db = names["db"]
        assert isinstance(db, metcd.Client)
        db.close()
