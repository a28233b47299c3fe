"""The jobs of interfaces.py with the Python clients. usage: interfaces_driver.py sync|asyncio JOB KEY COUNT"""

import asyncio
import json
import sys
from collections.abc import Iterator
from itertools import islice

import metcd  # type: ignore[import-not-found]

# etcd's default limit of the operations in a transaction.
BATCH = 128
write = sys.stdout.buffer.write


def show(kv: metcd.KeyValue) -> None:
    write(b"%s\n%s\n" % (kv.key.encode(), kv.value))


def puts() -> Iterator[metcd.Put]:
    return (metcd.Put(entry["key"], entry["value"]) for entry in map(json.loads, sys.stdin))


def batches() -> Iterator[list[metcd.Put]]:
    rest = puts()
    while batch := list(islice(rest, BATCH)):
        yield batch


def differences(stored: metcd.Snapshot) -> list[metcd.Operation]:
    values = {key: kv.text for key, kv in stored.items()}
    changed = [put for put in puts() if values.pop(put.key, None) != put.value]
    return [*changed, *map(metcd.Delete, values)]


def unchanged(prefix: str, stored: metcd.Snapshot) -> list[metcd.Compare]:
    return [metcd.Compare(prefix, "mod_revision", "<", stored.revision + 1, prefix=True)]


def run(job: str, key: str, count: int) -> None:
    with metcd.Client(timeout=60) as db:
        match job:
            case "get":
                for _ in range(count):
                    write(db.get(key).value + b"\n")
            case "put":
                value = sys.stdin.buffer.read()
                for _ in range(count):
                    db.put(key, value)
            case "list":
                for kv in db.list(key).values():
                    show(kv)
            case "watch":
                with db.watch(key, prefix=True, from_revision=int(input())) as events:
                    for _ in range(count):
                        show(next(events).kv)
            case "txn":
                db.txn([metcd.Compare(key, "version", "=", 0)], then=puts())
            case "lock":
                for _ in range(count):
                    with db.lock(key, ttl=60):
                        pass
            case "import":
                for batch in batches():
                    db.txn(then=batch)
            case "sync":
                stored = db.list(key)
                db.txn(unchanged(key, stored), then=differences(stored))


async def run_async(job: str, key: str, count: int) -> None:
    async with metcd.AsyncClient(timeout=60) as db:
        match job:
            case "get":
                for _ in range(count):
                    write((await db.get(key)).value + b"\n")
            case "put":
                value = sys.stdin.buffer.read()
                for _ in range(count):
                    await db.put(key, value)
            case "list":
                for kv in (await db.list(key)).values():
                    show(kv)
            case "watch":
                async with db.watch(key, prefix=True, from_revision=int(input())) as events:
                    for _ in range(count):
                        show((await anext(events)).kv)
            case "txn":
                await db.txn([metcd.Compare(key, "version", "=", 0)], then=puts())
            case "lock":
                for _ in range(count):
                    async with db.lock(key, ttl=60):
                        pass
            case "import":
                for batch in batches():
                    await db.txn(then=batch)
            case "sync":
                stored = await db.list(key)
                await db.txn(unchanged(key, stored), then=differences(stored))


if __name__ == "__main__":
    style, job, key, count = sys.argv[1:]
    if style == "sync":
        run(job, key, int(count))
    else:
        asyncio.run(run_async(job, key, int(count)))
