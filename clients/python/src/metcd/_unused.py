"""Warns of a call that has no effect because its result is never entered, as Python does for a coroutine that is never awaited."""

import os
import sys
import warnings
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncContextDecorator
from opcode import opmap
from types import FrameType, TracebackType
from typing import ClassVar, Self, TypeVar, cast

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Awaitable[object]])


class _Reminder:
    """Warns at its garbage collection. That can happen during the exit, so it needs no global name."""

    forks: ClassVar[int] = 0
    _sys = sys
    _warnings = warnings
    _pop = opmap["POP_TOP"]

    def __init__(self, caller: FrameType, message: str, *, is_reusable: bool) -> None:
        self.is_due = True
        self._message = message
        self._is_reusable = is_reusable
        self._forks = self.forks
        self._code, self._offset, self._line = caller.f_code, caller.f_lasti, caller.f_lineno
        self._module = caller.f_globals.get("__name__", "<unknown>")
        self._registry = caller.f_globals.setdefault("__warningregistry__", {})

    def __del__(self) -> None:
        # After a fork, the other process can have used the object.
        if not self.is_due or self._forks != self.forks:
            return
        # A correct program can define a lock or a mirror, and not need it in this run.
        if self._is_reusable and not self._is_statement(self._sys._getframe().f_back):
            return
        self._warnings.warn_explicit(self._message, RuntimeWarning, self._code.co_filename, self._line, self._module, self._registry)

    def _is_statement(self, frame: FrameType | None) -> bool:
        """Whether `frame` discards the result directly after the call. Only the zeros of inline caches are between both instructions."""
        if frame is None or frame.f_code is not self._code:
            return False
        return self._code.co_code[self._offset + 2 : frame.f_lasti + 1].lstrip(b"\0") == bytes([self._pop])


def _count_fork() -> None:
    _Reminder.forks += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_count_fork)


class NeedsBlock:
    """A result that has no effect until it is entered."""

    # An object for one block warns whenever it stays unused. A reusable one warns only if its call is a statement.
    _is_reusable: ClassVar[bool] = True
    _reminder: _Reminder | None = None

    def _remind(self, method: str, keyword: str = "async with") -> Self:
        """Must be called directly by the public method."""
        caller = sys._getframe(1).f_back
        # The synchronous client has its own reminder.
        if caller and caller.f_globals.get("__package__") != __package__:
            message = f"{method}() was never entered, and had no effect: use `{keyword} db.{method}(...):`"
            self._reminder = _Reminder(caller, message, is_reusable=self._is_reusable)
        return self

    def _dismiss_reminder(self) -> None:
        if self._reminder:
            self._reminder.is_due = False


class AsyncBlock(NeedsBlock, AbstractAsyncContextManager[T]):
    """Adds the warning to the context manager of a generator."""

    _is_reusable = False

    def __init__(self, manager: AbstractAsyncContextManager[T]) -> None:
        self._manager = manager

    def __call__(self, function: F) -> F:
        self._dismiss_reminder()
        return cast(AsyncContextDecorator, self._manager)(function)

    async def __aenter__(self) -> T:
        self._dismiss_reminder()
        return await self._manager.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        return await self._manager.__aexit__(kind, error, traceback)
