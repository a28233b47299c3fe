"""Streams that reconnect, and the iterator over their messages."""

import asyncio
import json
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Self

from ._errors import Closed, Compacted, Error, from_problem
from ._model import Json
from ._transport import NETWORK_ERRORS, Request, Response, Transport, log

RECONNECT_PAUSE = 0.1
# A task that never waits for an item lets other tasks, such as the renewals of its leases, run after this number of seconds.
_TURN = 0.01


async def persist[T](transport: Transport, action: Callable[[], Awaitable[T]], description: str) -> T:
    """Repeats an action until the cluster is available."""
    reported = False
    pause = RECONNECT_PAUSE
    while True:
        try:
            result = await action()
        except Error as error:
            if not transport.is_temporary(error):
                raise
            if not reported:
                log.warning("%s is interrupted, retrying: %s", description, error)
            reported = True
            await asyncio.sleep(pause)
            pause = min(pause * 2, 1)
        else:
            if reported:
                log.info("%s has resumed", description)
            return result


class Stream:
    """JSON lines from any healthy member. `request` is called again for each reconnect, and `accept` can reject its response."""

    def __init__(
        self, transport: Transport, request: Callable[[], Request], description: str, accept: Callable[[Response], None] = lambda _: None
    ) -> None:
        self._transport = transport
        self._accept = accept
        self._request = request
        self._description = description
        self._response: Response | None = None
        self._guard: asyncio.Task[None] | None = None
        self._lines: deque[bytes] = deque()
        self._partial_line = bytearray()
        self._failure: Error | None = None

    @property
    def connected(self) -> bool:
        return self._response is not None

    async def connect(self) -> Response:
        response = await self._transport.send(self._request())
        try:
            self._accept(response)
        except Error:
            response.raw.close()
            raise
        self._response = response
        self._guard = self._transport.spawn(self._abort_if_unhealthy(response))
        return response

    def disconnect(self) -> None:
        if self._guard:
            self._guard.cancel()
        if self._response:
            self._response.raw.close()
        self._response = self._guard = None
        self._lines.clear()
        self._partial_line.clear()

    async def next(self) -> Json:
        """Returns the next message. The member repeats a permanent error, such as `compacted`, in response to the reconnect."""
        while (message := self.next_received()) is None:
            if failure := self._failure:
                self._failure = None
                raise failure
            if self._response is None:
                await asyncio.sleep(RECONNECT_PAUSE)
                await persist(self._transport, self.connect, self._description)
            else:
                await self._read(self._response)
        return message

    def next_received(self) -> Json | None:
        """Returns the next message if it has already arrived. An error message ends the connection."""
        if not self._lines:
            return None
        message: Json = json.loads(self._lines.popleft().decode())
        if "error" not in message and message.get("type") != "error":
            return message
        # Each reconnect would succeed, and fail at the same revision.
        if message.get("code") == "quota_exceeded":
            self._failure = from_problem(message, 507)
        if self._response:
            self._response.member.fail()
        self.disconnect()
        return None

    async def _read(self, response: Response) -> None:
        chunk = b""
        with suppress(*NETWORK_ERRORS):
            chunk = await response.raw.content.readany()
        if not chunk:
            log.debug("%s lost its connection to %s", self._description, response.member.url)
            response.member.fail()
            self.disconnect()
            return
        complete, newline, rest = chunk.rpartition(b"\n")
        if newline:
            self._lines.extend(filter(None, b"".join((self._partial_line, complete)).split(b"\n")))
            self._partial_line.clear()
        self._partial_line += rest

    async def _abort_if_unhealthy(self, response: Response) -> None:
        await self._transport.until_unhealthy(response.member)
        response.raw.close()


class AsyncFeed[T]:
    """An iterator that waits for its next item. A cancelled wait loses no item."""

    def __init__(self, transport: Transport, fetch: Callable[[], Awaitable[Iterable[T]]]) -> None:
        self._transport = transport
        self._fetch = fetch
        # The synchronous feed also takes items, in other threads.
        self._items: deque[T] = deque()
        self._turn_ends_at = 0.0
        self._fetching: asyncio.Task[None] | None = None
        self._error: Exception | None = None

    async def next(self, timeout: float | None = None) -> T:
        """Returns the next item. Raises `TimeoutError` if none arrives within `timeout` seconds."""
        if self._items and time.monotonic() > self._turn_ends_at:
            await asyncio.sleep(0)
            self._turn_ends_at = time.monotonic() + _TURN
        self._transport.check_open()
        # A received item needs no timer.
        try:
            return self._items.popleft()
        except IndexError:
            pass
        async with asyncio.timeout(timeout):
            while True:
                with suppress(IndexError):
                    return self._items.popleft()
                if error := self._error:
                    # The cause can pass, as when a role is granted again, so the next call tries again.
                    if isinstance(error, Error) and not isinstance(error, Closed | Compacted):
                        self._error = None
                    raise error
                # A separate task, so that a reconnect continues while the caller polls with short timeouts.
                fetching = self._fetching = self._fetching or self._transport.spawn(self._fill())
                await asyncio.wait([fetching])
                self._turn_ends_at = time.monotonic() + _TURN
                if fetching.cancelled():
                    self._error = self._error or Closed("the client is closed")

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        return await self.next()

    async def _fill(self) -> None:
        try:
            self._items.extend(await self._fetch())
        except Exception as error:
            self._error = error
        self._fetching = None

    def _close(self) -> None:
        self._items.clear()
        self._error = Closed("the `with` block of this iterator has ended")
        if self._fetching:
            self._fetching.cancel()


@contextmanager
def feed_of[T](transport: Transport, stream: Stream, fetch: Callable[[], Awaitable[Iterable[T]]]) -> Iterator[AsyncFeed[T]]:
    """Yields the items of a connected stream, and closes both afterwards."""
    feed = AsyncFeed(transport, fetch)
    try:
        yield feed
    finally:
        feed._close()
        stream.disconnect()
