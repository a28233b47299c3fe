"""A local copy of a prefix."""

import asyncio
from abc import abstractmethod
from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from typing import Self

from ._errors import Closed, Error
from ._keys import Changes, ChangesAfter, list_keys
from ._model import Event, KeyValue, Snapshot, to_key
from ._stream import RECONNECT_PAUSE, AsyncFeed, persist
from ._threads import native_lock
from ._transport import Transport, log

# `future_revision` means that the endpoints now belong to a new cluster.
_HISTORY_ERRORS = ("compacted", "future_revision")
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
        self._error: Exception | None = None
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
                changes = ChangesAfter(self._transport, self._prefix, listing)
                await changes.connect()
                break
            except Error as error:
                if error.code not in _HISTORY_ERRORS:
                    raise
                await asyncio.sleep(RECONNECT_PAUSE)
        with self._mutex:
            # A reconnect without a change is no new state for `snapshots`.
            if listing.kvs != self._kvs or listing.revision < self._revision:
                self._snapshot = None
            self._kvs = listing.kvs
            self._revision = listing.revision
            self._changes = changes
        self._notify()
        return changes

    async def _follow(self) -> None:
        try:
            changes = await self._load()
            while True:
                try:
                    self._apply(await changes.next())
                except Error as error:
                    if error.code not in _HISTORY_ERRORS:
                        raise
                    changes = await persist(self._transport, self._load, f"the mirror of {self._prefix!r}")
        except Exception as error:
            if self.is_loaded:
                log.error("the mirror of %r has stopped: %s", self._prefix, error)
            self.stop(error)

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
        if self._error:
            raise self._error.with_traceback(None)


class BaseMirror(Mapping[str, KeyValue]):
    """A mapping that follows a prefix. Reads send no request, and see each transaction entirely or not at all.

    During an outage, it keeps the last state. After a permanent error, such as a revoked token, each read raises that error.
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
