"""Threads of the operating system, also if gevent has replaced `threading`.

asyncio records its running loop per thread. A loop in a greenlet would make each other greenlet an asynchronous context.
"""

import asyncio
import importlib
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any


def _has_greenlets() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def original(module: str, name: str) -> Any:
    """Returns an item of the standard library without gevent's patch."""
    if monkey := sys.modules.get("gevent.monkey"):
        return monkey.get_original(module, name)
    return getattr(importlib.import_module(module), name)


def native_lock() -> threading.Lock:
    """Returns a lock that blocks the entire thread. Its holder must not wait for anything."""
    lock: threading.Lock = original("_thread", "allocate_lock")()
    return lock


def start_daemon(work: Callable[[], None]) -> None:
    if _has_greenlets():
        # The first hub imports its event loop. Two threads that do so at the same time deadlock.
        sys.modules["gevent"].get_hub()
        original("_thread", "start_new_thread")(work, ())
    else:
        threading.Thread(target=work, name="metcd", daemon=True).start()


async def run_in_daemon[T](work: Callable[[], T]) -> T:
    """Runs blocking work in a new thread. The pool of the event loop can be full of the application's jobs, and delays the exit."""
    loop = asyncio.get_running_loop()
    done = asyncio.Event()
    results: list[T] = []
    errors: list[Exception] = []

    def run() -> None:
        try:
            results.append(work())
        except Exception as error:
            errors.append(error)
        with suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(done.set)

    try:
        start_daemon(run)
    except RuntimeError:
        # The process has reached its limit of threads.
        return work()
    await done.wait()
    if errors:
        raise errors[0]
    return results[0]


class Latch:
    """An event that any thread sets once. A greenlet that waits for it lets the other greenlets run."""

    def __init__(self) -> None:
        self._is_set = False
        self._wakers: list[Callable[[], None]] = []

    def set(self) -> None:
        self._is_set = True
        for wake in self._wakers.copy():
            wake()

    def wait(self) -> None:
        if _has_greenlets():
            self._wait_in_greenlet()
            return
        lock = threading.Lock()
        lock.acquire()
        # The waker is added before the check, so that a concurrent `set` is not missed.
        self._wakers.append(lock.release)
        if not self._is_set:
            lock.acquire()

    def _wait_in_greenlet(self) -> None:
        woken = importlib.import_module("gevent.event").Event()
        # Only this kind of watcher can wake the hub from another thread.
        watcher = sys.modules["gevent"].get_hub().loop.async_()
        mutex = native_lock()

        def wake() -> None:
            with mutex:
                if watcher.active:
                    watcher.send()

        watcher.start(woken.set)
        try:
            self._wakers.append(wake)
            if not self._is_set:
                woken.wait()
        finally:
            with mutex:
                watcher.stop()
                watcher.close()
