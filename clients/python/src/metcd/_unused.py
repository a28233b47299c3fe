"""Warns of a call that has no effect because its result is never entered, as Python does for a coroutine that is never awaited."""

import dis
import functools
import os
import sys
import warnings
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncContextDecorator
from types import CodeType, FrameType, TracebackType
from typing import ClassVar, Self, cast


class _Reminder:
    """Warns at its garbage collection. That can happen during the exit, so it needs no global name."""

    forks: ClassVar[int] = 0
    _sys = sys
    _warnings = warnings
    _pop = dis.opmap["POP_TOP"]
    _instructions = staticmethod(dis.get_instructions)
    _code_type = CodeType

    def __init__(self, caller: FrameType, message: str, *, is_reusable: bool) -> None:
        self.is_due = True
        self._message = message
        self._is_reusable = is_reusable
        self._forks = self.forks
        self._code, self._offset, self._line = caller.f_code, caller.f_lasti, caller.f_lineno
        self._module = caller.f_globals.get("__name__", "<unknown>")
        # Another module can import a global variable, and the next input of an interactive session is unknown.
        is_complete = "__file__" in caller.f_globals or self._code.co_filename == "<string>"
        self._is_script = is_complete and self._module == "__main__" and self._code.co_name == "<module>"
        self._registry = caller.f_globals.setdefault("__warningregistry__", {})

    def __del__(self) -> None:
        # After a fork, the other process can have used the object.
        if not self.is_due or self._forks != self.forks:
            return
        try:
            # A correct program can define a lock or a registration, and not need it in this run.
            is_mistake = self._is_statement(self._sys._getframe().f_back) or (
                not self._is_reusable and self._is_never_read(self._code, self._offset, is_script=self._is_script)
            )
        except AttributeError, NameError, TypeError:
            # The exit has already cleared the module `dis`.
            return
        if is_mistake:
            self._warnings.warn_explicit(self._message, RuntimeWarning, self._code.co_filename, self._line, self._module, self._registry)

    def _is_statement(self, frame: FrameType | None) -> bool:
        """Whether `frame` discards the result directly after the call. Only the zeros of inline caches are between both instructions."""
        if frame is None or frame.f_code is not self._code:
            return False
        return self._code.co_code[self._offset + 2 : frame.f_lasti + 1].lstrip(b"\0") == bytes([self._pop])

    @classmethod
    @functools.lru_cache(maxsize=1024)
    def _is_never_read(cls, code: CodeType, offset: int, *, is_script: bool) -> bool:
        """Whether the result of the call at `offset` is assigned to a variable that no other instruction names.

        The cache spares a loop with an optional block the disassembly, which takes milliseconds for a large function.
        """
        following = (one for one in cls._instructions(code) if one.offset > offset and one.opname != "EXTENDED_ARG")
        store = next(following, None)
        if store is None:
            return False
        if store.opname == "STORE_FAST":
            return cls._mentions(code, store.argval, is_global=False) == 1
        return store.opname == "STORE_NAME" and is_script and cls._mentions(code, store.argval, is_global=True) == 1

    @classmethod
    def _mentions(cls, code: CodeType, name: str, *, is_global: bool) -> int:
        count = 0
        if name in (code.co_names if is_global else code.co_varnames):
            # One instruction can have two variables.
            uses = (one.argval for one in cls._instructions(code) if any(kind in one.opname for kind in ("_FAST", "_GLOBAL", "_NAME")))
            arguments = (use if isinstance(use, tuple) else (use,) for use in uses)
            count = sum(names.count(name) for names in arguments)
        nested = (constant for constant in code.co_consts if is_global and isinstance(constant, cls._code_type))
        return count + sum(cls._mentions(one, name, is_global=True) for one in nested)


def _count_fork() -> None:
    _Reminder.forks += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_count_fork)


class NeedsBlock:
    """A result that has no effect until it is entered."""

    # Each object warns if its call is a statement. An object for one block also warns if its variable is never read.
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


class AsyncBlock[T](NeedsBlock, AbstractAsyncContextManager[T]):
    """Adds the warning to the context manager of a generator."""

    _is_reusable = False

    def __init__(self, manager: AbstractAsyncContextManager[T]) -> None:
        self._manager = manager

    def __call__[F: Callable[..., Awaitable[object]]](self, function: F) -> F:
        self._dismiss_reminder()
        return cast(AsyncContextDecorator, self._manager)(function)

    async def __aenter__(self) -> T:
        self._dismiss_reminder()
        return await self._manager.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        return await self._manager.__aexit__(kind, error, traceback)
