"""Leases that are renewed in the background, and the report of their loss."""

import asyncio
import time
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, suppress
from typing import Any

from ._errors import Closed, Error, LeaseLost, PermissionDenied
from ._transport import Request, Transport, duration, log

# Fractions of the TTL, counted from the sending of the last successful renewal. The cluster counts from a later moment.
_RENEW_AFTER = 1 / 3
_LOST_AFTER = 0.9
# The seconds for which a cancellation waits for the revocation, which then continues in the background.
_CANCEL_WITHIN = 2


class Keeper:
    """Renews a lease until it is lost. A loss is final."""

    def __init__(self, transport: Transport, lease: int, ttl: float, renewed_at: float) -> None:
        self.id = lease
        self.ttl = ttl
        self.ended = asyncio.Event()
        # The number of keys that the revocation deleted, if it is known.
        self.deleted: int | None = None
        self._transport = transport
        self._renewed_at = renewed_at
        self._reason: str | None = None
        self._scope: asyncio.Timeout | None = None
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def reason(self) -> str | None:
        """Why the lease is lost. Reads the clock, because a paused process or a blocked event loop runs no timers."""
        if self._reason is None and self._time_left() <= 0:
            self._reason = "it was not renewed in time, because the cluster was unavailable or this process did not run"
        return self._reason

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Starts a task without which the lease counts as lost."""
        task = self._transport.spawn(work)
        task.add_done_callback(lambda _: self.end("the client is closed"))
        self._tasks.append(task)

    def end(self, reason: str) -> None:
        self._reason = self.reason or reason
        self.ended.set()
        for task in self._tasks:
            task.cancel()
        if self._scope:
            self._scope.reschedule(0)
            self._scope = None

    @asynccontextmanager
    async def cancelling(self) -> AsyncIterator[None]:
        """Cancels the block when the lease is lost. The caller must check `reason` afterwards."""
        scope = asyncio.timeout(0 if self.ended.is_set() else None)
        try:
            async with scope:
                self._scope = None if self.ended.is_set() else scope
                try:
                    yield
                finally:
                    self._scope = None
        except TimeoutError:
            if not scope.expired():
                raise

    async def renew(self, timeout: float | None = None) -> None:
        response = await self._transport.send(Request("POST", f"/v1/leases/{self.id}/keepalive", urgent=True), timeout)
        self._renewed_at = response.sent_at

    async def has_no_keys(self) -> bool:
        """Needs no permission, because each user can see a lease without keys."""
        try:
            lease = (await self._transport.send(Request("GET", f"/v1/leases/{self.id}", urgent=True))).json()
        except LeaseLost, PermissionDenied:
            return False
        return not (lease.get("keys") or lease.get("keys_base64"))

    async def keep(self) -> None:
        try:
            while True:
                await asyncio.sleep(self._renewed_at + self.ttl * _RENEW_AFTER - time.monotonic())
                if self.reason:
                    return
                try:
                    await self.renew(min(self._time_left(), self._transport.settings.timeout))
                except Error as error:
                    if not self._transport.is_temporary(error):
                        raise
                    log.warning("lease %d was not renewed: %s", self.id, error)
                    if self._time_left() <= 0:
                        self._reason = f"it was not renewed in time: {error}"
                    await asyncio.sleep(min(self._time_left(), 0.1))
        except Error as error:
            self._reason = str(error)

    async def release(self, cause: BaseException | None = None) -> None:
        """Revokes the lease. `cause` is the exception that has ended its use."""
        was_lost = self.reason is not None
        self.end("it was released, or its `with` block has ended")
        # A separate task survives a second cancellation.
        revocation = self._transport.spawn(self._revoke())
        # The report of a loss does not wait for the cluster.
        if was_lost:
            return
        is_cancelled = cause is not None and not isinstance(cause, Exception)
        await asyncio.wait([revocation], timeout=_CANCEL_WITHIN if is_cancelled else None)

    async def _revoke(self) -> None:
        request = Request("DELETE", f"/v1/leases/{self.id}", once=True, urgent=True)
        try:
            self.deleted = (await self._transport.send(request)).json()["deleted"]
        except LeaseLost:
            self.deleted = 0
        except Closed:
            pass
        except Error as error:
            log.warning("lease %d was not revoked, and expires within %g s: %s", self.id, self.ttl, error)

    def _time_left(self) -> float:
        return self._renewed_at + self.ttl * _LOST_AFTER - time.monotonic()


async def grant(transport: Transport, ttl: float, timeout: float | None = None) -> Keeper:
    """Grants a lease, and renews it until its release."""
    duration(ttl, "ttl")
    # A lease that nobody knows has no keys and expires, so the grant needs no idempotency key.
    response = await transport.send(Request("POST", "/v1/leases", body={"ttl": ttl}, urgent=True), timeout)
    granted = response.json()
    keeper = Keeper(transport, int(granted["id"]), granted["ttl"], response.sent_at)
    # A grant that has waited for an election would leave little time for the first renewal.
    if time.monotonic() - response.sent_at > keeper.ttl * _RENEW_AFTER:
        await keeper.renew()
    keeper.spawn(keeper.keep())
    return keeper


class AsyncHeld:
    """The state of a lease or lock."""

    def __init__(self, keeper: Keeper, description: str, error: type[LeaseLost]) -> None:
        self._keeper = keeper
        self._description = description
        self._error = error

    @property
    def held(self) -> bool:
        """False after the loss, and after the `with` block. Sends no request."""
        return self._keeper.reason is None

    def check(self) -> None:
        """Raises `LeaseLost`, or `LockLost` for a lock, unless `held` is true."""
        if reason := self._keeper.reason:
            raise self._error(f"{self._description} is lost: {reason}")

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until `held` is false and returns True, or returns False after `timeout` seconds."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._keeper.ended.wait()
        return not self.held

    async def _release(self, cause: BaseException | None = None) -> None:
        """Releases, and raises an earlier loss unless that would replace the exception `cause`."""
        try:
            if cause is None:
                self.check()
        finally:
            await self._keeper.release(cause)


class AsyncLease(AsyncHeld):
    """The result of `AsyncClient.lease`. Pass it as `lease` to attach keys."""

    def __init__(self, keeper: Keeper) -> None:
        super().__init__(keeper, f"lease {keeper.id}", LeaseLost)
        self.id = keeper.id
