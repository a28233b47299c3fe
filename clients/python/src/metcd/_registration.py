"""A key that exists while its process runs, and returns after each outage."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Self

from ._errors import Error
from ._lease import Keeper, grant
from ._transport import Transport, log

_RETRY_PAUSE = 1


class AsyncRegistration:
    """The result of `AsyncClient.register`."""

    def __init__(self, transport: Transport, key: str, put: Callable[[int], Awaitable[object]], ttl: float) -> None:
        self._transport = transport
        self._key = key
        self._put = put
        self._ttl = ttl
        self._keeper: Keeper | None = None

    @property
    def registered(self) -> bool:
        """False from the loss of the lease until the key is written again. Sends no request."""
        return self._keeper is not None and self._keeper.reason is None

    async def __aenter__(self) -> Self:
        self._task = self._transport.spawn(self._maintain(await self._register()))
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self._task.cancel()
        if self._keeper:
            await self._keeper.release(error)

    async def _register(self) -> Keeper:
        keeper = await grant(self._transport, self._ttl)
        try:
            await self._put(keeper.id)
        except BaseException as error:
            await keeper.release(error)
            raise
        self._keeper = keeper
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
