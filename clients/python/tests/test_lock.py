"""Locks and elections."""

import asyncio
import gc
import os
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from aiohttp import web
from harness import PATIENCE, Cluster, Proxy, eventually, problem, until

import metcd


async def acquire(db: metcd.AsyncClient, name: str) -> int:
    async with db.lock(name, ttl=PATIENCE) as lock:
        return lock.token


async def test_waiters_acquire_in_order_and_cancelled_waiters_leave(cluster: Cluster, adb: metcd.AsyncClient, p: str) -> None:
    name, waiters = p + "job", []
    async with adb.lock(name, ttl=PATIENCE) as lock:
        for _ in range(3):
            waiters.append(asyncio.create_task(acquire(adb, name)))
            await eventually(lambda: cluster.waiting(name) == len(waiters))
        waiters[1].cancel()
        await asyncio.wait([waiters[1]])
        assert waiters[1].cancelled()
        assert cluster.waiting(name) == 2
    assert lock.token < await waiters[0] < await waiters[2]
    assert not await adb.list(p)


async def test_holder_that_is_cancelled_twice_still_releases(adb: metcd.AsyncClient, p: str) -> None:
    holds = asyncio.Event()

    async def hold() -> None:
        async with adb.lock(p + "job", ttl=3600):
            holds.set()
            await asyncio.Future()

    holder = asyncio.create_task(hold())
    await holds.wait()
    while holder.cancel():
        await asyncio.wait([holder], timeout=0)
    assert holder.cancelled()
    assert await acquire(adb, p + "job")


def test_application_role_locks_and_excludes_the_command_line(cluster: Cluster, p: str) -> None:
    token = cluster.new_token("dave", "readwrite", f"{p}a b+/")
    with metcd.Client(cluster.urls(), token=token, cacert=cluster.cacert) as db:
        with db.lock(f"{p}a b+") as lock:
            for wait in (0, 0.05):
                with pytest.raises(metcd.LockBusy), db.lock(lock.name, wait=wait):
                    pytest.fail("two holders")
            with pytest.raises(Exception, match="exit status 3"):
                cluster.cli("lock", f"{p}a b+", "--wait", "0s", "--", "true")
            assert len(db.list(f"{lock.name}/")) == 1
        assert int(cluster.cli("lock", f"{p}a b+", "--", "printenv", "METCD_FENCING_TOKEN")) > lock.token
        with pytest.raises(metcd.PermissionDenied), db.lock("other"):
            pytest.fail("no permission")


def test_writes_of_a_former_holder_are_fenced(db: metcd.Client, p: str) -> None:
    with db.lock(p.encode() + b"\xff") as lock:
        assert db.create(p + "a", "held", fence=lock)
    with db.lock(lock.name):
        for write in (
            lambda: db.put(p + "a", "", fence=lock),
            lambda: db.create(p + "b", "", fence=lock),
            lambda: db.delete(p + "a", fence=lock),
            lambda: db.delete_prefix(p, fence=lock),
            lambda: db.txn(then=[metcd.Delete(p + "a")], fence=lock),
        ):
            with pytest.raises(metcd.LockLost):
                write()
    assert [kv.text for kv in db.list(p).values()] == ["held"]


@pytest.mark.parametrize("keeps_working", [True, False])
async def test_eviction_is_reported_to_the_holder(cluster: Cluster, adb: metcd.AsyncClient, p: str, keeps_working: bool) -> None:
    with pytest.raises(metcd.LockLost, match="key was deleted"):
        async with adb.lock(p + "job", ttl=3600) as lock:
            if keeps_working:
                await eventually(lambda: any(cluster.call("GET", "/status", member=member)["watchers"] for member in range(3)))
            cluster.call("DELETE", f"/v1/locks/{lock.name}?fencing_token={lock.token}")
            if keeps_working:
                await asyncio.Future()


async def test_entry_that_becomes_data_is_reported_to_the_holder(cluster: Cluster, adb: metcd.AsyncClient, p: str) -> None:
    with pytest.raises(metcd.LockLost):
        async with asyncio.timeout(PATIENCE), adb.lock(p + "job", ttl=3600) as lock:
            await adb.put(cluster.call("GET", f"/v1/locks/{lock.name}")["holder"]["key"], "data")
            await asyncio.Future()


async def test_evicted_waiter_queues_again(cluster: Cluster, adb: metcd.AsyncClient, p: str) -> None:
    async with adb.lock(p + "job", ttl=PATIENCE) as lock:
        waiter = asyncio.create_task(acquire(adb, lock.name))
        await eventually(lambda: cluster.waiting(lock.name))
        (entry,) = cluster.call("GET", f"/v1/locks/{lock.name}")["waiters"]
        cluster.call("DELETE", f"/v1/leases/{entry['lease']}")
    assert await waiter > entry["fencing_token"]


async def test_lost_responses_leave_no_second_entry(adb: metcd.AsyncClient, proxy: Proxy, p: str) -> None:
    seen = set()

    async def lose_first(request: web.Request) -> web.StreamResponse:
        is_new = request.path not in seen
        seen.add(request.path)
        return await (proxy.lose_response if is_new else proxy.forward)(request)

    proxy.fault = lose_first
    async with proxy.client() as db, db.lock(p + "job", ttl=PATIENCE, wait=0) as lock:
        assert [kv.create_revision for kv in (await adb.list(p)).values()] == [lock.token]
    assert not await adb.list(p)


async def test_member_of_the_previous_release_is_skipped(cluster: Cluster, proxy: Proxy, p: str) -> None:
    async def without_locks(request: web.Request) -> web.StreamResponse:
        return await (problem(404, "unknown_route") if "/locks/" in request.path else proxy.forward)(request)

    proxy.fault = without_locks
    async with metcd.AsyncClient([proxy.url, cluster.url(0)], cacert=cluster.cacert, timeout=PATIENCE) as db:
        assert await acquire(db, p + "job")
    async with proxy.client() as db:
        with pytest.raises(metcd.Unavailable, match="upgrade the member"):
            await acquire(db, p + "job")


def test_keyboard_interrupt_leaves_the_queue(cluster: Cluster, db: metcd.Client, p: str) -> None:
    def interrupt() -> None:
        until(lambda: cluster.waiting(p + "job"))
        os.kill(os.getpid(), signal.SIGINT)

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    with db.lock(p + "job", ttl=PATIENCE):
        threading.Thread(target=interrupt).start()
        with pytest.raises(KeyboardInterrupt), db.lock(p + "job", ttl=3600):
            pytest.fail("two holders")
        assert cluster.waiting(p + "job") == 0
    signal.signal(signal.SIGINT, previous)


def test_close_reports_the_loss_and_does_not_release(cluster: Cluster, db: metcd.Client, p: str) -> None:
    with pytest.raises(metcd.LockLost, match="client is closed"), db.lock(p + "job", ttl=PATIENCE) as lock:
        db.close()
        assert lock.wait_lost()
    assert cluster.call("GET", f"/v1/locks/{lock.name}")["holder"]["fencing_token"] == lock.token


async def test_observer_sees_each_leader_once(adb: metcd.AsyncClient, proxy: Proxy, p: str) -> None:
    async with proxy.client() as db, db.observe(p + "leader") as leaders:
        assert await leaders.next() is await adb.leader(p + "leader") is None
        async with adb.elect(p + "leader", b"\xff", ttl=PATIENCE) as leadership:
            assert await leaders.next() == await adb.leader(p + "leader") == metcd.Leader(b"\xff", leadership.token)
            await proxy.disconnect_all()
            following = asyncio.create_task(leaders.next())
            await eventually(lambda: len(proxy.requests) == 2)
        assert await following is None


def test_each_thread_has_its_own_acquisition(db: metcd.Client, p: str) -> None:
    lock = db.lock(p + "job", ttl=PATIENCE)
    with ThreadPoolExecutor(1) as other:
        assert lock.acquire()
        assert db.put(p, "", fence=lock) > lock.token
        assert not other.submit(lock.acquire, blocking=False).result()
        error = other.submit(lock.release).exception()
        assert isinstance(error, RuntimeError)
        assert isinstance(error, metcd.LockLost), "programs for 0.4.0 catch this class"
        db.delete_prefix(p)
        assert other.submit(lock.acquire, blocking_timeout=PATIENCE).result()
        for action in (lambda: db.put(p, "", fence=lock), lock.release):
            with pytest.raises(metcd.LockLost):
                action()
        with pytest.raises(RuntimeError, match="another thread"):
            lock.release()
        other.submit(lock.release).result()
    for _ in range(2):
        with lock:
            assert lock.held
    assert not lock.held


def test_another_thread_fences_and_releases(db: metcd.Client, p: str) -> None:
    lock = db.lock(p + "job", ttl=PATIENCE)
    with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
        assert first.submit(lock.acquire).result()
        assert second.submit(db.put, p, "", fence=lock).result() > lock.token
        assert not lock.held, "this thread must not skip its own acquisition"
        second.submit(lock.release).result()

        assert second.submit(lock.acquire).result()
        with pytest.raises(RuntimeError, match="another thread"):
            first.submit(db.put, p, "with the token of a successor", fence=lock).result()
        first.submit(lock.release).result()
        assert db.leader(lock.name) is None


async def test_former_holder_does_not_get_the_lock_of_its_successor(adb: metcd.AsyncClient, p: str) -> None:
    lock = adb.lock(p + "job", ttl=PATIENCE)
    assert await lock.acquire()
    await asyncio.create_task(lock.release())
    assert await asyncio.create_task(lock.acquire())
    assert not lock.held
    with pytest.raises(metcd.LockLost):
        await lock.release()
    await asyncio.create_task(lock.release())


def test_holder_without_its_permission_notices_its_eviction(cluster: Cluster, db: metcd.Client, p: str) -> None:
    token = cluster.new_token("heidi", "readwrite", p)
    with metcd.Client(cluster.urls(), token=token, cacert=cluster.cacert, timeout=PATIENCE) as holder:
        with pytest.raises(metcd.LockLost), holder.lock(p + "job", ttl=3600) as lock:
            cluster.new_token("heidi", "readwrite", "other/")
            db.delete_prefix(p)
            is_noticed = lock.wait_lost(PATIENCE)
        assert is_noticed


async def test_rejected_watch_is_no_loss(proxy: Proxy, p: str) -> None:
    async def without_watches(request: web.Request) -> web.StreamResponse:
        return await (problem(403, "permission_denied") if request.path == "/v1/watch" else proxy.forward)(request)

    proxy.fault = without_watches
    async with proxy.client() as db, db.lock(p + "job", ttl=3600) as lock:
        await eventually(lambda: sum(request.path == "/v1/watch" for request in proxy.requests) > 1)
        assert lock.held


async def test_acquisition_outlives_its_task(adb: metcd.AsyncClient, p: str) -> None:
    lock = adb.lock(p + "job", ttl=PATIENCE)
    assert await asyncio.create_task(lock.acquire())
    assert not await asyncio.create_task(lock.acquire(blocking=False))
    await adb.put(p, "", fence=lock)
    await lock.release()
    assert await adb.leader(lock.name) is None


async def test_garbage_collection_releases_no_lock(db: metcd.Client, adb: metcd.AsyncClient, p: str) -> None:
    first = db.lock(p + "a", ttl=PATIENCE).__enter__()
    second = await adb.lock(p + "b", ttl=PATIENCE).__aenter__()
    gc.collect()
    for lock in (first, second):
        await adb.put(p, "", fence=lock)
        assert lock.held


async def test_outage_delays_neither_a_cancellation_nor_the_end_of_a_wait(proxy: Proxy, p: str) -> None:
    async with proxy.client(timeout=300) as db:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as limit, db.lock(p + "job", ttl=3600):
                proxy.fault = proxy.hang
                limit.reschedule(0)
                await asyncio.Future()
        with pytest.raises(metcd.Unavailable):
            async with db.lock(p + "job", wait=0.1):
                pytest.fail("two holders")


async def test_failed_contender_does_not_get_the_lock_of_another_task(adb: metcd.AsyncClient, p: str) -> None:
    mutex = adb.lock(p + "lock")

    async def contend() -> None:
        assert not await mutex.acquire(blocking=False)
        assert not mutex.held
        with pytest.raises(RuntimeError, match="another task"):
            await adb.put(p, "", fence=mutex)
        with pytest.raises(RuntimeError, match="another task"):
            await mutex.release()

    assert await mutex.acquire()
    await asyncio.create_task(contend())
    await mutex.release()


async def test_short_wait_leaves_a_hung_member(plain: str, p: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as hung:
        endpoints = [f"http://127.0.0.1:{hung.getsockname()[1]}", plain]
        async with metcd.AsyncClient(endpoints, token="", timeout=60) as db, db.lock(p + "lock", wait=1) as lock:
            assert lock.held
