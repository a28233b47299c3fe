"""A local copy of a prefix."""

import asyncio
from abc import abstractmethod
from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from contextlib import suppress
from typing import Self

from ._errors import Closed, Error
from ._keys import Changes, list_keys
from ._model import Event, KeyValue, Snapshot, to_key
from ._stream import RECONNECT_PAUSE, AsyncFeed
from ._threads import native_lock
from ._transport import Transport, log
from ._unused import NeedsBlock

# `future_revision` means that the endpoints now belong to a new cluster, and `quota_exceeded` that a revision is too large for a watch.
_HISTORY_ERRORS = ("compacted", "future_revision", "quota_exceeded")
# The longest pauses between two loads, in seconds. A rejection usually lasts until an administrator acts.
_MAX_PAUSE = 1
_MAX_PAUSE_REJECTED = 4
CLOSED = "the mirror is closed, or its `with` block has ended"


class Copy:
    """The keys of a prefix, and the task that updates them. Any thread can read."""

    def __init__(self, transport: Transport, prefix: str | bytes) -> None:
        self._transport = transport
        self._prefix = to_key(prefix)
        self._mutex = native_lock()
        self._kvs: dict[str, KeyValue] = {}
        self._revision = 0
        # Created on demand, so that a change costs only its events.
        self._snapshot: Snapshot | None = None
        self._changed = asyncio.Event()
        self._changes: Changes | None = None
        # The reason why the copy has stopped.
        self._error: Exception | None = None
        # Reads raise this error instead of returning stale keys, until the next successful load.
        self._rejection: Exception | None = None
        self._retry_now = asyncio.Event()
        self._task = transport.spawn(self._follow())
        self._task.add_done_callback(lambda _: self.stop(Closed("the client is closed")))

    @property
    def is_loaded(self) -> bool:
        return self._changes is not None

    @property
    def has_stopped(self) -> bool:
        return self._error is not None

    @property
    def connected(self) -> bool:
        return self._changes is not None and self._changes.stream.connected

    def get(self, key: str | bytes) -> KeyValue:
        with self._mutex:
            self._check()
            return self._kvs[to_key(key)]

    def count(self) -> int:
        with self._mutex:
            self._check()
            return len(self._kvs)

    def snapshot(self) -> Snapshot:
        with self._mutex:
            self._check()
            if self._snapshot is None:
                self._snapshot = Snapshot(self._kvs.copy(), self._revision)
            return self._snapshot

    def snapshots(self) -> AsyncFeed[Snapshot]:
        last: Snapshot | None = None

        async def fetch() -> list[Snapshot]:
            nonlocal last
            while self.snapshot() is last:
                await self._changed.wait()
            last = self.snapshot()
            return [last]

        return AsyncFeed(self._transport, fetch)

    async def wait_until_loaded(self) -> None:
        if self._rejection:
            self._retry_now.set()
            await self._changed.wait()
            self._check()
        while not self.is_loaded:
            self._check()
            await self._changed.wait()

    def stop(self, error: Exception) -> None:
        self._error = self._error or error
        self._task.cancel()
        if self._changes:
            self._changes.stream.disconnect()
        self._notify()

    async def _load(self) -> Changes:
        """Replaces the keys, and returns the connected watch of their changes."""
        while True:
            try:
                listing = await list_keys(self._transport, self._prefix)
                changes = Changes(self._transport, self._prefix, prefix=True, from_revision=listing.revision + 1, cluster=listing.cluster)
                await changes.connect()
                break
            except Error as error:
                if error.code not in _HISTORY_ERRORS:
                    raise
                await asyncio.sleep(RECONNECT_PAUSE)
        with self._mutex:
            # A reconnect without a change is no new state for `snapshots`.
            if self._rejection or listing.kvs != self._kvs or listing.revision < self._revision:
                self._snapshot = None
            self._kvs = listing.kvs
            self._revision = listing.revision
            self._changes = changes
            self._rejection = None
        self._notify()
        return changes

    async def _follow(self) -> None:
        try:
            changes = await self._load()
        except Exception as error:
            return self.stop(error)
        while True:
            try:
                self._apply(await changes.next())
            except Exception as error:
                changes.stream.disconnect()
                changes = await self._reload(error)

    async def _reload(self, error: Exception) -> Changes:
        """Loads the keys as soon as the cause of `error` has passed."""
        pause = RECONNECT_PAUSE
        while True:
            if isinstance(error, Closed):
                self.stop(error)
            if not isinstance(error, Error) or not (error.code in _HISTORY_ERRORS or self._transport.is_temporary(error)):
                if self._rejection is None:
                    log.error("the mirror of %r is rejected, retrying: %s", self._prefix, error)
                self._rejection = error
            self._notify()
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self._retry_now.wait()
            self._retry_now.clear()
            pause = min(pause * 2, _MAX_PAUSE_REJECTED if self._rejection else _MAX_PAUSE)
            try:
                return await self._load()
            except Exception as next_error:
                error = next_error

    def _apply(self, events: list[Event]) -> None:
        with self._mutex:
            for event in events:
                if event.type == "put":
                    self._kvs[event.kv.key] = event.kv
                else:
                    self._kvs.pop(event.kv.key, None)
            self._revision, self._snapshot = events[0].revision, None
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()

    def _check(self) -> None:
        if error := self._error or self._rejection:
            raise error.with_traceback(None)


class BaseMirror(NeedsBlock, Mapping[str, KeyValue]):
    """A mapping that follows a prefix. Reads send no request, and see each transaction entirely or not at all.

    During an outage, it keeps the last state. While the cluster rejects it, as after a revoked role, each read raises that error.
    It resumes when the cause has passed.
    """

    @abstractmethod
    def _copy(self) -> Copy: ...

    @property
    def connected(self) -> bool:
        """False while the mirror is known to receive no changes."""
        try:
            return self._copy().connected
        except Error:
            return False

    def snapshot(self) -> Snapshot:
        """Returns the current state, for reading several keys at one revision."""
        return self._copy().snapshot()

    def __getitem__(self, key: str | bytes) -> KeyValue:
        return self._copy().get(key)

    def __len__(self) -> int:
        return self._copy().count()

    def __iter__(self) -> Iterator[str]:
        return iter(self.snapshot())

    def keys(self) -> KeysView[str]:
        return self.snapshot().keys()

    def values(self) -> ValuesView[KeyValue]:
        return self.snapshot().values()

    def items(self) -> ItemsView[str, KeyValue]:
        return self.snapshot().items()


class AsyncMirror(BaseMirror):
    """The result of `AsyncClient.mirror`."""

    def __init__(self, transport: Transport, prefix: str | bytes) -> None:
        self._transport = transport
        self._prefix = prefix
        self._state: Copy | None = None

    async def __aenter__(self) -> Self:
        try:
            return await self.open()
        except BaseException:
            self._stop()
            raise

    async def __aexit__(self, *_: object) -> None:
        self._stop()

    async def open(self) -> Self:
        """Loads the keys and follows their changes, unless the mirror already does."""
        if self._state is None or self._state.has_stopped:
            self._state = Copy(self._transport, self._prefix)
        await self._state.wait_until_loaded()
        return self

    async def aclose(self) -> None:
        """Stops the mirror. Later reads raise `Closed`."""
        self._stop()

    def _stop(self) -> None:
        if self._state:
            self._state.stop(Closed(CLOSED))

    def _loaded(self) -> Copy | None:
        state = self._state
        return state if state and state.is_loaded else None

    def _copy(self) -> Copy:
        if copy := self._loaded():
            return copy
        raise Closed("the mirror is not open: use `async with db.mirror(...)`, or `await mirror.open()`")

    def snapshots(self) -> AsyncFeed[Snapshot]:
        """Yields the current state, and then each new state. A slow reader skips to the newest state."""
        return self._copy().snapshots()
