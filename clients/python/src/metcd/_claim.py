"""The objects that acquire a lease or a lock for asyncio. They are no generators, which garbage collection would end."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncContextDecorator
from dataclasses import dataclass
from types import TracebackType
from weakref import WeakSet

from ._errors import LockBusy, LockLost
from ._lease import AsyncHeld
from ._lock import AsyncLock
from ._unused import NeedsBlock

RELEASED_BY_BLOCK = "the end of its block releases this lock: use either a block, or acquire() and release()"


class NotOwner(LockLost, RuntimeError):
    """The acquisition of the caller has failed or ended, and the object holds that of a competitor.

    It is a `LockLost`, as without the competitor, so that timing does not decide which class a program must catch.
    """

    def __init__(self, caller: str) -> None:
        super().__init__(f"another {caller} has acquired the lock with this object: acquire it first, or use one object per acquisition")


@dataclass(eq=False)
class _Holding[H: AsyncHeld]:
    held: H
    task: object
    # Cancels the block after a loss.
    scope: AbstractAsyncContextManager[None] | None = None


class AsyncClaim[H: AsyncHeld](NeedsBlock, AsyncContextDecorator):
    """Holds a lease or a lock during each of its blocks."""

    def __init__(self, obtain: Callable[[], Awaitable[H]]) -> None:
        self._obtain = obtain
        # Tasks can share this object. A task that has lost the lock must not release that of its successor.
        self._holdings: list[_Holding[H]] = []
        self._contenders: WeakSet[object] = WeakSet()

    async def __aenter__(self) -> H:
        self._contenders.add(asyncio.current_task())
        held = await self._obtain()
        scope = held._keeper.cancelling()
        await scope.__aenter__()
        self._holdings.append(_Holding(held, asyncio.current_task(), scope))
        return held

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None) -> None:
        holding = self._nearest()
        self._holdings.remove(holding)
        try:
            # The scope suppresses its own cancellation, so that the release raises the loss.
            if holding.scope and await holding.scope.__aexit__(kind, error, traceback):
                error = None
        finally:
            await holding.held._release(error)

    def _own(self) -> _Holding[H]:
        holding, task = self._nearest(), asyncio.current_task()
        # The acquisition of this task has failed or ended, so the holding is that of a competitor.
        if holding.task is not task and task in self._contenders:
            raise NotOwner("task")
        return holding

    def _nearest(self) -> _Holding[H]:
        if not self._holdings:
            raise LockLost("the lock is not acquired: call acquire(), or use `async with`")
        for holding in reversed(self._holdings):
            if holding.task is asyncio.current_task():
                return holding
        # `wait_for` and `gather` run their argument in another task. The oldest holding cannot be that of a successor.
        return self._holdings[0]


class AsyncMutex(AsyncClaim[AsyncLock]):
    """The result of `AsyncClient.lock` and `AsyncClient.elect`. It can be acquired repeatedly."""

    def __init__(self, name: str, acquire: Callable[[float | None], Awaitable[AsyncLock]], wait: float | None) -> None:
        super().__init__(lambda: acquire(wait))
        self._name = name
        self._acquire = acquire

    async def acquire(self, blocking: bool = True, blocking_timeout: float | None = None) -> bool:
        """Returns whether the lock was acquired within `blocking_timeout`, by default `wait`. It is renewed until `release`."""
        self._contenders.add(asyncio.current_task())
        lock = await self._try(blocking, blocking_timeout)
        if lock:
            self._holdings.append(_Holding(lock, asyncio.current_task()))
        return lock is not None

    async def release(self) -> None:
        """Releases the lock. Raises `LockLost` if it was not held until now."""
        if self._own().scope:
            raise RuntimeError(RELEASED_BY_BLOCK)
        await self.__aexit__(None, None, None)

    @property
    def held(self) -> bool:
        """True from the acquisition until the loss or the release. Sends no request."""
        try:
            return self._own().held.held
        except LockLost:
            return False

    @property
    def name(self) -> str:
        """The name of the lock or election."""
        return self._name

    @property
    def token(self) -> int:
        """The fencing token. Raises `LockLost` before the acquisition and after the release."""
        return self._own().held.token

    async def _try(self, blocking: bool, timeout: float | None) -> AsyncLock | None:
        try:
            if not blocking:
                return await self._acquire(0)
            return await (self._obtain() if timeout is None else self._acquire(timeout))
        except LockBusy:
            return None
