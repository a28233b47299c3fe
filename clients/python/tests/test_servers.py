"""The client inside gunicorn, Celery and an application's tests, and at the exit of a process."""

import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from harness import BINARY, Cluster, until
from ports import free_ports
from terminal import Program, Terminal, visit

import metcd

GLOBALS = """
import contextlib, os, metcd

p = os.environ["PREFIX"]
db = metcd.Client(timeout=60)
config = db.mirror(p)
lock = db.lock(p + "job", ttl=60)
assert config[p].text  # The parent of a fork has an open mirror.
"""
DJANGO = """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path
from django.utils.asyncio import async_unsafe

def index(request):
    with lock if request.GET else contextlib.nullcontext():
        # Each SQL query has this check.
        return async_unsafe(JsonResponse)(config[p].text, safe=False)

urlpatterns = [path("", index)]
settings.configure(DEBUG=True, ROOT_URLCONF=__name__, SECRET_KEY="test")
app = get_wsgi_application()
"""
CELERY = """
import celery

app = celery.Celery(broker="memory://")
celery.signals.worker_ready.connect(lambda **_: copy.delay(), weak=False)

@app.task
def copy():
    with lock:
        db.put(p + "started", "", fence=lock)
        next(snapshot for snapshot in config.snapshots() if snapshot[p].text == "second")
    db.put(p + "done", "")
"""


class Application(Terminal):
    variables = ""

    def run(self, source: str, command: str) -> Program:
        (self.directory / "application.py").write_text(source)
        return self.start(f"{self.variables} exec {command}")


@pytest.fixture
def application(cluster: Cluster, db: metcd.Client, p: str, tmp_path: Path) -> Iterator[Application]:
    db.put(p, "first")
    with Application(tmp_path) as started:
        started.variables = f"PREFIX={p} METCD_ENDPOINTS=localhost:{cluster.client_ports[0]} METCD_CACERT={cluster.cacert}"
        started.variables += f" METCD_TOKEN={cluster.token_with_rights()} METCD_BIN={Path(BINARY).resolve()}"
        yield started


@pytest.mark.parametrize(
    ("options", "is_patched"),
    [("", False), ("--threads 4 --preload", False), ("-k gevent", False), ("-k gevent --preload", False), ("-k gevent --preload", True)],
)
def test_django_under_gunicorn(
    cluster: Cluster, application: Application, db: metcd.Client, p: str, options: str, is_patched: bool
) -> None:
    (port,) = free_ports(1)
    patch = "from gevent import monkey; monkey.patch_all()" if is_patched else ""
    command = f"gunicorn {options} --timeout 600 --graceful-timeout 600 --bind 127.0.0.1:{port} application:app"
    server = application.run(patch + GLOBALS + DJANGO, command)
    until(lambda: visit(port) == "first")
    db.put(p, "second")
    until(lambda: visit(port) == "second")
    with ThreadPoolExecutor() as threads:
        with db.lock(p + "job", ttl=60):
            responses = threads.map(lambda _: visit(port, "/?lock=1"), range(3))
            # A waiting request does not block the others of its worker.
            until(lambda: cluster.waiting(p + "job") == (3 if options else 1))
        assert list(responses) == ["second"] * 3
    server.stop(signal.SIGTERM)
    assert "Traceback" not in server.errors()


def test_celery(application: Application, db: metcd.Client, p: str) -> None:
    worker = application.run(GLOBALS + CELERY, "celery --app application worker --concurrency 1")
    until(lambda: db.get(p + "started"))
    db.put(p, "second")
    until(lambda: db.get(p + "done"))
    worker.stop()


def test_open_blocks_do_not_prevent_the_exit(application: Application) -> None:
    source = """
stack = contextlib.ExitStack()
for block in (db.mirror(p), db.watch(p), db.lease(), lock, db.register(p + "me", ""), db.observe(p + "job")):
    stack.enter_context(block)

def suspended():
    with metcd.Client() as own, own.mirror(p), own.lock(p + "other"):
        yield

generator = suspended()
next(generator)
"""
    program = application.run(GLOBALS + source, "python application.py")
    assert (program.result(), program.errors()) == ([], "")


def test_fixtures_start_a_member_and_delete_its_keys(application: Application) -> None:
    source = """
import metcd, pytest

pytest_plugins = ["metcd.testing"]

@pytest.mark.parametrize("value", "ab")
def test_default_client_uses_the_member(metcd_client, value):
    assert metcd_client.create("key", value)
    assert metcd.Client().get("key").text == value
"""
    assert "2 passed" in application.run(source, "pytest -q application.py").result()[-1]


@pytest.mark.parametrize("has_program", [True, False])
def test_global_clients_cannot_reach_the_real_cluster(application: Application, db: metcd.Client, p: str, has_program: bool) -> None:
    conftest = """
import metcd

early, early_async = metcd.Client(timeout=TIMEOUT), metcd.AsyncClient(timeout=TIMEOUT)
pytest_plugins = ["metcd.testing"]
"""
    source = """
import asyncio, os, metcd, pytest
from conftest import early, early_async

late = metcd.Client(timeout=TIMEOUT)

async def put(key):
    async with early_async:
        await early_async.put(key, "")

@pytest.mark.parametrize("write", [lambda key: early.put(key, ""), lambda key: late.put(key, ""), lambda key: asyncio.run(put(key))])
def test_write(write):
    write(os.environ["PREFIX"])
"""
    timeout = "60" if has_program else "0.2"
    (application.directory / "conftest.py").write_text(conftest.replace("TIMEOUT", timeout))
    if not has_program:
        application.variables += " METCD_BIN=missing"
    summary = application.run(source.replace("TIMEOUT", timeout), "sh -c 'pytest -q application.py || true'").result()[-1]
    assert ("3 passed" if has_program else "3 failed") in summary
    assert [kv.text for kv in db.list(p).values()] == ["first"]


def test_fixtures_follow_a_later_setup_and_keep_explicit_addresses(application: Application, db: metcd.Client, p: str) -> None:
    conftest = """
import os, metcd, pytest

real, program = os.environ["METCD_ENDPOINTS"], os.environ["METCD_BIN"]
os.environ["METCD_BIN"] = "not-built-yet"
early, explicit = metcd.Client(timeout=60), metcd.Client(real.replace("localhost", "127.0.0.1"), timeout=60)
pytest_plugins = ["metcd.testing"]

@pytest.fixture(scope="session", autouse=True)
def setup():
    os.environ.update(METCD_ENDPOINTS=real, METCD_BIN=program)
"""
    source = """
import os, metcd
from conftest import early, explicit

def test_write(metcd_client):
    key = os.environ["PREFIX"]
    early.put(key + "early", "")
    metcd.Client(timeout=60).put(key + "late", "")
    assert len(metcd_client.list(key)) == 2
    assert explicit.get(key).text == "first"
"""
    (application.directory / "conftest.py").write_text(conftest)
    assert "1 passed" in application.run(source, "pytest -q application.py").result()[-1]
    assert len(db.list(p)) == 1
