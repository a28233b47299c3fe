"""A key that exists while its process runs, and returns after each outage or deletion."""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from typing import Protocol, Self

from ._errors import Conflict, Error, LeaseLost, PermissionDenied
from ._keys import wait_while
from ._lease import Keeper, grant
from ._transport import Transport, log
from ._unused import NeedsBlock

_RETRY_PAUSE = 1


class _Put(Protocol):
    def __call__(self, *, lease: int, if_revision: int | None = None) -> Awaitable[object]: ...


class AsyncRegistration(NeedsBlock):
    """The result of `AsyncClient.register`."""

    _is_reusable = False

    def __init__(self, transport: Transport, key: str, put: _Put, ttl: float) -> None:
        self._transport = transport
        self._key = key
        self._put = put
        self._ttl = ttl
        self._keeper: Keeper | None = None
        self._has_key = False

    @property
    def registered(self) -> bool:
        """False from the loss of the lease or the key until the key is written again. Sends no request."""
        return self._has_key and self._keeper is not None and self._keeper.reason is None

    async def __aenter__(self) -> Self:
        self._dismiss_reminder()
        self._task = self._transport.spawn(self._maintain(await self._register()))
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self._task.cancel()
        if self._keeper:
            await self._keeper.release(error)

    async def _register(self) -> Keeper:
        keeper = await grant(self._transport, self._ttl)
        try:
            await self._put(lease=keeper.id)
        except BaseException as error:
            await keeper.release(error)
            raise
        self._keeper = keeper
        self._has_key = True
        keeper.spawn(self._follow_key(keeper))
        return keeper

    async def _maintain(self, keeper: Keeper) -> None:
        while True:
            await keeper.ended.wait()
            try:
                # The lost lease is left to expire. Its revocation could delete the key before the new lease has it.
                keeper = await self._register()
                log.info("%r is registered again", self._key)
            except Error as error:
                log.warning("%r is not registered, retrying: %s", self._key, error)
                await asyncio.sleep(_RETRY_PAUSE)

    async def _follow_key(self, keeper: Keeper) -> None:
        """Workers can share a key. It has the lease of the newest, whose exit deletes it."""
        while not keeper.ended.is_set():
            try:
                await self._restore_if_missing(keeper)
            except LeaseLost as error:
                keeper.end(str(error))
            except Error as error:
                log.warning("the key of the registration %r is not checked, retrying: %s", self._key, error)
            # The pause limits the writes if another program deletes the key each time.
            await asyncio.sleep(_RETRY_PAUSE)

    async def _restore_if_missing(self, keeper: Keeper) -> None:
        try:
            await wait_while(self._transport, self._key, self._note_key)
        except PermissionDenied:
            await self._restore_if_detached(keeper)
            return
        self._has_key = False
        # Only a missing key is written, so that workers do not replace each other continuously.
        with suppress(Conflict):
            await self._put(lease=keeper.id, if_revision=0)
        self._has_key = True

    def _note_key(self, _: object) -> bool:
        self._has_key = True
        return True

    async def _restore_if_detached(self, keeper: Keeper) -> None:
        """A user without the permission `read` cannot see the key."""
        await asyncio.sleep(self._ttl / 2)
        if await keeper.has_no_keys():
            await self._put(lease=keeper.id)
            self._has_key = True
