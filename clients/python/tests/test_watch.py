"""Watches and mirrors."""

import asyncio
import json
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest
from aiohttp import web
from harness import PATIENCE, Cluster, Proxy, eventually, problem, until

import metcd
from metcd._keys import list_keys
from metcd._portal import Portal


def test_watch_starts_with_its_block_or_at_a_revision(db: metcd.Client, p: str) -> None:
    first = db.put(p + "a", "1")
    with db.watch(p, prefix=True, prev=True) as new, db.watch(p + "a", from_revision=first) as old:
        with pytest.raises(TimeoutError):
            new.next(timeout=0.01)
        result = db.txn(then=[metcd.Delete(p + "a"), metcd.Put(p + "b", "x" * 1_000_000)])
        deletion, put = next(new), next(new)
        assert (deletion.type, deletion.revision, deletion.prev) == ("delete", result.revision, next(old).kv)
        assert (put.type, put.revision, put.prev, len(put.kv.value)) == ("put", result.revision, None, 1_000_000)
    with pytest.raises(metcd.Closed):
        new.next()


def past_revisions(db: metcd.Client, p: str, count: int) -> list[int]:
    return [db.put(p, str(number)) for number in range(count)]


def test_received_events_need_no_change_of_threads(db: metcd.Client, p: str, monkeypatch: pytest.MonkeyPatch) -> None:
    result = db.txn(then=[metcd.Put(f"{p}{number:02}", "") for number in range(50)])
    with db.watch(p, prefix=True, from_revision=result.revision) as events:
        keys = [next(events).kv.key]
        with monkeypatch.context() as patch:
            patch.delattr(Portal, "call")
            keys += [next(events).kv.key for _ in range(49)]
    assert keys == list(db.list(p))


def test_threads_share_the_events_of_a_watch(db: metcd.Client, p: str) -> None:
    revisions = past_revisions(db, p, 40)
    with db.watch(p, from_revision=revisions[0]) as events, ThreadPoolExecutor(4) as threads:
        shares = list(threads.map(lambda _: [events.next(PATIENCE).revision for _ in range(10)], range(4)))
    assert all(share == sorted(share) for share in shares)
    assert sorted(revision for share in shares for revision in share) == revisions


@pytest.mark.parametrize("closes_client", [False, True])
def test_close_discards_received_events(db: metcd.Client, p: str, closes_client: bool) -> None:
    result = db.txn(then=[metcd.Put(p + name, "") for name in "abc"])
    with db.watch(p, prefix=True, from_revision=result.revision) as events:
        next(events)
        if closes_client:
            db.close()
            with pytest.raises(metcd.Closed):
                next(events)
    with pytest.raises(metcd.Closed):
        next(events)


async def test_closed_asyncio_client_ends_its_watch(db: metcd.Client, adb: metcd.AsyncClient, p: str) -> None:
    async with adb.watch(p, from_revision=past_revisions(db, p, 3)[0]) as events:
        await events.next()
        await adb.aclose()
        with pytest.raises(metcd.Closed):
            await events.next(PATIENCE)


async def test_busy_reader_lets_other_tasks_run(db: metcd.Client, adb: metcd.AsyncClient, p: str) -> None:
    revisions = past_revisions(db, p, 5)
    async with adb.watch(p, from_revision=revisions[0]) as events:
        await events.next()
        for revision in revisions[1:]:
            time.sleep(0.02)  # noqa: ASYNC251
            has_run = asyncio.Event()
            asyncio.get_running_loop().call_soon(has_run.set)
            assert (await events.next()).revision == revision
            assert has_run.is_set()


async def test_events_before_an_error_message_are_delivered_once(adb: metcd.AsyncClient, proxy: Proxy, p: str) -> None:
    revisions = [await adb.put(p, str(number)) for number in range(3)]
    changes = [{"type": "change", "revision": one, "events": [{"type": "put", "kv": {"key": p, "mod_revision": one}}]} for one in revisions]
    lines = [*changes[:2], {"type": "error", "code": "no_leader"}, changes[0]]
    cluster = (await list_keys(adb._transport, p)).cluster or ""

    async def respond(_request: web.BaseRequest) -> web.Response:
        headers = {"Metcd-Revision": str(revisions[0] - 1), "Metcd-Cluster": cluster}
        return web.Response(text="".join(json.dumps(line) + "\n" for line in lines), headers=headers)

    proxy.faults = [respond]
    async with proxy.client() as db, db.watch(p, from_revision=revisions[0]) as events:
        assert [(await events.next(PATIENCE)).revision for _ in revisions] == revisions


async def test_revision_above_the_memory_fails_a_watch(adb: metcd.AsyncClient, proxy: Proxy, p: str) -> None:
    revision = await adb.put(p, "")
    lines = [{"type": "open", "revision": revision}, {"type": "error", "code": "quota_exceeded"}]
    headers = {"Metcd-Revision": str(revision), "Metcd-Cluster": "1"}

    async def respond(_request: web.BaseRequest) -> web.Response:
        return web.Response(text="".join(json.dumps(line) + "\n" for line in lines), headers=headers)

    proxy.faults = [respond]
    async with proxy.client() as db, db.watch(p) as events:
        with pytest.raises(metcd.Error, match="quota_exceeded"):
            await events.next(PATIENCE)


async def test_truncated_event_is_delivered_once(adb: metcd.AsyncClient, proxy: Proxy, p: str) -> None:
    proxy.faults = [partial(proxy.forward, cut_at=b"first"), problem(503, "no_leader"), partial(proxy.forward, cut_at=b"third")]
    async with proxy.client() as db, db.watch(p) as events:
        for value in ("first", "second", "third", "fourth"):
            await adb.put(p, value)
        assert [(await events.next()).kv.text for _ in range(4)] == ["first", "second", "third", "fourth"]
    assert len(proxy.requests) == 4


async def test_cancelled_waits_lose_no_event(adb: metcd.AsyncClient, p: str) -> None:
    async with adb.watch(p) as events:
        writes = asyncio.gather(*(adb.put(p, "") for _ in range(30)))
        revisions: list[int] = []
        async with asyncio.timeout(PATIENCE):
            while len(revisions) < 30:
                with suppress(TimeoutError):
                    revisions.append((await asyncio.wait_for(anext(events), 0.001)).revision)
        assert revisions == sorted(await writes)


async def test_compaction_ends_a_watch_but_not_a_mirror(cluster: Cluster, adb: metcd.AsyncClient, proxy: Proxy, p: str) -> None:
    await adb.put(p + "deleted", "")
    async with proxy.client() as db, db.watch(p, prefix=True) as events, db.mirror(p) as mirror:
        proxy.fault = proxy.disconnect
        await proxy.disconnect_all()
        await eventually(lambda: not mirror.connected)
        await adb.txn(then=[metcd.Delete(p + "deleted"), metcd.Put(p + "new", "")])
        cluster.compact()
        snapshots = mirror.snapshots()
        assert list(await snapshots.next()) == [p + "deleted"]

        proxy.fault = proxy.forward
        assert list(await snapshots.next()) == [p + "new"]
        await adb.put(p + "newer", "")
        assert await snapshots.next() == await adb.list(p)
        assert mirror.connected
        with pytest.raises(metcd.Compacted):
            await events.next()


def test_mirror_shows_entire_transactions(db: metcd.Client, p: str) -> None:
    with db.mirror(p) as mirror:
        empty = mirror.snapshot()
        for number in range(20):
            result = db.txn(then=[metcd.Put(p + name, str(number)) for name in "ab"])
            assert len({kv.value for kv in mirror.values()}) <= 1
        last = next(snapshot for snapshot in mirror.snapshots() if snapshot.revision == result.revision)
        assert dict(mirror) == last == db.list(p)
        assert (mirror[p + "a"].text, mirror.get(p + "c"), len(mirror), len(empty)) == ("19", None, 2, 0)
        db.delete(p + "a")
        until(lambda: p + "a" not in mirror)
    with pytest.raises(metcd.Closed):
        mirror.get(p + "b")


def test_revoked_permission_is_raised_instead_of_stale_data(cluster: Cluster, p: str) -> None:
    with (
        metcd.Client(cluster.urls(), token=cluster.new_token("carol", "read", p), cacert=cluster.cacert) as db,
        db.mirror(p) as mirror,
        db.watch(p) as events,
    ):
        cluster.new_token("carol", "read", "other/")
        cluster.call("PUT", f"/v1/kv/{p}", "secret")
        with pytest.raises(metcd.PermissionDenied):
            events.next()
        with pytest.raises(metcd.PermissionDenied):
            list(mirror.snapshots())
        with pytest.raises(metcd.PermissionDenied):
            mirror.get(p)


async def test_close_ends_waiting_readers(adb: metcd.AsyncClient, p: str) -> None:
    async with adb.watch(p) as events, adb.mirror(p) as mirror:
        snapshots = mirror.snapshots()
        await snapshots.next()
        readers = asyncio.gather(events.next(), snapshots.next(), return_exceptions=True)
        await asyncio.sleep(0)
        await adb.aclose()
        assert [type(result) for result in await readers] == [metcd.Closed, metcd.Closed]


def is_readable(mirror: Mapping[str, metcd.KeyValue]) -> bool:
    with suppress(metcd.PermissionDenied):
        return len(mirror) > 0
    return False


async def test_mirrors_and_watches_resume_when_the_permission_returns(cluster: Cluster, adb: metcd.AsyncClient, p: str) -> None:
    token = cluster.new_token("frank", "read", p)
    await adb.put(p, "first")
    with metcd.Client(cluster.urls(), token=token, cacert=cluster.cacert) as db, db.mirror(p) as in_block:
        async with metcd.AsyncClient(cluster.urls(), token=token, cacert=cluster.cacert) as reader, reader.watch(p) as events:
            of_asyncio = await reader.mirror(p).open()
            mirrors = (db.mirror(p).open(), in_block, of_asyncio)
            snapshots = of_asyncio.snapshots()
            await snapshots.next()

            cluster.new_token("frank", "read", "other/")
            await adb.put(p, "second")
            await eventually(lambda: not any(map(is_readable, mirrors)))
            for action in (events.next, snapshots.next, of_asyncio.open):
                with pytest.raises(metcd.PermissionDenied):
                    await action()

            cluster.new_token("frank", "read", p)
            await eventually(lambda: all(map(is_readable, mirrors)))
            assert [mirror[p].text for mirror in mirrors] == ["second"] * 3
            assert (await snapshots.next())[p].text == (await events.next()).kv.text == "second"


async def test_mirror_raises_a_rejection_until_it_has_loaded_again(adb: metcd.AsyncClient, proxy: Proxy, p: str) -> None:
    async with proxy.client(timeout=1) as db:
        mirror = db.mirror(p)
        while not mirror.connected:
            with suppress(metcd.Unavailable):
                await mirror.open()
        proxy.fault = problem(401, "unauthenticated")
        await proxy.disconnect_all()
        with pytest.raises(metcd.Unauthenticated):
            async for _ in mirror.snapshots():
                pass
        proxy.fault = proxy.disconnect
        with pytest.raises(metcd.Unauthenticated):
            await mirror.open()
        await adb.put(p, "")
        proxy.fault = proxy.forward
        await eventually(lambda: mirror.connected)
        assert p in mirror


async def test_watch_and_mirror_require_the_cluster_header(proxy: Proxy, p: str) -> None:
    proxy.dropped_headers.add("metcd-cluster")
    async with proxy.client() as db:
        assert not await db.list(p)
        for block in (db.watch(p), db.mirror(p)):
            with pytest.raises(metcd.Error, match=f"{proxy.url} has no header Metcd-Cluster"):
                async with block:
                    pass
