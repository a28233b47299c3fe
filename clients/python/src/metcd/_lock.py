"""Locks and elections. Each acquisition has its own lease, which identifies its retries. The revocation releases the lock."""

import asyncio
import json
import math
import os
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Protocol

from ._errors import Error, LeaseLost, LockBusy, LockLost, Unavailable
from ._keys import wait_while
from ._lease import AsyncHeld, Keeper, grant
from ._model import Json, read_field, to_bytes, to_key
from ._stream import RECONNECT_PAUSE, AsyncFeed, Stream, feed_of
from ._transport import UNSUPPORTED, Request, Response, Transport, escape, log, require_number

# The seconds of one request of a waiter. A proxy ends a silent request, and a hung member delays the waiter for this time.
_POLL = 5
# Without a response, an acquisition fails this number of seconds after `wait`. A short wait still has time for an election.
_OVERTIME = 1.5
_MIN_LIMIT = 3
# Most locks are released sooner, and need no connection for a watch.
_WATCH_AFTER = 0.1
_WATCH_RETRY = 1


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
    """One acquisition of a lock or a leadership. The fencing token `token` increases with each holder."""

    def __init__(self, keeper: Keeper, name: str, token: int) -> None:
        super().__init__(keeper, f"the lock {name!r}", LockLost)
        self.name = name
        self.token = token

    async def _release(self, cause: BaseException | None = None) -> None:
        await super()._release(cause)
        if cause is None and self._keeper.deleted == 0:
            raise LockLost(f"the lock {self.name!r} was lost before its release: its key was deleted")


def describe_process() -> str:
    """Returns the value that `metcd lock` also uses."""
    return json.dumps({"host": socket.gethostname(), "pid": os.getpid(), "since": datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")})


def _path(collection: str, name: str | bytes) -> str:
    if not name or to_bytes(name).endswith(b"/"):
        raise ValueError(f"the name of a lock or election must not be empty or end with '/': {name!r}")
    return f"/v1/{collection}/{escape(name)}"


async def acquire(transport: Transport, name: str | bytes, value: str | bytes, ttl: float, wait: float | None) -> AsyncLock:
    require_number(wait or 0, "wait")
    if wait is not None and not wait >= 0:
        raise ValueError(f"wait must be None or at least 0 seconds, not {wait}")
    request = Request("POST", _path("locks", name), body=to_bytes(value), urgent=True)
    give_up_at = math.inf if wait is None else time.monotonic() + wait
    # A single try has the timeout of the client.
    limit = asyncio.timeout(max(wait + _OVERTIME, _MIN_LIMIT) if wait else None)
    try:
        async with limit:
            return await _contend(transport, to_key(name), request, ttl, give_up_at, limit)
    except TimeoutError:
        raise Unavailable(f"the lock {name!r} was not acquired: no member responded within wait") from None


async def _contend(transport: Transport, name: str, request: Request, ttl: float, give_up_at: float, limit: asyncio.Timeout) -> AsyncLock:
    """Joins the queue, and again with a new lease if the place is lost."""
    has_queued = False
    while True:
        try:
            # The attempts divide this time, so that a hung member cannot use up the limit.
            left = (limit.when() or math.inf) - asyncio.get_running_loop().time()
            keeper = await grant(transport, ttl, min(left, transport.settings.timeout))
            has_queued = True
            try:
                entry = await _wait_for_turn(transport, keeper, replace(request, params={"lease": keeper.id}), give_up_at)
            except LockBusy:
                # A slow revocation must not replace this result.
                if not limit.expired():
                    limit.reschedule(None)
                await keeper.release(asyncio.CancelledError())
                raise
            except BaseException as error:
                # The revocation would wait for the same members.
                if limit.expired():
                    keeper.end("no member responded")
                await keeper.release(error)
                raise
            keeper.spawn(_end_after_eviction(transport, keeper, read_field(entry, "key"), entry["fencing_token"]))
            return AsyncLock(keeper, name, entry["fencing_token"])
        except Error as error:
            can_recover = isinstance(error, LeaseLost) or _is_interruption(transport, error)
            if can_recover and has_queued and time.monotonic() < give_up_at:
                log.warning("the place in the queue of %r is lost, queuing again: %s", name, error)
                await asyncio.sleep(RECONNECT_PAUSE)
            elif isinstance(error, LeaseLost):
                raise Unavailable(f"the lock {name!r} was not acquired: {error}", error.code, error.status) from error
            else:
                raise


def _is_interruption(transport: Transport, error: Error) -> bool:
    return transport.is_temporary(error) and error.code not in UNSUPPORTED


async def _wait_for_turn(transport: Transport, keeper: Keeper, request: Request, give_up_at: float) -> Json:
    async with keeper.cancelling():
        while True:
            try:
                response = await _poll(transport, request, give_up_at)
                break
            except LockBusy:
                if time.monotonic() >= give_up_at:
                    raise
            except Error as error:
                if time.monotonic() >= give_up_at or not _is_interruption(transport, error):
                    raise
                await asyncio.sleep(RECONNECT_PAUSE)
    if keeper.reason:
        raise LeaseLost(f"lease {keeper.id} is lost: {keeper.reason}")
    return response.json()


async def _poll(transport: Transport, request: Request, give_up_at: float) -> Response:
    now = time.monotonic()
    if now >= give_up_at:
        return await transport.send(request)
    params = {**request.params, "keep_place": "true"}
    return await transport.send(replace(request, params=params, wait_until=min(give_up_at, now + _POLL)))


async def _end_after_eviction(transport: Transport, keeper: Keeper, key: bytes, token: int) -> None:
    """Reports the deletion of the holder's key, or a put without its lease. A renewal of the lease reveals neither."""
    await asyncio.sleep(_WATCH_AFTER)
    while True:
        try:
            await wait_while(transport, key, lambda kv: kv.create_revision == token and kv.lease == keeper.id)
            return keeper.end("its key was deleted")
        except Error as error:
            # A failed watch is no loss. The renewals show whether the lease still exists.
            log.debug("the key %r of a lock is not watched, retrying: %s", key, error)
        # A renewal also succeeds after an administrator has removed both the permission and the key.
        with suppress(Error):
            if await keeper.has_no_keys():
                return keeper.end("its key was deleted")
        await asyncio.sleep(_WATCH_RETRY)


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
    with feed_of(transport, stream, fetch) as feed:
        yield feed
