"""Sends requests: deadlines, retries, failover, and the detection of members that hang."""

import asyncio
import io
import itertools
import json
import logging
import math
import random
import time
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from functools import partial
from numbers import Real
from typing import Any
from urllib.parse import quote

import aiohttp
from yarl import URL

from ._connections import Connections, Tally
from ._errors import Closed, Error, OutcomeUnknown, Unauthenticated, Unavailable, from_problem
from ._model import Json, to_bytes
from ._session import idempotency_key
from ._settings import Settings
from ._token import Token

log = logging.getLogger("metcd")

NETWORK_ERRORS = (aiohttp.ClientError, OSError)
_RETRYABLE = frozenset({408, 429, 500, 502, 503, 504})
# A proxy rejects each attempt of an oversized request.
_TOO_LARGE = frozenset({413, 414, 431})
# Results of applying a command. They are stored under the idempotency key, so they are also the results of all earlier attempts.
_APPLY_ERRORS = frozenset({"not_found", "precondition_failed", "lease_not_found", "lock_lost"})
# During an upgrade, another member may support the request.
UNSUPPORTED = frozenset({"unknown_route", "unknown_parameter", "reserved_key"})
# Each request in flight needs a connection. Streams, lock waits and renewals are not counted.
_MAX_IN_FLIGHT = 100
# A member sends a message on each stream after 10 s of silence, and up to 3 s later during an election.
_MAX_SILENCE = 15
_MAX_SERVER_TIMEOUT = 60
# Enough for a TLS handshake and a commit, also for the renewal of a lease with a short TTL.
_MIN_ATTEMPT = 0.5
# After a failure, a member is tried last for this number of seconds.
_AVOID_FOR = 30
# With one endpoint, an unanswered request is sent up to this number of times.
_OVERLAPPING = 4
# Copies of a larger request body would compete for bandwidth.
_MAX_OVERLAPPING_BODY = 64 * 1024


def escape(data: str | bytes) -> str:
    """Percent-encodes a key. The result has no `/`, `+` or `.`, which proxies could interpret."""
    return quote(to_bytes(data), safe="").replace(".", "%2E")


def require_number(seconds: object, name: str) -> None:
    if not isinstance(seconds, Real):
        raise TypeError(f"{name} must be a number of seconds, not {seconds!r}")


def duration(seconds: float, name: str) -> str:
    require_number(seconds, name)
    if not 0 < seconds < math.inf:
        raise ValueError(f"{name} must be a positive number of seconds, not {seconds}")
    return f"{math.ceil(seconds * 1000)}ms"


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    params: Mapping[str, str | bytes | int | None] = field(default_factory=dict)
    body: bytes | Json | None = None
    headers: Mapping[str, str] = field(default_factory=dict)
    # A write that must not be applied twice. All its attempts have the same idempotency key.
    once: bool = False
    # The response is an endless stream of JSON lines.
    stream: bool = False
    # The end of `?wait=` on the monotonic clock. The timeout starts after it.
    wait_until: float | None = None
    # The request does not queue behind the requests of the application.
    urgent: bool = False


@dataclass(frozen=True)
class Response:
    raw: aiohttp.ClientResponse
    body: bytes
    member: Member
    # The start of the successful attempt, on the monotonic clock.
    sent_at: float

    @property
    def revision(self) -> int:
        if "Metcd-Revision" not in self.raw.headers:
            raise self._foreign()
        return int(self.raw.headers["Metcd-Revision"])

    @property
    def cluster(self) -> str | None:
        """The cluster ID of a list or a watch."""
        return self.raw.headers.get("Metcd-Cluster")

    def json(self) -> Json:
        try:
            parsed: Json = json.loads(self.body)
        except ValueError:
            raise self._foreign() from None
        return parsed

    def _foreign(self) -> Error:
        return Error(f"the response of {self.member.url} is not from metcd: check the endpoints", status=self.raw.status)


@dataclass
class Member:
    url: str
    connections: Connections | None = None
    # False if `limits.max_timeout` of the member is below the timeout of an attempt.
    takes_timeout: bool = True
    # The last health check. All streams to the member share it.
    check: asyncio.Task[bool] | None = None
    checked_at: float = -math.inf
    failed_at: float = -math.inf
    # The last failure or cancellation of a request.
    left_at: float = -math.inf
    responded_at: float = -math.inf

    def leave(self) -> None:
        self.left_at = time.monotonic()
        if self.connections:
            self.connections.retire()

    def fail(self, *, is_busy: bool = False) -> None:
        self.failed_at = self.left_at = time.monotonic()
        # New connections would add to an overload.
        if not is_busy:
            self.leave()

    def rank(self) -> tuple[bool, float]:
        """Members are tried in this order, so a client stays with a member that works."""
        return time.monotonic() - self.failed_at < _AVOID_FOR, self.left_at


class _AbortingResponse(aiohttp.ClientResponse):
    def close(self) -> None:
        # A graceful end of TLS waits for the member, and would keep the socket open beyond the end of the client.
        if self.connection and self.connection.transport:
            self.connection.transport.abort()
        super().close()


class Transport:
    """The connections and background tasks of one client."""

    def __init__(self, settings: Settings) -> None:
        self.configure(settings)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._closed = False
        self._tasks: set[asyncio.Task[Any]] = set()
        self._in_flight = asyncio.Semaphore(_MAX_IN_FLIGHT)

    def configure(self, settings: Settings) -> None:
        """Selects the cluster of all later requests."""
        self.settings = settings
        self._members = [Member(url) for url in settings.endpoints]
        self._token = Token(settings.token, self.spawn)

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Starts a task that `close` cancels."""
        task = asyncio.create_task(work, name="metcd")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def is_temporary(self, error: Error) -> bool:
        """Returns whether background work continues after the error."""
        return isinstance(error, Unavailable) or (isinstance(error, Unauthenticated) and self._token.is_replaceable)

    async def close(self) -> None:
        self._closed = True
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        for member in self._members:
            if member.connections:
                await member.connections.session.close()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def send(self, request: Request, timeout: float | None = None) -> Response:
        """Tries the members in turn until one responds, or until the timeout. Raises for a status of 300 or above."""
        timeout = self.settings.timeout if timeout is None else timeout
        deadline = max(time.monotonic(), request.wait_until or 0) + timeout
        if request.urgent or request.wait_until:
            return await self._retry(request, timeout, deadline)
        try:
            async with asyncio.timeout(timeout):
                await self._in_flight.acquire()
        except TimeoutError:
            raise Unavailable(f"the request waited {timeout:.3g} s behind other requests: send fewer at once, or raise timeout") from None
        try:
            return await self._retry(request, timeout, deadline)
        finally:
            self._in_flight.release()

    async def until_unhealthy(self, member: Member) -> None:
        """Returns when the member hangs or has lost its quorum."""
        interval = self.settings.timeout / 3
        while True:
            await asyncio.sleep(interval)
            if member.check is None or (member.check.done() and time.monotonic() - member.checked_at > interval / 2):
                member.check, member.checked_at = self.spawn(self._is_healthy(member, interval)), time.monotonic()
            if not await asyncio.shield(member.check):
                member.fail()
                return

    async def _is_healthy(self, member: Member, timeout: float) -> bool:
        try:
            async with asyncio.timeout(timeout):
                connections = self._open(member)
                url = f"{connections.base_url}/readyz/linearizable_read"
                async with connections.session.get(url, allow_redirects=False, trace_request_ctx=Tally()) as response:
                    await response.read()
                    return response.status < 500
        except (*NETWORK_ERRORS, Closed):
            return False

    async def _retry(self, request: Request, timeout: float, deadline: float) -> Response:
        headers = {"Accept": "application/x-ndjson" if request.stream else "application/json", **request.headers}
        if not request.once:
            return await self._try_members(request, headers, timeout, deadline)
        with idempotency_key() as key:
            return await self._try_members(request, {**headers, "Idempotency-Key": key}, timeout, deadline)

    async def _try_members(self, request: Request, headers: dict[str, str], timeout: float, deadline: float) -> Response:
        members, count = sorted(self._members, key=Member.rank), len(self._members)
        failures: dict[str, Exception] = {}
        tally = Tally()
        in_doubt = False
        for number in itertools.count():
            rounds, offset = divmod(number, count)
            if rounds and not offset:
                pause = min(0.025 * 2 ** min(rounds, 8), 1, timeout / 10) * random.uniform(0.5, 1)
                await asyncio.sleep(min(pause, deadline - time.monotonic()))
            if time.monotonic() >= deadline:
                break
            member = members[offset]
            attempt = partial(self._attempt, member, request, headers, tally)
            started_at = time.monotonic()
            try:
                if count == 1 and request.wait_until is None:
                    response = await self._overlap(member, request, tally, attempt, max(timeout / _OVERLAPPING, _MIN_ATTEMPT), deadline)
                else:
                    # Two members can hang without using up the timeout.
                    share = timeout / (2 if count == 2 else 3)
                    response = await attempt(min(max(share, _MIN_ATTEMPT), deadline - time.monotonic()))
            except asyncio.CancelledError:
                is_waiting = time.monotonic() < (request.wait_until or 0)
                # A caller with a short timeout must leave a member that hangs. A long poll is silent on a healthy member too.
                if member.responded_at <= started_at and not is_waiting:
                    member.leave()
                raise
            except (Error, *NETWORK_ERRORS) as error:
                in_doubt = request.once and tally.transmissions > tally.rejections
                if isinstance(error, Error) and _is_final(error):
                    if in_doubt and error.code not in _APPLY_ERRORS:
                        raise OutcomeUnknown(f"the write may have been applied: {error}", error.code, error.status) from error
                    raise
                log.debug("%s failed at %s: %s", request.method, member.url, _describe(error))
                member.fail(is_busy=isinstance(error, Error) and error.status == 429)
                # The last attempt can be too short for a response, which would be more informative than its timeout.
                if not (isinstance(error, TimeoutError) and member.url in failures):
                    failures[member.url] = error
                if len(failures) == count and all(map(_is_permanent, failures.values())):
                    break
            else:
                member.failed_at = -math.inf
                return response
        reasons = "; ".join(f"{url}: {_describe(failure)}" for url, failure in failures.items()) or "no time was left for an attempt"
        code, status = next(((failure.code, failure.status) for failure in failures.values() if isinstance(failure, Error)), (None, None))
        if in_doubt:
            raise OutcomeUnknown(f"the write may have been applied, but no member confirmed it: {reasons}", code, status)
        raise Unavailable(f"no member completed the request: {reasons}", code, status)

    async def _overlap(
        self,
        member: Member,
        request: Request,
        tally: Tally,
        attempt: Callable[[float], Coroutine[Any, Any, Response]],
        interval: float,
        deadline: float,
    ) -> Response:
        """Adds an attempt after each `interval` without a response.

        The only endpoint can be a balancer with a hung member. It can also be a slow member, so the earlier attempts continue.
        """
        running = {self.spawn(attempt(deadline - time.monotonic()))}
        pause = interval
        try:
            while True:
                done, _ = await asyncio.wait(running, timeout=pause, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    running.remove(task)
                    if task.cancelled():
                        raise Closed("the client is closed")
                    error = task.exception()
                    if error is None or not running or (isinstance(error, Error) and _is_final(error)):
                        return task.result()
                pause = _MIN_ATTEMPT if done else interval
                # Another attempt would take bandwidth from a slow transfer.
                if tally.receiving or _size(request.body) > _MAX_OVERLAPPING_BODY:
                    continue
                if not done and deadline - time.monotonic() > _MIN_ATTEMPT:
                    member.leave()
                    running.add(self.spawn(attempt(deadline - time.monotonic())))
        finally:
            for task in running:
                task.cancel()
                task.add_done_callback(_close_unused)

    async def _attempt(self, member: Member, request: Request, headers: dict[str, str], tally: Tally, limit: float) -> Response:
        """Sends a request, and repeats it after a rejection that the client can correct."""
        ends_at = time.monotonic() + limit
        has_timeout = member.takes_timeout
        can_replace_token = self._token.is_replaceable
        while True:
            async with asyncio.timeout(ends_at - time.monotonic()):
                token = await self._token.get()
            credentials = {"Authorization": f"Bearer {token}"} if token else {}
            try:
                response = await self._exchange(member, request, headers | credentials, tally, ends_at - time.monotonic(), has_timeout)
            except Unauthenticated:
                self._token.discard(token)
                if not can_replace_token:
                    raise
                can_replace_token = False
            except Error as error:
                # A timeout above `limits.max_timeout` has the code of all invalid input. A request without it shows which was rejected.
                if error.code != "invalid_request" or not has_timeout:
                    raise
                has_timeout = False
            else:
                member.takes_timeout = has_timeout
                return response

    async def _exchange(
        self, member: Member, request: Request, headers: dict[str, str], tally: Tally, limit: float, has_timeout: bool
    ) -> Response:
        if limit <= 0:
            raise TimeoutError
        connections = self._open(member)
        # The member times out first, because its error states the cause and the outcome.
        server_timeout = duration(min(limit * 0.9, _MAX_SERVER_TIMEOUT), "timeout") if has_timeout else None
        sent_at = time.monotonic()
        wait = max((request.wait_until or 0) - sent_at, 0)
        params = {**request.params, "timeout": server_timeout, "wait": duration(wait, "wait") if wait else None}
        query = "&".join(
            f"{name}={value if isinstance(value, int) else escape(value)}" for name, value in params.items() if value is not None
        )
        async with asyncio.timeout(limit + wait) as scope:
            guard = self.spawn(self._expire_if_unhealthy(member, scope)) if wait > _MAX_SILENCE else None
            try:
                raw = await connections.session.request(
                    request.method,
                    URL(f"{connections.base_url}{request.path}?{query}", encoded=True),
                    data=_payload(request.body),
                    headers=headers,
                    allow_redirects=False,
                    timeout=aiohttp.ClientTimeout(sock_read=_MAX_SILENCE if request.stream else None),
                    trace_request_ctx=tally,
                )
                member.responded_at = time.monotonic()
                is_success = raw.status < 300 and ("Metcd-Member" in raw.headers or "Metcd-Revision" in raw.headers)
                if request.stream and is_success:
                    return Response(raw, b"", member, sent_at)
                tally.receiving += 1
                try:
                    body = await raw.read()
                finally:
                    tally.receiving -= 1
            finally:
                if guard:
                    guard.cancel()
        if is_success:
            return Response(raw, body, member, sent_at)
        problem = _problem(body)
        if problem is None:
            # A gateway can send other statuses, such as 408 or 499, after it has forwarded the request.
            if raw.status in _TOO_LARGE:
                tally.rejections += 1
            raise Unavailable(f"the response {raw.status} {raw.reason} is not from metcd: check the endpoints", status=raw.status)
        tally.rejections += problem.get("outcome") == "not_applied" or raw.status < 500
        raise from_problem(problem, raw.status)

    async def _expire_if_unhealthy(self, member: Member, scope: asyncio.Timeout) -> None:
        await self.until_unhealthy(member)
        if not scope.expired():
            scope.reschedule(0)

    def check_open(self) -> None:
        if self._closed:
            raise Closed("the client is closed")

    def _open(self, member: Member) -> Connections:
        self.check_open()
        self._loop = self._loop or asyncio.get_running_loop()
        if self._loop is not asyncio.get_running_loop():
            raise RuntimeError("this AsyncClient belongs to another event loop: create one client per loop")
        if member.connections is None:
            member.connections = Connections(member.url, self.settings.tls, _AbortingResponse)
        return member.connections


def _close_unused(attempt: asyncio.Task[Response]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().raw.close()


def _size(body: bytes | Json | None) -> int:
    return len(json.dumps(body) if isinstance(body, dict) else body or b"")


def _payload(body: bytes | Json | None) -> aiohttp.Payload | None:
    if isinstance(body, dict):
        return aiohttp.BytesIOPayload(io.BytesIO(json.dumps(body).encode()), content_type="application/json")
    return None if body is None else aiohttp.BytesIOPayload(io.BytesIO(body))


def _problem(body: bytes) -> Json | None:
    try:
        problem = json.loads(body)
    except ValueError:
        return None
    # The errors of some gateways have a `code` too.
    if isinstance(problem, dict) and isinstance(problem.get("code"), str) and "detail" in problem:
        return problem
    return None


def _is_final(error: Error) -> bool:
    """Returns whether the error is the result of the request, on any member."""
    return not isinstance(error, Unavailable) and error.status not in _RETRYABLE and error.code not in UNSUPPORTED


def _is_permanent(error: Exception) -> bool:
    """Returns whether this endpoint would fail a retry in the same way."""
    if not isinstance(error, Error):
        return isinstance(error, aiohttp.ClientSSLError)
    is_other_server = error.status is not None and error.status < 300
    return is_other_server or error.code in UNSUPPORTED or error.status in _TOO_LARGE


def _describe(error: Exception) -> str:
    if isinstance(error, Error) and error.code in UNSUPPORTED:
        return f"{error}. Check the URL, or upgrade the member"
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return f"{error.certificate_error}. Check the host name, and pass the CA certificate in cacert or METCD_CACERT"
    if isinstance(error, aiohttp.ClientConnectorError):
        return f"cannot connect: {error.os_error}"
    return "no response" if isinstance(error, TimeoutError) else str(error) or type(error).__name__
