"""The token of a client: a constant, or the last result of a function."""

import asyncio
import inspect
import re
from collections.abc import Awaitable, Callable
from typing import TypeAlias

from ._errors import Unavailable
from ._threads import run_in_daemon

TokenFunction: TypeAlias = Callable[[], str | Awaitable[str]]


def checked(token: str) -> str:
    token = token.strip()
    if not re.fullmatch(r"[!-~]*", token):
        raise ValueError("the token contains whitespace or characters that are not ASCII")
    return token


class Token:
    def __init__(self, source: str | TokenFunction | None) -> None:
        self.is_replaceable = callable(source)
        self._source = source
        self._cached: str | None = None
        # Concurrent requests share one call of the function.
        self._fetching = asyncio.Lock()

    async def get(self) -> str | None:
        if not callable(self._source):
            return self._source
        async with self._fetching:
            if self._cached is None:
                self._cached = await _fetch(self._source)
            return self._cached

    def discard(self, rejected: str | None) -> None:
        # Another request may already have replaced the token.
        if self._cached == rejected:
            self._cached = None


async def _fetch(function: TokenFunction) -> str:
    try:
        token = await run_in_daemon(function)
        return checked(await token if inspect.isawaitable(token) else token)
    except Exception as error:
        raise Unavailable(f"the token function failed: {error!r}") from error
