"""Leases, their renewal and their loss."""

import asyncio
import time

import pytest
from aiohttp import web
from harness import PATIENCE, Cluster, Proxy, eventually, problem, until

import metcd


def test_block_owns_the_attached_keys(db: metcd.Client, p: str) -> None:
    with db.lease(PATIENCE) as lease:
        db.put(p + "a", "", lease=lease)
        db.txn(then=[metcd.Put(p + "b", "", lease=lease.id)])
        assert [kv.lease for kv in db.list(p).values()] == [lease.id, lease.id]
        assert lease.held
        assert not lease.wait_lost(0.01)
    assert (len(db.list(p)), lease.held) == (0, False)
    with pytest.raises(metcd.LeaseLost):
        db.put(p, "", lease=lease)


def test_revocation_is_reported_to_a_thread(cluster: Cluster, db: metcd.Client) -> None:
    with pytest.raises(metcd.LeaseLost, match="lease_not_found"), db.lease(3) as lease:
        cluster.call("DELETE", f"/v1/leases/{lease.id}")
        assert lease.wait_lost()


async def test_block_is_cancelled_if_renewals_hang(proxy: Proxy) -> None:
    async with proxy.client() as db:
        with pytest.raises(metcd.LeaseLost, match="not renewed in time"):
            async with db.lease(1):
                proxy.fault = proxy.hang
                await asyncio.Future()
    task = asyncio.current_task()
    assert task
    assert not task.cancelling()


async def test_blocked_event_loop_sees_the_loss_before_any_timer_runs(adb: metcd.AsyncClient) -> None:
    with pytest.raises(metcd.LeaseLost):
        async with adb.lease(1) as lease:
            time.sleep(1)  # noqa: ASYNC251
            assert not lease.held


async def test_exception_of_the_block_is_not_replaced(adb: metcd.AsyncClient, p: str) -> None:
    with pytest.raises(TimeoutError, match="mine"):
        async with adb.lease(PATIENCE) as lease:
            await adb.put(p, "", lease=lease)
            raise TimeoutError("mine")
    assert await adb.get(p) is None


@pytest.mark.parametrize("access", ["readwrite", "write"])
def test_registration_survives_the_exit_of_a_second_worker(cluster: Cluster, db: metcd.Client, p: str, access: str) -> None:
    token = cluster.new_token(access, access, p)
    with metcd.Client(cluster.urls(), token=token, cacert=cluster.cacert, timeout=PATIENCE) as worker:
        with worker.register(p, "first", ttl=6) as first:
            with worker.register(p, "second", ttl=6):
                pass
            until(lambda: (kv := db.get(p)) and kv.text == "first" and first.registered)
        until(lambda: db.get(p) is None)


async def test_registration_writes_only_a_missing_key(adb: metcd.AsyncClient, proxy: Proxy, p: str) -> None:
    async def reject_puts(request: web.Request) -> web.StreamResponse:
        return await (problem(507, "quota_exceeded") if request.method == "PUT" else proxy.forward)(request)

    async with proxy.client() as db, db.register(p, "mine", ttl=3600) as registration:
        proxy.fault = reject_puts
        await adb.delete(p)
        await eventually(lambda: not registration.registered)
        await adb.put(p, "other")
        proxy.fault = proxy.forward
        await eventually(lambda: registration.registered)
        assert [kv.text for kv in (await adb.list(p)).values()] == ["other"]
