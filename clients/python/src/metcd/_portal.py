"""Runs the asyncio client in a background thread for synchronous callers."""

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from ._client import AsyncClient
from ._errors import Closed, Error
from ._threads import Latch, original, start_daemon


class Portal:
    """An event loop in a daemon thread, with the client that belongs to it."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self.pid = os.getpid()
        # The open blocks and locks. Garbage collection must end neither them nor their client.
        self.pinned: set[object] = set()
        # Reentrant, because a signal handler or a finalizer can interrupt its holder.
        self._mutex = original("_thread", "RLock")()
        self._closed = False
        self._stop = asyncio.Event()
        self._stopped = Latch()
        self._thread_id: Callable[[], int] = original("_thread", "get_ident")
        self._thread: int | None = None
        self._start_error: Exception | None = None
        self._started = Latch()
        start_daemon(self._run)
        self._started.wait()
        if self._start_error:
            raise self._start_error

    def check_process(self) -> None:
        if self.pid != os.getpid():
            raise Closed("this object belongs to the parent process: create it after the fork. A mirror without `with` reopens itself")

    def is_open(self) -> bool:
        return not self._closed and self.pid == os.getpid()

    def call[T](self, action: Callable[[], Awaitable[T]], undo: Callable[[T], Awaitable[object]] | None = None) -> T:
        """Runs an action on the loop.

        An exception in the waiting thread, such as KeyboardInterrupt, cancels it. If it has completed, `undo` gets its result.
        """
        self.check_process()
        if self._is_own_thread():
            raise RuntimeError("a log handler or finalizer cannot use the client whose thread runs it")
        call = _Call(action)
        try:
            self.schedule(call.start)
            call.done.wait()
        except Closed:
            raise
        except BaseException:
            with suppress(Error):
                self.call(lambda: call.cancel(undo))
            raise
        return call.result()

    def schedule(self, callback: Callable[[], object]) -> None:
        """Runs a function on the loop without waiting for it."""
        self.check_process()
        # Daemon threads no longer run, so a caller would wait without end.
        if sys.is_finalizing():
            raise Closed("the process is exiting")
        with self._mutex:
            if self._closed:
                raise Closed("the client is closed")
            self._loop.call_soon_threadsafe(callback)

    def stop(self) -> None:
        """Like `close`, without waiting for the thread."""
        if self._has_thread():
            with self._mutex, suppress(Closed):
                self.schedule(self._stop.set)
                self._closed = True

    def close(self) -> None:
        self.stop()
        if self._has_thread() and not self._is_own_thread():
            self._stopped.wait()

    def _has_thread(self) -> bool:
        return self.pid == os.getpid() and not sys.is_finalizing()

    def _is_own_thread(self) -> bool:
        return self._thread == self._thread_id()

    def _run(self) -> None:
        try:
            # gevent ties the sockets of the loop to the thread that creates them.
            self._loop = asyncio.SelectorEventLoop(original("selectors", "DefaultSelector")())
        except Exception as error:
            self._start_error = error
            return
        finally:
            self._started.set()
        self._thread = self._thread_id()
        try:
            self._loop.run_until_complete(self._serve())
            self._loop.run_until_complete(self._loop.shutdown_asyncgens())
            self._loop.close()
            self.pinned.clear()
        finally:
            # The system reuses the ID.
            self._thread = None
            self._stopped.set()

    async def _serve(self) -> None:
        await self._stop.wait()
        await self.client.aclose()
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=0.01)


class _Call[T]:
    """A task that another thread waits for."""

    def __init__(self, action: Callable[[], Awaitable[T]]) -> None:
        self.done = Latch()
        self._action = action
        self._task: asyncio.Task[T] | None = None

    def start(self) -> None:
        self._task = asyncio.create_task(self._run())
        self._task.add_done_callback(lambda _: self.done.set())

    def result(self) -> T:
        if self._task is None or self._task.cancelled():
            raise Closed("the client is closed")
        return self._task.result()

    async def cancel(self, undo: Callable[[T], Awaitable[Any]] | None) -> None:
        if self._task is None:
            return
        self._task.cancel()
        await asyncio.wait([self._task])
        if not self._task.cancelled() and self._task.exception() is None and undo:
            await undo(self._task.result())

    async def _run(self) -> T:
        return await self._action()
