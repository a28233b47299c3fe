"""The synchronous client. It runs the methods of `AsyncClient`, and takes their signatures and documentation."""

import asyncio
import functools
import os
import threading
import weakref
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from dataclasses import dataclass
from typing import Any, Concatenate, NoReturn, Self

from ._claim import RELEASED_BY_BLOCK, AsyncClaim, AsyncMutex, NotOwner
from ._client import AsyncClient, BaseClient
from ._errors import Closed, LockLost
from ._lease import AsyncHeld, AsyncLease
from ._lock import AsyncLock, Leader
from ._mirror import CLOSED, AsyncMirror, BaseMirror, Copy
from ._model import Event, Snapshot
from ._portal import Portal
from ._registration import AsyncRegistration
from ._settings import Settings
from ._stream import AsyncFeed
from ._unused import NeedsBlock

# Creates the asyncio counterpart of an object, for the client of the current process.
type Factory[T] = Callable[[AsyncClient], T]


class Feed[T]:
    """An iterator that waits for its next item."""

    def __init__(self, portal: Portal, inner: AsyncFeed[T], source: object = None) -> None:
        # Keeps a mirror from garbage collection.
        self._source = source
        self._portal = portal
        self._inner = inner

    def next(self, timeout: float | None = None) -> T:
        """Returns the next item. Raises `TimeoutError` if none arrives within `timeout` seconds."""
        # A change of threads for each item would cost several times as much as the item.
        if self._inner._items and self._portal.is_open():
            try:
                return self._inner._items.popleft()
            except IndexError:
                pass  # Another thread has taken the last item.
        return self._portal.call(lambda: self._inner.next(timeout))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        return self.next()


class Mirror(BaseMirror):
    """The result of `Client.mirror`. Any thread can read it."""

    def __init__(self, client: Client, create: Factory[AsyncMirror]) -> None:
        self._client = client
        self._create = create
        self._closed = False
        # By process ID, like the portals.
        self._inners: dict[int, AsyncMirror] = {}
        # A block belongs to the process that has entered it.
        self._block: Portal | None = None

    def __enter__(self) -> Self:
        self._block = self._client._portal()
        return self.open()

    def __exit__(self, *_: object) -> None:
        self.close()

    def open(self) -> Self:
        """Loads the keys and follows their changes, unless the mirror already does."""
        portal = self._client._portal()
        created = self._create(portal.client)
        inner = self._inners.setdefault(portal.pid, created)
        if inner is created:
            weakref.finalize(self, _stop_mirror, portal, inner).atexit = False
        self._closed = False
        portal.call(inner.open)
        return self

    def close(self) -> None:
        """Stops the mirror. Later reads raise `Closed`."""
        self._closed = True
        if (inner := self._inners.get(os.getpid())) is not None:
            _stop_mirror(self._client._portals[os.getpid()], inner)

    def _copy(self) -> Copy:
        if self._closed:
            raise Closed(CLOSED)
        if self._block:
            self._block.check_process()
        inner = self._inners.get(os.getpid())
        if inner is None or inner._loaded() is None:
            inner = self.open()._inners[os.getpid()]
        return inner._copy()

    def snapshots(self) -> Feed[Snapshot]:
        """Yields the current state, and then each new state. A slow reader skips to the newest state."""
        return Feed(self._client._portal(), self._copy().snapshots(), self)


def _stop_mirror(portal: Portal, inner: AsyncMirror) -> None:
    with suppress(Closed):
        portal.schedule(inner._stop)


class Registration:
    """The result of `Client.register`."""

    def __init__(self, _portal: Portal, inner: AsyncRegistration) -> None:
        self._inner = inner

    @property
    def registered(self) -> bool:
        """False from the loss of the lease or the key until the key is written again. Sends no request."""
        return self._inner.registered


class Held:
    """The state of a lease or lock."""

    def __init__(self, portal: Portal, inner: AsyncHeld) -> None:
        self._portal = portal
        self._inner = inner

    @property
    def held(self) -> bool:
        """False after the loss, and after the `with` block. Sends no request."""
        return self._inner.held

    def check(self) -> None:
        """Raises `LeaseLost`, or `LockLost` for a lock, unless `held` is true."""
        self._inner.check()

    def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until `held` is false and returns True, or returns False after `timeout` seconds."""
        with suppress(Closed):
            return self._portal.call(lambda: self._inner.wait_lost(timeout))
        return True

    def _release(self, cause: BaseException | None) -> None:
        try:
            self._portal.call(lambda: self._inner._release(cause))
        except Closed:
            # After `close`, the loop cannot report the loss.
            if cause is None:
                self.check()


async def _abandon(held: AsyncHeld | None) -> None:
    """Releases a lease or lock that an interrupted caller has not received."""
    if held:
        await held._release(asyncio.CancelledError())


class Lease(Held):
    """The result of `Client.lease`. Pass it as `lease` to attach keys."""

    def __init__(self, portal: Portal, inner: AsyncLease) -> None:
        super().__init__(portal, inner)
        self.id = inner.id


class Lock(Held):
    """One acquisition of a lock or a leadership. The fencing token `token` increases with each holder."""

    def __init__(self, portal: Portal, inner: AsyncLock) -> None:
        super().__init__(portal, inner)
        self.name = inner.name
        self.token = inner.token


@dataclass(eq=False)
class _Holding:
    lock: Lock
    # Keeps the client from garbage collection.
    client: Client
    is_block: bool
    # With gevent, a greenlet.
    thread: threading.Thread


class Mutex(NeedsBlock):
    """The result of `Client.lock` and `Client.elect`. It can be acquired repeatedly.

    Each thread has its own acquisition, which `held` describes. A thread that does not compete can release it, or use it as a fence.
    """

    def __init__(self, client: Client, create: Factory[AsyncMutex]) -> None:
        self._client = client
        self._create = create
        self._holdings: list[_Holding] = []
        self._contenders: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
        # The contenders whose last acquisition another thread has released.
        self._relieved: weakref.WeakSet[threading.Thread] = weakref.WeakSet()

    def __enter__(self) -> Lock:
        self._compete()
        portal = self._client._portal()
        return self._keep(Lock(portal, portal.call(self._create(portal.client)._obtain, _abandon)), is_block=True)

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        blocks = [holding for holding in self._holdings.copy() if holding.is_block]
        own = [holding for holding in blocks if holding.thread is threading.current_thread()]
        # A block can end in another thread, as a dependency of FastAPI does. The oldest holding cannot be that of a successor.
        self._release((own or blocks)[0], error)

    def acquire(self, blocking: bool = True, blocking_timeout: float | None = None) -> bool:
        """Returns whether the lock was acquired within `blocking_timeout`, by default `wait`. It is renewed until `release`."""
        self._compete()
        portal = self._client._portal()
        inner = portal.call(lambda: self._create(portal.client)._try(blocking, blocking_timeout), _abandon)
        if inner:
            self._keep(Lock(portal, inner), is_block=False)
        return inner is not None

    def release(self) -> None:
        """Releases the lock. Raises `LockLost` if it was not held until now."""
        # In a pool, such threads take turns. They get no fencing token, because it can be that of their successor.
        holding = self._usable(may_take_over=threading.current_thread() in self._relieved)
        if holding.is_block:
            raise RuntimeError(RELEASED_BY_BLOCK)
        self._release(holding, None)

    @property
    def held(self) -> bool:
        """True from the acquisition until the loss or the release. Sends no request."""
        # Threads skip their acquisition if this is true, so that of another thread must not count.
        own = self._own()
        return own is not None and own.lock.held

    @property
    def name(self) -> str:
        """The name of the lock or election."""
        return self._create(self._client._portal().client).name

    @property
    def token(self) -> int:
        """The fencing token. Raises `LockLost` before the acquisition and after the release."""
        return self._usable().lock.token

    def _compete(self) -> None:
        self._contenders.add(threading.current_thread())
        self._relieved.discard(threading.current_thread())

    def _of_process(self) -> list[_Holding]:
        return [holding for holding in self._holdings.copy() if holding.lock._portal.pid == os.getpid()]

    def _own(self) -> _Holding | None:
        return next((holding for holding in reversed(self._of_process()) if holding.thread is threading.current_thread()), None)

    def _usable(self, *, may_take_over: bool = False) -> _Holding:
        if own := self._own():
            return own
        holdings = self._of_process()
        if not holdings:
            raise LockLost("the lock is not acquired: call acquire(), or use `with`")
        # The acquisition of this thread has failed or ended, so the holding is that of a competitor.
        if threading.current_thread() in self._contenders and not may_take_over:
            raise NotOwner("thread")
        # The oldest holding cannot be that of a successor.
        return holdings[0]

    def _keep(self, lock: Lock, *, is_block: bool) -> Lock:
        holding = _Holding(lock, self._client, is_block, threading.current_thread())
        self._holdings.append(holding)
        lock._portal.pinned.add(holding)
        return lock

    def _release(self, holding: _Holding, cause: BaseException | None) -> None:
        self._holdings.remove(holding)
        if holding.thread is not threading.current_thread():
            self._relieved.add(holding.thread)
        holding.lock._portal.pinned.discard(holding)
        holding.lock._release(cause)


class _Block[U](NeedsBlock, AbstractContextManager[U]):
    """Runs the start and the end of an `async with` block on the loop, and explains a use outside of `with`."""

    _is_reusable = False

    def __init__[T](
        self, client: Client, create: Factory[AbstractAsyncContextManager[T]], wrap: Callable[[Portal, T], U], method: str
    ) -> None:
        self._client = client
        self._create: Factory[AbstractAsyncContextManager[Any]] = create
        self._wrap: Callable[[Portal, Any], U] = wrap
        self._method = method
        self._advice = f"{method}() has no effect until its block starts: use `with db.{method}(...) as result:`"
        self._is_used = False

    def __enter__(self) -> U:
        if self._is_used:
            raise RuntimeError(f"each block needs its own call of {self._method}()")
        self._is_used = True
        self._dismiss_reminder()
        portal = self._portal = self._client._portal()
        manager = self._manager = self._create(portal.client)
        if isinstance(manager, AsyncClaim):
            # The block of a claim is cancelled after a loss, but a thread cannot be interrupted.
            inner = portal.call(manager._obtain, _abandon)
        else:
            inner = portal.call(manager.__aenter__, lambda _: self._end(is_interrupted=True))
        portal.pinned.add(self)
        self._result = self._wrap(portal, inner)
        return self._result

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        # In a forked child, the finalizers would close the connections of the parent.
        if self._portal.pid == os.getpid():
            self._portal.pinned.discard(self)
        if isinstance(self._result, Held):
            self._result._release(error)
            return
        with suppress(Closed):
            self._portal.call(lambda: self._end(is_interrupted=error is not None and not isinstance(error, Exception)))

    async def _end(self, *, is_interrupted: bool) -> None:
        if is_interrupted:
            await self._manager.__aexit__(asyncio.CancelledError, asyncio.CancelledError(), None)
        else:
            await self._manager.__aexit__(None, None, None)

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        self._dismiss_reminder()
        raise AttributeError(self._advice)

    def __iter__(self) -> NoReturn:
        self._dismiss_reminder()
        raise TypeError(self._advice)


def _blocking[**P, T](method: Callable[Concatenate[AsyncClient, P], Awaitable[T]]) -> Callable[Concatenate[Client, P], T]:
    def call(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> T:
        # The thread of the loop has no acquisition.
        if isinstance(fence := kwargs.get("fence"), Mutex):
            kwargs["fence"] = fence._usable().lock
        portal = self._portal()
        return portal.call(lambda: method(portal.client, *args, **kwargs))

    functools.update_wrapper(call, method)
    return call


def _deferred[**P, T, B: NeedsBlock](
    method: Callable[Concatenate[AsyncClient, P], T], wrap: Callable[[Client, Factory[T]], B]
) -> Callable[Concatenate[Client, P], B]:
    """The result starts no thread until its first use, so a module can create it before a fork."""

    def call(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> B:
        return wrap(self, lambda client: method(client, *args, **kwargs))._remind(method.__name__, "with")

    functools.update_wrapper(call, method)
    return call


def _entering[**P, T, U](
    method: Callable[Concatenate[AsyncClient, P], AbstractAsyncContextManager[T]], wrap: Callable[[Portal, T], U]
) -> Callable[Concatenate[Client, P], AbstractContextManager[U]]:
    return _deferred(method, lambda client, create: _Block(client, create, wrap, method.__name__))


class Client(BaseClient):
    """A client for any number of threads. Reads are linearizable by default, and each write is applied at most once.

    One background thread serves its connections, renewals and mirrors. After a fork, the child gets its own thread and connections.
    Open `with` blocks and acquired locks stay with the parent. The thread never delays the exit, after which they expire with their TTL.
    """

    def _start(self, settings: Settings) -> None:
        self._settings = settings
        self._closed = False
        # By process ID. A child keeps the objects of its parent, because their finalizers would disturb the shared sockets.
        self._portals: dict[int, Portal] = {}
        self._mutexes: dict[int, threading.RLock] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes all connections. Leases and locks that are still held are reported as lost, and expire."""
        with self._mutex():
            self._closed = True
        if portal := self._portals.get(os.getpid()):
            portal.close()

    get = _blocking(AsyncClient.get)
    list = _blocking(AsyncClient.list)
    put = _blocking(AsyncClient.put)
    create = _blocking(AsyncClient.create)
    delete = _blocking(AsyncClient.delete)
    delete_prefix = _blocking(AsyncClient.delete_prefix)
    txn = _blocking(AsyncClient.txn)
    leader = _blocking(AsyncClient.leader)
    members = _blocking(AsyncClient.members)
    watch = _entering(AsyncClient.watch, Feed[Event])
    observe = _entering(AsyncClient.observe, Feed[Leader | None])
    mirror = _deferred(AsyncClient.mirror, Mirror)
    register = _entering(AsyncClient.register, Registration)
    lease = _entering(AsyncClient.lease, Lease)
    lock = _deferred(AsyncClient.lock, Mutex)
    elect = _deferred(AsyncClient.elect, Mutex)

    def _mutex(self) -> threading.RLock:
        return self._mutexes.setdefault(os.getpid(), threading.RLock())

    def _portal(self) -> Portal:
        with self._mutex():
            if self._closed:
                raise Closed("the client is closed")
            if os.getpid() not in self._portals:
                client = AsyncClient.__new__(AsyncClient)
                client._start(self._settings)
                portal = self._portals[os.getpid()] = Portal(client)
                # The thread ends with the process. Until then, exit handlers can use the client.
                weakref.finalize(self, portal.stop).atexit = False
            return self._portals[os.getpid()]
