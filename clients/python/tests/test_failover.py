"""Members that crash, hang or lose their quorum. The client always starts at the member that fails."""

import asyncio
import itertools
import os
from contextlib import closing
from http.client import HTTPSConnection

import pytest
from harness import PATIENCE, Cluster, eventually

import metcd


async def test_leader_crashes_under_load(cluster: Cluster, p: str) -> None:
    tokens: list[int] = []
    inside, is_over = 0, False

    async def contend() -> None:
        nonlocal inside
        while not is_over:
            async with db.lock(p + "lock", ttl=PATIENCE) as lock:
                inside += 1
                assert inside == 1
                await db.put(p + "data", str(lock.token), fence=lock)
                tokens.append(lock.token)
                inside -= 1

    async def progress() -> None:
        goal = len(tokens) + 8
        await eventually(lambda: len(tokens) >= goal or contenders.done())

    async with (
        metcd.AsyncClient(cluster.urls(cluster.leader_now()), cacert=cluster.cacert, timeout=PATIENCE) as db,
        db.watch(p + "data") as events,
        db.mirror(p) as mirror,
    ):
        contenders = asyncio.gather(*(contend() for _ in range(4)))
        for _ in range(2):
            await progress()
            with cluster.crashed(cluster.leader_now()):
                await progress()
        is_over = True
        await contenders
        assert all(earlier < later for earlier, later in itertools.pairwise(tokens))
        assert [int((await events.next()).kv.text) for _ in tokens] == tokens
        final = await db.list(p)
        assert [kv.version for kv in final.values()] == [len(tokens)]
        await eventually(lambda: mirror.snapshot() == final)


async def test_member_hangs(cluster: Cluster, p: str) -> None:
    hung = cluster.follower_now()
    healthy = (hung + 1) % 3
    resumed = asyncio.Event()

    def client(first: int) -> metcd.AsyncClient:
        return metcd.AsyncClient(cluster.urls(first), cacert=cluster.cacert, timeout=6)

    async def wait_for_lock() -> None:
        async with waiter.lock(p + "queue", ttl=PATIENCE) as lock:
            await waiter.put(p + "b", "", fence=lock)
            await resumed.wait()
            await waiter.put(p + "c", "", fence=lock)

    async with (
        client(healthy) as other,
        client(hung) as writer,
        client(hung) as reader,
        client(hung) as waiter,
        client(hung) as holder,
        reader.mirror(p) as mirror,
        holder.lease(6) as lease,
    ):
        expiry = asyncio.create_task(lease.wait_lost(6.5))
        async with other.lock(p + "queue", ttl=PATIENCE):
            waiting = asyncio.create_task(wait_for_lock())
            await eventually(lambda: cluster.waiting(p + "queue", healthy))
            hang = cluster.hanging(hung)
            hang.__enter__()
        try:
            assert await writer.create(p + "a", "")
            await eventually(lambda: p + "a" in mirror and p + "b" in mirror)
            assert not await expiry
        finally:
            await asyncio.to_thread(hang.__exit__, None, None, None)
        # The member now processes its old requests, which must have no effect.
        await asyncio.to_thread(cluster.call, "PUT", "/v1/kv/filler", "", hung)
        resumed.set()
        await waiting
        assert (await other.list(p))[p + "a"].version == 1


async def test_quorum_loss(cluster: Cluster, p: str) -> None:
    survivor = cluster.follower_now()
    async with metcd.AsyncClient(cluster.url(survivor), cacert=cluster.cacert, timeout=2) as db, db.mirror(p) as mirror:
        with cluster.crashed((survivor + 1) % 3, (survivor + 2) % 3):
            await eventually(lambda: not mirror.connected)
            with pytest.raises((metcd.Unavailable, metcd.OutcomeUnknown), match=cluster.url(survivor)):
                await db.put("filler", "")
            assert len(mirror) == len(await db.list(p, serializable=True)) == 0
            assert await db.get(p, serializable=True) is None
            # A browser behind a TCP balancer could not leave this member otherwise.
            with closing(HTTPSConnection("127.0.0.1", cluster.client_ports[survivor])) as connection:
                connection.request("GET", "/v1/kv?timeout=10ms", headers={"Authorization": f"Bearer {os.environ['METCD_TOKEN']}"})
                with connection.getresponse() as response:
                    assert response.will_close
        cluster.call("PUT", f"/v1/kv/{p}", "")
        await eventually(lambda: p in mirror)
