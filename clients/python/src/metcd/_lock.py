"""Locks and elections. Each acquisition has its own lease, which identifies its retries. The revocation releases the lock."""

import asyncio
import json
import math
import os
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Protocol

from ._errors import Compacted, Error, LeaseLost, LockBusy, LockLost, Unavailable
from ._keys import Changes, get_key
from ._lease import AsyncHeld, Keeper, kept
from ._model import Json, read_field, to_bytes, to_key
from ._stream import RECONNECT_PAUSE, AsyncFeed, Stream, feed_of
from ._transport import UNSUPPORTED, Request, Transport, escape, log, require_number

# The maximum of the HTTP API is 24 h.
_MAX_WAIT = 24 * 3600 - 1
# Most locks are released sooner, and need no connection for a watch.
_WATCH_AFTER = 0.1


class Fence(Protocol):
    """A `Lock`, an `AsyncLock`, or any object with the name and the fencing token of a lock."""

    @property
    def name(self) -> str: ...

    @property
    def token(self) -> int: ...


def fence_params(fence: Fence | None) -> dict[str, str | int]:
    if fence is None:
        return {}
    if not hasattr(fence, "token"):
        raise TypeError(f"fence must be the lock of a `with` block, not {type(fence).__name__}")
    return {"lock": fence.name, "fencing_token": fence.token}


@dataclass(frozen=True, slots=True)
class Leader:
    """The leader of an election, or the holder of a lock."""

    value: bytes
    token: int

    @property
    def text(self) -> str:
        """The value, decoded as UTF-8."""
        return self.value.decode()


class AsyncLock(AsyncHeld):
    """The result of `AsyncClient.lock` and `AsyncClient.elect`. The fencing token `token` increases with each holder."""

    def __init__(self, keeper: Keeper, name: str, token: int) -> None:
        super().__init__(keeper, f"the lock {name!r}", LockLost)
        self.name = name
        self.token = token


def describe_process() -> str:
    """Returns the value that `metcd lock` also uses."""
    return json.dumps({"host": socket.gethostname(), "pid": os.getpid(), "since": datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")})


def _path(collection: str, name: str | bytes) -> str:
    if not name or to_bytes(name).endswith(b"/"):
        raise ValueError(f"the name of a lock or election must not be empty or end with '/': {name!r}")
    return f"/v1/{collection}/{escape(name)}"


@asynccontextmanager
async def holding(transport: Transport, name: str | bytes, value: str | bytes, ttl: float, wait: float | None) -> AsyncIterator[AsyncLock]:
    require_number(wait or 0, "wait")
    if wait is not None and not wait >= 0:
        raise ValueError(f"wait must be None or at least 0 seconds, not {wait}")
    path, body = _path("locks", name), to_bytes(value)
    give_up_at = math.inf if wait is None else time.monotonic() + wait
    has_queued = False
    while True:
        entry = None
        try:
            async with kept(transport, ttl) as keeper:
                has_queued = True
                entry = await _acquire(transport, keeper, path, body, give_up_at)
                lock = AsyncLock(keeper, to_key(name), entry["fencing_token"])
                watcher = transport.spawn(_end_after_eviction(transport, keeper, read_field(entry, "key"), lock.token))
                try:
                    async with keeper.cancelling():
                        yield lock
                    lock.check()
                finally:
                    watcher.cancel()
            if keeper.deleted == 0:
                raise LockLost(f"the lock {lock.name!r} was lost before its release: its key was deleted")
            return
        except (Unavailable, LeaseLost, LockBusy) as error:
            if entry is not None:
                raise
            if has_queued and time.monotonic() < give_up_at and error.code not in UNSUPPORTED:
                log.warning("the place in the queue of %r is lost, queuing again: %s", name, error)
                await asyncio.sleep(RECONNECT_PAUSE)
            elif isinstance(error, LockBusy | Unavailable):
                raise
            else:
                raise Unavailable(f"the lock {name!r} was not acquired: {error}", error.code, error.status) from error


async def _acquire(transport: Transport, keeper: Keeper, path: str, value: bytes, give_up_at: float) -> Json:
    request = Request("POST", path, {"lease": keeper.id}, value, wait_until=min(give_up_at, time.monotonic() + _MAX_WAIT))
    async with keeper.cancelling():
        response = await transport.send(request)
    if keeper.reason:
        raise LeaseLost(f"lease {keeper.id} is lost: {keeper.reason}")
    return response.json()


async def _end_after_eviction(transport: Transport, keeper: Keeper, key: bytes, token: int) -> None:
    """Reports the deletion of the holder's key, or a put without its lease. A renewal of the lease reveals neither."""
    while True:
        await asyncio.sleep(_WATCH_AFTER)
        changes = Changes(transport, key, prefix=False, from_revision=None)
        try:
            await changes.connect()
            kv = await get_key(transport, key, None)
            while kv and kv.create_revision == token and kv.lease == keeper.id:
                (event,) = await changes.next()
                kv = event.kv if event.type == "put" else None
            return keeper.end("its key was deleted")
        except (Unavailable, Compacted):
            continue
        except Error as error:
            return keeper.end(str(error))
        finally:
            changes.stream.disconnect()


def _leader(source: Json) -> Leader | None:
    entry = source["leader"]
    return entry and Leader(read_field(entry, "value"), entry["fencing_token"])


async def get_leader(transport: Transport, name: str | bytes) -> Leader | None:
    return _leader((await transport.send(Request("GET", _path("elections", name)))).json())


@asynccontextmanager
async def observing(transport: Transport, name: str | bytes) -> AsyncIterator[AsyncFeed[Leader | None]]:
    request = Request("GET", _path("elections", name), {"observe": "true"}, stream=True, urgent=True)
    stream = Stream(transport, lambda: request, f"the observer of {name!r}")
    last: list[Leader | None] = []

    async def fetch() -> list[Leader | None]:
        nonlocal last
        # Each reconnect repeats the current leader.
        while (current := [_leader(await stream.next())]) == last:
            pass
        last = current
        return current

    await stream.connect()
    async with feed_of(transport, stream, fetch) as feed:
        yield feed
