"""Tests typical use of aetcd, a grpcio client:
    python aetcd_test.py PORT"""

import asyncio
import sys

import aetcd


async def keys(client: aetcd.Client) -> None:
    await client.put(b"py/a", b"1")
    old = await client.put(b"py/a", b"2", prev_kv=True)
    assert old.prev_kv.value == b"1"
    await client.put(b"py/b", b"3")
    found = [(kv.key, kv.value) for kv in await client.get_prefix(b"py/", sort_order="descend")]
    assert found == [(b"py/b", b"3"), (b"py/a", b"2")], found
    assert await client.get(b"py/none") is None
    assert await client.replace(b"py/a", b"2", b"4")
    assert not await client.replace(b"py/a", b"2", b"5")
    assert (await client.delete_prefix(b"py/")).deleted == 2


async def leases(client: aetcd.Client) -> None:
    lease = await client.lease(100)
    await client.put(b"py/leased", b"1", lease=lease)
    assert await lease.keys() == [b"py/leased"]
    await lease.refresh()
    await lease.revoke()
    assert await client.get(b"py/leased") is None


async def watches(client: aetcd.Client) -> None:
    first = await client.put(b"py/w", b"0")
    watch = await client.watch_prefix(b"py/w", start_revision=first.header.revision)
    for value in (b"1", b"2"):
        await client.put(b"py/w", value)
    seen = []
    async for event in watch:
        seen.append(event.kv.value)
        if len(seen) == 3:
            await watch.cancel()
    assert seen == [b"0", b"1", b"2"], seen


async def locks(client: aetcd.Client) -> None:
    mine, other = client.lock(b"py/lock", ttl=100), client.lock(b"py/lock", ttl=100)
    assert await mine.acquire()
    assert not await other.acquire(timeout=0)
    await mine.release()
    assert await other.acquire()
    await other.release()


async def main() -> None:
    async with aetcd.Client(host="localhost", port=int(sys.argv[1])) as client:
        for test in (keys, leases, watches, locks):
            await asyncio.wait_for(test(client), 60)
            print("ok    ", "aetcd:", test.__name__)


asyncio.run(main())
