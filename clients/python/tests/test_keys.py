"""Keys, lists and transactions."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from aiohttp import web
from harness import Cluster, Proxy, until

import metcd
from metcd import Compare, Delete, Get, Put


def test_put_get_delete(db: metcd.Client, p: str) -> None:
    first, second = db.put(p, "one"), db.put(p, '{"ä": 2}')
    kv = db.get(p)
    assert kv == metcd.KeyValue(p, '{"ä": 2}'.encode(), first, second, 2, None)
    assert (kv.text, kv.json()) == ('{"ä": 2}', {"ä": 2})
    assert db.get(p, revision=first) == db.list(p, revision=first)[p] != kv
    assert (db.delete(p), db.delete(p), db.get(p)) == (True, False, None)


def test_keys_and_values_can_contain_any_byte(db: metcd.Client, p: str) -> None:
    everything = bytes(range(256))
    for suffix in (everything, b"a b", b"a+b", b"%41", b"../x", b"/./", b"?a=b#c&d", "ä\u2028".encode()):
        key = p.encode() + suffix
        with db.watch(key) as events:
            db.put(key, everything)
            event = events.next()
        assert event.kv.key.encode(errors="surrogateescape") == key
        assert event.kv.value == everything
        assert db.get(event.kv.key) == db.list(key)[key] == event.kv
        assert db.txn([Compare(key, "value", "=", everything)], then=[Get(event.kv.key)]).kvs == {event.kv.key: event.kv}
        assert db.delete_prefix(key) == 1
    for name in (".", "..", "status", "/", "v1/kv"):
        db.put(name, "")
        assert name in db.list(name)
        assert db.delete(name)


def test_compare_and_swap_loses_no_update(db: metcd.Client, p: str) -> None:
    def increment(_: int) -> None:
        while True:
            kv = db.get(p)
            with suppress(metcd.Conflict):
                db.put(p, str(int(kv.text) + 1 if kv else 1), if_revision=kv.mod_revision if kv else 0)
                return

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(increment, range(12)))
    kv = db.list(p)[p]
    assert kv.text == "12"
    assert not db.create(p, "again")
    with pytest.raises(metcd.Conflict):
        db.delete(p, if_revision=kv.mod_revision - 1)
    assert db.delete(p, if_revision=kv.mod_revision)
    with pytest.raises(metcd.Conflict):
        db.delete(p, if_revision=kv.mod_revision)


def test_key_with_a_ttl_expires(db: metcd.Client, p: str) -> None:
    assert db.create(p, "", ttl=0.05)
    until(lambda: db.get(p) is None)


def test_transaction_runs_one_branch(db: metcd.Client, p: str) -> None:
    def run() -> metcd.TxnResult:
        empty = Compare(p, "version", "=", 0, prefix=True)
        return db.txn([empty], then=[Put(p + "a", "1"), Put(p + "b", b"\xff")], otherwise=[Get(p, prefix=True), Delete(p, prefix=True)])

    first, second = run(), run()
    assert (bool(first), first.kvs, first.deleted) == (True, {}, 0)
    assert (bool(second), second.deleted, second.truncated, second.revision) == (False, 2, False, first.revision + 1)
    assert [kv.value for kv in second.kvs.values()] == [b"1", b"\xff"]


async def test_list_has_one_revision_even_if_it_is_compacted_between_pages(
    cluster: Cluster, adb: metcd.AsyncClient, proxy: Proxy, p: str
) -> None:
    keys = [f"{p}{number:04}" for number in range(1100)]
    await asyncio.gather(*(adb.txn(then=[Put(key, "") for key in keys[start::11]]) for start in range(11)))

    async def compact(request: web.Request) -> web.StreamResponse:
        await adb.delete(keys[0])
        cluster.compact()
        return await proxy.forward(request)

    proxy.faults = [proxy.forward, compact]
    async with proxy.client() as db:
        assert list(await db.list(p)) == keys[1:]
    assert await adb.delete_prefix(p) == 1099


async def test_more_concurrent_requests_than_connections(adb: metcd.AsyncClient, p: str) -> None:
    revisions = await asyncio.gather(*(adb.put(p, "") for _ in range(150)))
    assert len(set(revisions)) == 150


def test_invalid_arguments_name_the_mistake(db: metcd.Client, p: str) -> None:
    with pytest.raises(TypeError, match="not int"):
        db.put(p, 1)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="pass operations in then"):
        db.txn([Put(p, "")])  # type: ignore[list-item]
    with pytest.raises(ValueError, match="key is empty"):
        db.delete("")
    with pytest.raises(ValueError, match="prefix is empty"):
        db.delete_prefix("")
    with pytest.raises(ValueError, match="ttl must be"):
        db.put(p, "", ttl=0)
    with pytest.raises(metcd.Error) as error:
        db.put(p * 500, "")
    assert (type(error.value), error.value.code, error.value.status) == (metcd.Error, "key_too_large", 400)


def test_list_limit_spans_pages(db: metcd.Client, p: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("metcd._keys._PAGE_KEYS", 2)
    db.txn(then=[metcd.Put(p + name, "") for name in "abcd"])
    assert [(len(found), found.more) for found in (db.list(p, limit=limit) for limit in (3, 4, 5))] == [(3, True), (4, False), (4, False)]
