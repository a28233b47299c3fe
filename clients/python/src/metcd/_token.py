"""The token of a client: a constant, or the last result of a function."""

import asyncio
import inspect
import re
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from ._errors import Closed, Unavailable
from ._threads import run_in_daemon

type TokenFunction = Callable[[], str | Awaitable[str]]
type _Spawn = Callable[[Coroutine[Any, Any, str]], asyncio.Task[str]]

# A call of the function that hangs is abandoned after this number of seconds.
_MAX_FETCH = 30


def checked(token: str) -> str:
    token = token.strip()
    if not re.fullmatch(r"[!-~]*", token):
        raise ValueError("the token contains whitespace or characters that are not ASCII")
    return token


class Token:
    def __init__(self, source: str | TokenFunction | None, spawn: _Spawn) -> None:
        self.is_replaceable = callable(source)
        self._source = source
        self._spawn = spawn
        self._cached: str | None = None
        # Concurrent requests share one call of the function.
        self._fetching: asyncio.Task[str] | None = None

    async def get(self) -> str | None:
        if not callable(self._source):
            return self._source
        if self._cached is not None:
            return self._cached
        if self._fetching is None:
            self._fetching = self._spawn(_fetch(self._source))
            self._fetching.add_done_callback(self._store)
        fetching = self._fetching
        # `wait` does not cancel the task, so a later attempt gets the result of a slow function.
        await asyncio.wait([fetching])
        if fetching.cancelled():
            raise Closed("the client is closed")
        return fetching.result()

    def _store(self, fetched: asyncio.Task[str]) -> None:
        self._fetching = None
        if not fetched.cancelled() and fetched.exception() is None:
            self._cached = fetched.result()

    def discard(self, rejected: str | None) -> None:
        # Another request may already have replaced the token.
        if self._cached == rejected:
            self._cached = None


async def _fetch(function: TokenFunction) -> str:
    try:
        async with asyncio.timeout(_MAX_FETCH):
            token = await run_in_daemon(function)
            return checked(await token if inspect.isawaitable(token) else token)
    except Exception as error:
        raise Unavailable(f"the token function failed: {type(error).__name__}: {error}") from error
