"""The asyncio client. The synchronous client runs the same methods."""

import ssl
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Self

from ._claim import AsyncClaim, AsyncMutex
from ._errors import Conflict, Error
from ._keys import Changes, get_key, key_path, list_keys
from ._lease import AsyncLease, grant
from ._lock import Fence, Leader, acquire, describe_process, fence_params, get_leader, observing
from ._mirror import AsyncMirror
from ._model import Event, KeyValue, Member, Snapshot, read_member, to_bytes, to_key
from ._registration import AsyncRegistration
from ._settings import File, Settings, read_settings
from ._stream import AsyncFeed, feed_of
from ._token import TokenFunction
from ._transport import Request, Transport, duration
from ._txn import Compare, HasId, Operation, TxnResult, lease_id, read_txn, write_txn
from ._unused import AsyncBlock


class BaseClient(ABC):
    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        token: str | TokenFunction | None = None,
        cacert: File | ssl.SSLContext | None = None,
        cert: File | None = None,
        key: File | None = None,
        timeout: float = 10,
    ) -> None:
        """Configures a client. The first request connects. The client ignores proxy variables, and logs to the logger `metcd`.

        Args:
            endpoints: The client URLs of the members. Default: `METCD_ENDPOINTS`, or `http://127.0.0.1:3379`.
                A string separates them with commas. `unix://PATH` is a Unix socket.
            token: Default: `METCD_TOKEN`, or the file of `METCD_TOKEN_FILE`. An empty string sends no token.
                If the token is rejected, a function is called again, and the file is read again.
                The function can be asynchronous, and can take up to 30 s.
            cacert: The file of the CA certificate, or an `ssl.SSLContext`. Default: `METCD_CACERT`, or the CAs of the system.
            cert: The file of a client certificate. Default: `METCD_CLIENT_CERT`.
            key: The file of its key. Default: `METCD_CLIENT_KEY`.
            timeout: The seconds for all attempts of one request, at most 300.
        """
        self._start(read_settings(endpoints, token, cacert, cert, key, timeout))

    @abstractmethod
    def _start(self, settings: Settings) -> None: ...


class AsyncClient(BaseClient):
    """A client for one event loop. Reads are linearizable by default, and each write is applied at most once.

    A cancelled write may still be applied. A cancelled waiter leaves the queue, and a cancelled holder releases its lock.
    During an outage, a cancellation waits up to 2 s for that release, and a `wait` above 0 raises `Unavailable` at most 3 s late.
    """

    def _start(self, settings: Settings) -> None:
        self._transport = Transport(settings)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Closes all connections. Leases and locks that are still held are reported as lost, and expire."""
        await self._transport.close()

    async def get(self, key: str | bytes, *, revision: int | None = None, serializable: bool = False) -> KeyValue | None:
        """Returns a key, or None if it does not exist. `revision` reads the past. `serializable` needs no quorum, and can be stale."""
        return await get_key(self._transport, key, revision, serializable)

    async def list(
        self, prefix: str | bytes, *, revision: int | None = None, limit: int | None = None, serializable: bool = False
    ) -> Snapshot:
        """Returns the keys that start with `prefix` at one revision: all, or the first `limit`. The other options are those of `get`."""
        listing = await list_keys(self._transport, prefix, revision, limit, serializable)
        return Snapshot(listing.kvs, listing.revision, listing.more)

    async def put(
        self,
        key: str | bytes,
        value: str | bytes,
        *,
        ttl: float | None = None,
        lease: HasId | int | None = None,
        if_revision: int | None = None,
        fence: Fence | None = None,
    ) -> int:
        """Writes a key and returns its new `mod_revision`.

        Args:
            ttl: Deletes the key after this number of seconds.
            lease: Deletes the key with this lease.
            if_revision: Raises `Conflict` unless the key has this `mod_revision`. 0 requires that the key does not exist.
            fence: Raises `LockLost` unless this lock is held when the write is applied.
        """
        params = {"ttl": None if ttl is None else duration(ttl, "ttl"), "lease": lease_id(lease), **fence_params(fence)}
        request = Request("PUT", key_path(key), params, to_bytes(value), _condition(if_revision), once=True)
        return (await self._transport.send(request)).revision

    async def create(
        self,
        key: str | bytes,
        value: str | bytes,
        *,
        ttl: float | None = None,
        lease: HasId | int | None = None,
        fence: Fence | None = None,
    ) -> bool:
        """Writes a key unless it exists. Returns whether this call created it."""
        try:
            await self.put(key, value, ttl=ttl, lease=lease, if_revision=0, fence=fence)
        except Conflict:
            return False
        return True

    async def delete(self, key: str | bytes, *, if_revision: int | None = None, fence: Fence | None = None) -> bool:
        """Deletes a key and returns whether it existed. The options are those of `put`."""
        try:
            await self._transport.send(Request("DELETE", key_path(key), fence_params(fence), None, _condition(if_revision), once=True))
        except Error as error:
            if error.code != "not_found":
                raise
            return False
        return True

    async def delete_prefix(self, prefix: str | bytes, *, fence: Fence | None = None) -> int:
        """Deletes all keys that start with `prefix`, atomically, and returns their number."""
        if not prefix:
            raise ValueError("the prefix is empty: to delete all keys, run a transaction with Delete('', prefix=True)")
        response = await self._transport.send(Request("DELETE", "/v1/kv", {"prefix": prefix, **fence_params(fence)}, once=True))
        return int(response.json()["deleted"])

    async def txn(
        self,
        compare: Iterable[Compare] = (),
        *,
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
        fence: Fence | None = None,
    ) -> TxnResult:
        """Runs `then` if all comparisons are true, and `otherwise` if not, atomically."""
        request = Request("POST", "/v1/txn", fence_params(fence), write_txn(compare, then, otherwise), once=True)
        return read_txn((await self._transport.send(request)).json())

    def watch(
        self, key: str | bytes, *, prefix: bool = False, from_revision: int | None = None, prev: bool = False
    ) -> AbstractAsyncContextManager[AsyncFeed[Event]]:
        """Yields an iterator over the changes of a key, or with `prefix` of all keys that start with it.

        The events start at `from_revision`, by default with the start of the block. `prev` adds the previous versions.
        The watch resumes after outages without gaps or duplicates. It raises `Compacted` if the missed events are no longer stored,
        and an `Error` with the code `quota_exceeded` if one revision exceeds the memory of a member.
        """

        @asynccontextmanager
        async def watching() -> AsyncIterator[AsyncFeed[Event]]:
            changes = Changes(self._transport, key, prefix=prefix, from_revision=from_revision, prev=prev)
            await changes.connect()
            with feed_of(self._transport, changes.stream, changes.received) as feed:
                yield feed

        return AsyncBlock(watching())._remind("watch")

    def mirror(self, prefix: str | bytes) -> AsyncMirror:
        """Returns a local copy of a prefix, which stays current across failovers and compactions.

        A block or `open` loads it. A synchronous mirror without a block is loaded by the first read in each process.
        """
        return AsyncMirror(self._transport, prefix)._remind("mirror")

    def register(self, key: str | bytes, value: str | bytes, *, ttl: float = 10) -> AsyncRegistration:
        """Keeps a key during the block, and for at most `ttl` seconds after a crash.

        Like a put with a lease, it replaces an existing key, which then ends with the block.
        The key is written again after an outage or a deletion. Workers can share it, and then need the permission `readwrite`.
        """
        return AsyncRegistration(self._transport, to_key(key), partial(self.put, key, value), ttl)._remind("register")

    def lease(self, ttl: float = 10) -> AsyncClaim[AsyncLease]:
        """Yields a lease that is renewed in the background. The end of the block revokes it and deletes its keys.

        If the lease is lost, the block raises `LeaseLost`. An asyncio block is cancelled for that. A synchronous block must check `held`.
        """

        async def obtain() -> AsyncLease:
            return AsyncLease(await grant(self._transport, ttl))

        return AsyncClaim(obtain)._remind("lease")

    def lock(self, name: str | bytes, *, ttl: float = 10, wait: float | None = None) -> AsyncMutex:
        """Returns a fair lock, which is held during a block, or from `acquire` to `release`. It is not reentrant.

        If the lock is lost, the block raises `LockLost`. An asyncio block is cancelled for that. A synchronous block must check `held`.
        A waiter that loses its lease queues again.

        Args:
            ttl: The seconds after which the lock of a crashed holder expires.
            wait: Raises `LockBusy` after this number of seconds. 0 tries once, and None has no limit.
        """
        return AsyncMutex(to_key(name), lambda limit: acquire(self._transport, name, describe_process(), ttl, limit), wait)._remind("lock")

    def elect(self, name: str | bytes, value: str | bytes, *, ttl: float = 10, wait: float | None = None) -> AsyncMutex:
        """Campaigns in an election, and leads during the block. This is a `lock` whose `value` identifies the leader."""
        return AsyncMutex(to_key(name), lambda limit: acquire(self._transport, name, value, ttl, limit), wait)._remind("elect")

    async def leader(self, name: str | bytes) -> Leader | None:
        """Returns the leader of an election or the holder of a lock, or None."""
        return await get_leader(self._transport, name)

    def observe(self, name: str | bytes) -> AbstractAsyncContextManager[AsyncFeed[Leader | None]]:
        """Yields an iterator over the current leader and each later leader. None means that there is no leader."""
        return AsyncBlock(observing(self._transport, name))._remind("observe")

    async def members(self, *, serializable: bool = False) -> tuple[Member, ...]:
        """Returns the members of the cluster. `serializable` needs no quorum, and can be stale."""
        response = await self._transport.send(Request("GET", "/members", {"consistency": "serializable" if serializable else None}))
        return tuple(map(read_member, response.json()["members"]))


def _condition(revision: int | None) -> dict[str, str]:
    if revision is None:
        return {}
    return {"If-Match": f'"{revision:d}"'} if revision else {"If-None-Match": "*"}
