"""The connections to one endpoint, over TCP or a Unix socket."""

import socket
import ssl
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any
from weakref import WeakSet

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.connector import Connection

from ._threads import original, run_in_daemon


@dataclass
class Tally:
    """Counts the attempts of a request. A write may have been applied if it has more transmissions than rejections."""

    # aiohttp repeats a request if a reused connection fails, so one attempt can have two.
    transmissions: int = 0
    rejections: int = 0
    # The attempts that are reading a response body.
    receiving: int = 0


class _Resolver(AbstractResolver):
    async def resolve(self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET) -> list[ResolveResult]:
        found = await run_in_daemon(lambda: original("socket", "getaddrinfo")(host, port, family, socket.SOCK_STREAM))
        results = []
        for kind, _, proto, _, address in found:
            # A link-local IPv6 address needs its interface.
            scope = f"%{address[3]}" if kind == socket.AF_INET6 and address[3] else ""
            flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
            results.append(ResolveResult(hostname=host, host=address[0] + scope, port=port, family=kind, proto=proto, flags=flags))
        return results

    async def close(self) -> None:
        pass


class _Pool(aiohttp.BaseConnector):
    def __init__(self, **options: Any) -> None:
        super().__init__(limit=0, **options)
        self._known: WeakSet[object] = WeakSet()
        self._retired: WeakSet[object] = WeakSet()

    def retire(self) -> None:
        self._retired |= self._known
        self._known.clear()

    async def connect(self, *args: Any, **kwargs: Any) -> Connection:
        while (connection := await super().connect(*args, **kwargs)).protocol in self._retired:
            if connection.transport:
                connection.transport.abort()
            connection.close()
        self._known.add(connection.protocol)
        return connection


class _TcpPool(_Pool, aiohttp.TCPConnector):
    pass


class _UnixPool(_Pool, aiohttp.UnixConnector):
    pass


class Connections:
    def __init__(self, endpoint: str, tls: ssl.SSLContext | None, response_class: type[aiohttp.ClientResponse]) -> None:
        self._pool: _Pool
        if endpoint.startswith("unix://"):
            self.base_url = "http://localhost"
            self._pool = _UnixPool(path=endpoint.removeprefix("unix://"))
        else:
            self.base_url = endpoint
            self._pool = _TcpPool(ssl=tls or True, resolver=_Resolver())
        trace = aiohttp.TraceConfig()
        trace.on_request_headers_sent.append(_count_transmission)
        # The cookie of a load balancer would lead each retry to the same member.
        self.session = aiohttp.ClientSession(
            connector=self._pool, trace_configs=[trace], response_class=response_class, cookie_jar=aiohttp.DummyCookieJar()
        )

    def retire(self) -> None:
        """Makes later requests use new connections. Behind a TCP balancer, each open one can lead to the member that has failed."""
        self._pool.retire()


async def _count_transmission(_session: aiohttp.ClientSession, context: SimpleNamespace, _params: object) -> None:
    context.trace_request_ctx.transmissions += 1
