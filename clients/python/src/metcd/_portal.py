"""Runs the asyncio client in a background thread for synchronous callers."""

import asyncio
import concurrent.futures
import os
import socket
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from typing import Any, Generic, TypeVar

from ._client import AsyncClient
from ._errors import Closed, Error

T = TypeVar("T")


class _Loop(asyncio.SelectorEventLoop):
    async def getaddrinfo(self, *args: Any, **kwargs: Any) -> Any:
        try:
            return await super().getaddrinfo(*args, **kwargs)
        except RuntimeError:
            # Thread pools reject work after the main thread has ended, although other threads and exit handlers still run.
            return socket.getaddrinfo(*args, **kwargs)


class Portal:
    """An event loop in a daemon thread, with the client that belongs to it."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self.pid = os.getpid()
        self._loop = _Loop()
        self._mutex = threading.RLock()
        self._closed = False
        self._stop = asyncio.Event()
        # A forked child must never finalize these tasks, because their cleanup would close the connections of the parent.
        self._blocks: set[asyncio.Task[None]] = set()
        self._thread = threading.Thread(target=self._run, name="metcd", daemon=True)
        self._thread.start()

    def check_process(self) -> None:
        if self.pid != os.getpid():
            raise Closed("this object belongs to the parent process: create watches, mirrors, leases and locks after the fork")

    def call(self, action: Callable[[], Awaitable[T]]) -> T:
        """Runs an action on the loop. An exception in the waiting thread, such as KeyboardInterrupt, cancels it."""

        async def run() -> T:
            return await action()

        self.check_process()
        if threading.current_thread() is self._thread:
            raise RuntimeError("a log handler or finalizer cannot use the client whose thread runs it")
        with self._mutex:
            if self._closed:
                raise Closed("the client is closed")
            future = asyncio.run_coroutine_threadsafe(run(), self._loop)
        try:
            return future.result()
        except concurrent.futures.CancelledError:
            raise Closed("the client is closed") from None
        finally:
            future.cancel()

    @contextmanager
    def enter(self, manager: AbstractAsyncContextManager[T]) -> Iterator[T]:
        block = _Block(manager, self._blocks)
        try:
            yield self.call(block.enter)
        except BaseException:
            with suppress(Error):
                self.call(block.exit)
            raise
        with suppress(Closed):
            self.call(block.exit)

    def close(self) -> None:
        if self.pid != os.getpid():
            return
        with self._mutex:
            if not self._closed:
                self._closed = True
                self._loop.call_soon_threadsafe(self._stop.set)
        if threading.current_thread() is not self._thread:
            self._thread.join()

    def _run(self) -> None:
        try:
            self._loop.run_until_complete(self._serve())
            self._loop.run_until_complete(self._loop.shutdown_asyncgens())
        finally:
            self._loop.close()

    async def _serve(self) -> None:
        await self._stop.wait()
        await self.client.aclose()
        # A `_Block` ignores its first cancellation.
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=0.01)


class _Block(Generic[T]):
    """Keeps an `async with` block open in one task while another thread runs the synchronous block."""

    def __init__(self, manager: AbstractAsyncContextManager[T], running: "set[asyncio.Task[None]]") -> None:
        self._manager = manager
        self._running = running
        self._task: asyncio.Task[None] | None = None
        self._entered = False
        self._leave = asyncio.Event()

    async def enter(self) -> T:
        value: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        task = self._task = asyncio.create_task(self._hold(value))
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        # Nobody reads the error after `close`.
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        outcomes: list[asyncio.Future[Any]] = [value, task]
        await asyncio.wait(outcomes, return_when=asyncio.FIRST_COMPLETED)
        if not value.done():
            task.result()
        return value.result()

    async def exit(self) -> None:
        if self._task is None:
            return
        self._leave.set()
        if not self._entered:
            self._task.cancel()
        await asyncio.wait([self._task])
        if self._entered:
            self._task.result()

    async def _hold(self, value: "asyncio.Future[T]") -> None:
        async with self._manager as entered:
            self._entered = True
            value.set_result(entered)
            try:
                await self._leave.wait()
            except asyncio.CancelledError:
                # The lease is lost, but a thread cannot be interrupted. A revocation now would admit the next holder early.
                await self._leave.wait()
                raise
