"""Runs the programs of docs/recipes.md with the commands and the accounts of that page. tests/manual runs its setup."""

import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from harness import BINARY, ROOT, Cluster, until
from ports import free_ports
from terminal import Program, Terminal, visit

import metcd

PAGE = (ROOT / "docs/recipes.md").read_text()
# The comment before a block, and its text.
BLOCKS = re.findall(r"(?:^<!-- ([^\n]*) -->\n)?^```\w+\n(.*?)^```", PAGE, re.M | re.S)
FILES = {comment.removeprefix("file: "): text for comment, text in BLOCKS if comment.startswith("file: ")}


USERS = {"config": "web", "flag": "release", "leader": "scheduler", "register": "api", "discover": "gateway"}


def command_of(file: str) -> str:
    return str(FILES[file].splitlines()[0].removeprefix("# "))


def run(terminal: Terminal, file: str, port: int = 0) -> Program:
    name = Path(file).stem
    command = re.sub(r"\b800[01]\b", str(port), command_of(file))
    # With the trap, the shell waits for its program after a signal.
    return terminal.start(f"trap : TERM; . ./env.sh; run_as {USERS.get(name, name)} {command}")


@pytest.fixture(scope="module")
def directory(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    directory = tmp_path_factory.mktemp("recipes")
    (directory / "secure").symlink_to(cluster.files)
    (directory / "bin").mkdir()
    (directory / "bin/metcd").symlink_to(Path(BINARY).resolve())
    *recipes, accounts = (text for comment, text in BLOCKS if not comment and "metcd serve" not in text)
    script = "".join([accounts, *recipes])
    for documented, port in zip((3379, 4379, 5379), cluster.client_ports, strict=True):
        script = script.replace(f"localhost:{documented}", f"127.0.0.1:{port}")
    with Terminal(directory) as terminal:
        terminal.start(script).result()
    for name, text in FILES.items():
        (directory / name).write_text(text)
    yield directory
    cluster.call("DELETE", "/v1/auth/users/anonymous")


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
            assert cluster.call("GET", f"/v1/auth/users/{user}")["roles"] == (["api", "web"] if user == "api" else [user])
            assert cluster.call("GET", f"/v1/auth/roles/{user}")["permissions"] == [{"access": access, "prefix": prefix}]


def test_configuration(cluster: Cluster, terminal: Terminal, db: metcd.Client) -> None:
    programs = [run(terminal, "config.py"), run(terminal, "config.sh")]
    until(lambda: all(program.lines() == ['loaded {"workers": 4}'] for program in programs))
    db.put("config/web", "changed")
    until(lambda: all(program.lines()[-1] == "loaded changed" for program in programs))
    with cluster.crashed(0):
        db.put("config/web", "during the outage")
        until(lambda: all(program.lines()[-1] == "loaded during the outage" for program in programs))


def test_feature_flags(cluster: Cluster, terminal: Terminal) -> None:
    """scripts/ui-test runs the page in a browser."""
    with metcd.Client(cluster.urls(), token="", cacert=cluster.cacert) as browser, browser.watch("flags/", prefix=True) as events:
        run(terminal, "flag.py").result()
        run(terminal, "flag.sh").result()
        assert [events.next().kv.text for _ in range(2)] == ["on", "off"]
        for change in (lambda: browser.put("flags/dark", ""), browser.lease().__enter__, browser.lock("flags/lock").acquire):
            with pytest.raises((metcd.Unauthenticated, metcd.PermissionDenied)):
                change()


@pytest.mark.parametrize("first", ["cron.py", "cron.sh"])
def test_cron_job(terminal: Terminal, db: metcd.Client, first: str) -> None:
    db.delete_prefix("cron/")
    lines = run(terminal, first).result()
    assert lines == ["running the report"]
    lines += [line for program in [run(terminal, "cron.py"), run(terminal, "cron.sh")] for line in program.result()]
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

    python = run(terminal, "leader.py")
    leads(python, "node-1", 1)
    shell = run(terminal, "leader.sh")
    evict()
    leads(shell, "node-2", 1)
    until(lambda: cluster.waiting("scheduler/leader"))
    shell.stop()
    leads(python, "node-1", 2)
    python.stop(signal.SIGTERM)
    assert db.leader("scheduler/leader") is None


def test_service_registry(cluster: Cluster, terminal: Terminal, db: metcd.Client) -> None:
    def leases() -> set[int | None]:
        return {kv.lease for kv in db.list("services/").values()}

    gateway, instances = run(terminal, "discover.py"), [run(terminal, "register.py"), run(terminal, "register.sh")]
    until(lambda: gateway.lines()[-1:] == ["['host-1:8080', 'host-2:8080']"])
    assert re.findall(r'"value":"(.*?)"', run(terminal, "discover.sh").result()[0]) == ["host-1:8080", "host-2:8080"]
    for lease in leases():
        cluster.call("DELETE", f"/v1/leases/{lease}")
    until(lambda: len(leases()) == 2)
    db.delete_prefix("services/")
    until(lambda: len(leases()) == 2)
    terminal.start("touch unhealthy").result()
    until(lambda: gateway.lines()[-1] == "['host-1:8080']")
    terminal.start("rm unhealthy").result()
    until(lambda: len(leases()) == 2)
    for instance in instances:
        instance.stop()
    until(lambda: not leases() and gateway.lines()[-1] == "[]")


@pytest.mark.parametrize("file", ["web.py", "api.py"])
def test_web_application(cluster: Cluster, terminal: Terminal, db: metcd.Client, file: str) -> None:
    (port,) = free_ports(1)
    db.put("config/web", "before")
    server = run(terminal, file, port)
    until(lambda: visit(port) == {"config": "before", "current": True})
    if file == "api.py":
        registered = db.list("services/")
        with cluster.crashed(0, 1, 2):
            until(lambda: "was not renewed" in server.errors())
            assert visit(port) == {"config": "before", "current": False}
        until(lambda: db.list("services/") not in ({}, registered))
    db.put("config/web", "after")
    until(lambda: visit(port) == {"config": "after", "current": True})
    server.stop()
    assert not db.list("services/")


def test_first_recipe_needs_only_a_plain_server(terminal: Terminal, plain: str) -> None:
    put = next(text for _, text in BLOCKS if text.startswith("metcd put"))
    programs = [terminal.start(f"export M={plain} METCD_ENDPOINTS={plain}\n{put}{command_of(file)}") for file in ("config.py", "config.sh")]
    until(lambda: all('loaded {"workers": 4}' in program.lines() for program in programs))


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
