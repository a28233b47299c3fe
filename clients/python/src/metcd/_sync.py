"""The synchronous client. It has no logic of its own, and takes its signatures and documentation from `AsyncClient`."""

import functools
import os
import threading
import weakref
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager, suppress
from types import TracebackType
from typing import Concatenate, Generic, NoReturn, ParamSpec, Self, TypeVar

from ._client import AsyncClient, BaseClient
from ._errors import Closed
from ._lease import AsyncHeld, AsyncLease
from ._lock import AsyncLock, Leader
from ._mirror import AsyncMirror, BaseMirror, Copy
from ._model import Event, Snapshot
from ._portal import Portal
from ._settings import Settings
from ._stream import AsyncFeed

P = ParamSpec("P")
T = TypeVar("T")
U = TypeVar("U")


class Feed(Generic[T]):
    """An iterator that waits for its next item."""

    def __init__(self, portal: Portal, inner: AsyncFeed[T]) -> None:
        self._portal = portal
        self._inner = inner

    def next(self, timeout: float | None = None) -> T:
        """Returns the next item. Raises `TimeoutError` if none arrives within `timeout` seconds."""
        return self._portal.call(lambda: self._inner.next(timeout))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        return self.next()


class Mirror(BaseMirror):
    """The result of `Client.mirror`. Any thread can read it."""

    def __init__(self, portal: Portal, inner: AsyncMirror) -> None:
        self._portal = portal
        self._inner = inner

    def _copy(self) -> Copy:
        self._portal.check_process()
        return self._inner._copy()

    def snapshots(self) -> Feed[Snapshot]:
        """Yields the current state, and then each new state. A slow reader skips to the newest state."""
        return Feed(self._portal, self._inner.snapshots())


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


class Lease(Held):
    """The result of `Client.lease`. Pass it as `lease` to attach keys."""

    def __init__(self, portal: Portal, inner: AsyncLease) -> None:
        super().__init__(portal, inner)
        self.id = inner.id


class Lock(Held):
    """The result of `Client.lock` and `Client.elect`. The fencing token `token` increases with each holder."""

    def __init__(self, portal: Portal, inner: AsyncLock) -> None:
        super().__init__(portal, inner)
        self.name = inner.name
        self.token = inner.token


def _blocking(method: Callable[Concatenate[AsyncClient, P], Awaitable[T]]) -> Callable[Concatenate["Client", P], T]:
    def call(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> T:
        portal = self._portal()
        return portal.call(lambda: method(portal.client, *args, **kwargs))

    functools.update_wrapper(call, method)
    return call


class _Unopened(AbstractContextManager[T]):
    """Explains the use of a result outside of `with`."""

    def __init__(self, manager: AbstractContextManager[T], method: str) -> None:
        self._manager = manager
        self._advice = f"{method}() has no effect until its block starts: use `with db.{method}(...) as result:`"

    def __enter__(self) -> T:
        return self._manager.__enter__()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None) -> bool | None:
        return self._manager.__exit__(kind, error, traceback)

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(name if name.startswith("_") else self._advice)

    def __getitem__(self, _: object) -> NoReturn:
        raise TypeError(self._advice)

    def __iter__(self) -> NoReturn:
        raise TypeError(self._advice)


def _entering(
    method: Callable[Concatenate[AsyncClient, P], AbstractAsyncContextManager[T]], wrap: Callable[[Portal, T], U]
) -> Callable[Concatenate["Client", P], AbstractContextManager[U]]:
    @contextmanager
    def enter(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> Iterator[U]:
        portal = self._portal()
        with portal.enter(method(portal.client, *args, **kwargs)) as inner:
            yield wrap(portal, inner)
            # After `close`, the loop cannot report the loss.
            if isinstance(inner, AsyncHeld):
                inner.check()

    def call(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> AbstractContextManager[U]:
        return _Unopened(enter(self, *args, **kwargs), method.__name__)

    functools.update_wrapper(call, method)
    return call


class Client(BaseClient):
    """A client for any number of threads. All reads are linearizable, and each write is applied at most once.

    One background thread serves its connections, renewals and mirrors. After a fork, the child gets its own thread and connections.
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
    watch = _entering(AsyncClient.watch, Feed[Event])
    observe = _entering(AsyncClient.observe, Feed[Leader | None])
    mirror = _entering(AsyncClient.mirror, Mirror)
    lease = _entering(AsyncClient.lease, Lease)
    lock = _entering(AsyncClient.lock, Lock)
    elect = _entering(AsyncClient.elect, Lock)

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
                weakref.finalize(self, portal.close).atexit = False
            return self._portals[os.getpid()]
