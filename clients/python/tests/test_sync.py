"""The relation between the two clients, and the life of the background thread."""

import asyncio
import gc
import inspect
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any, assert_type

import pytest
from harness import PATIENCE, Cluster, until

import metcd


@pytest.mark.parametrize("name", ["Client", "Feed", "Lease", "Lock", "Mirror", "Mutex", "Registration"])
def test_both_apis_have_the_same_methods(name: str) -> None:
    def methods(cls: type) -> dict[str, Any]:
        return {
            name.replace("aclose", "close"): (member.__doc__, inspect.isfunction(member) and inspect.signature(member).parameters)
            for name, member in inspect.getmembers(cls)
            if not name.startswith("_")
        }

    assert methods(getattr(metcd, name)) == methods(getattr(metcd, f"Async{name}"))


def test_types_pass_through(db: metcd.Client, p: str) -> None:
    """mypy checks `assert_type`."""
    with db.watch(p) as events, db.mirror(p) as mirror, db.lease() as lease:
        revision = assert_type(db.put(p, "", lease=lease), int)
        assert assert_type(events.next(), metcd.Event).revision == revision
        assert assert_type(db.get(p), metcd.KeyValue | None)
        assert isinstance(assert_type(mirror, metcd.Mirror), metcd.Mirror)


async def test_synchronous_client_works_inside_an_event_loop(db: metcd.Client, adb: metcd.AsyncClient, p: str) -> None:
    db.put(p, "")
    assert await adb.get(p)
    with pytest.raises(RuntimeError, match="another event loop"):
        await asyncio.to_thread(asyncio.run, adb.get(p))


def test_close_wakes_other_threads(db: metcd.Client, p: str) -> None:
    with db.watch(p) as events, ThreadPoolExecutor() as threads:
        reader = threads.submit(events.next)
        until(reader.running)
        db.close()
        assert isinstance(reader.exception(), metcd.Closed)
    with pytest.raises(metcd.Closed):
        db.get(p)


def test_unreferenced_mirror_stops_its_watch(db: metcd.Client, p: str) -> None:
    snapshots = db.mirror(p).snapshots()
    unused = db.mirror(p)._copy()
    until(lambda: unused.has_stopped)
    db.put(p, "")
    assert any(p in snapshot for snapshot in snapshots)


def test_unreferenced_client_stops_its_thread(cluster: Cluster, p: str) -> None:
    before = threading.active_count()
    metcd.Client(cluster.urls(), cacert=cluster.cacert).get(p)
    gc.collect()
    until(lambda: threading.active_count() <= before)


PROGRAM = """
import atexit, logging, os, sys, metcd

logging.basicConfig()
logging.getLogger('metcd').setLevel('DEBUG')  # Reports each connection that the child has disturbed.
p = sys.argv[1]
db, unused = metcd.Client(timeout=60), metcd.Client(timeout=60)
atexit.register(lambda: print(unused.get(p + "child").text))
with db.mirror(p) as mirror, db.lease(60) as lease:
    db.put(p + "parent", "", lease=lease)
    if os.fork() == 0:
        db.put(p + "child", "at exit")
        try:
            len(mirror)
        except metcd.Closed:
            sys.exit()
        os._exit(1)
    assert os.wait()[1] == 0
    db.put(p + "later", "")
    print(next(len(snapshot) for snapshot in mirror.snapshots() if p + "later" in snapshot))
"""


def test_fork_and_exit_without_close(cluster: Cluster, p: str) -> None:
    environment = {**os.environ, "METCD_ENDPOINTS": f"localhost:{cluster.client_ports[0]}", "METCD_CACERT": cluster.cacert}
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PROGRAM, p]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE)
    assert (result.stderr, result.stdout.splitlines()) == ("", ["at exit", "3", "at exit"])


@pytest.mark.parametrize(
    ("mistake", "advice"),
    [
        (lambda db: list(db.watch("a")), r"with db\.watch"),
        (lambda db: db.put("a", "b", lease=db.lease()), r"with db\.lease"),
        (lambda db: db.put("a", "b", fence=17), "the lock of a `with` block"),
        (lambda db: db.put("a", "b", ttl="30s"), "ttl must be a number of seconds"),
        (lambda db: db.lock("a", wait="30s").__enter__(), "wait must be a number of seconds"),
    ],
)
def test_first_mistake_names_its_remedy(mistake: Any, advice: str) -> None:
    with metcd.Client() as db, pytest.raises((TypeError, AttributeError), match=advice):
        mistake(db)


def test_writes_share_a_session_except_after_a_fork() -> None:
    program = """
import os
from metcd import _session
_session._MAX_IDLE = float("inf")
def show():
    with _session.idempotency_key() as key:
        print(key, flush=True)
show()
if os.fork():
    os.wait()
show()
"""
    output = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=PATIENCE).stdout
    first, child, second = (key.split(":") for key in output.split())
    assert (first[0], first[2]) == ("metcd-session", "1")
    assert second == [*first[:2], "2"]
    assert child[1] != first[1]
