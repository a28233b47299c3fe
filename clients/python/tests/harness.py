"""A cluster with TLS and authentication, and a proxy that injects faults between it and a client."""

import asyncio
import json
import os
import signal
import ssl
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
from aiohttp import web
from clusters import get
from launcher import wait_until
from secure import Secure
from yarl import URL

import metcd
from metcd._transport import _AbortingResponse

ROOT = Path(__file__).resolve().parents[3]
BINARY = os.environ.get("METCD_BIN") or str(ROOT / "target/debug/metcd")
# The limit of each wait. Only a failing test reaches it.
PATIENCE = 60


def until(condition: Callable[[], object]) -> None:
    wait_until("the condition", condition, PATIENCE, interval=0.02, error=AssertionError)


async def eventually(condition: Callable[[], object]) -> None:
    await asyncio.to_thread(until, condition)


class Cluster(Secure):
    """Three members. While the cluster runs, the environment has the root token."""

    def __init__(self, directory: Path) -> None:
        options = SimpleNamespace(bin=BINARY, wal="sled", store="memory", parts=["tls", "peertls", "token"])
        super().__init__(3, str(directory), options)

    @property
    def cacert(self) -> str:
        return f"{self.files}/ca.pem"

    def settings(self, index: int) -> list[str]:
        return [*super().settings(index), f"--set=tls.client.ca={self.cacert}"]

    def token_with_rights(self) -> str:
        return os.environ["METCD_TOKEN"]

    def urls(self, first: int = 0) -> list[str]:
        return [self.url((first + offset) % 3) for offset in range(3)]

    def call(self, method: str, path: str, body: object = None, member: int = 0) -> Any:
        """Sends a request as root, without the client under test."""
        data = None if body is None else json.dumps(body).encode()
        return json.loads(get(f"{self.url(member)}{path}{'&' if '?' in path else '?'}timeout=30s", PATIENCE, data, method) or "null")

    def cli(self, *arguments: str) -> str:
        environment = {**os.environ, "METCD_ENDPOINTS": ",".join(self.urls()), "METCD_CACERT": self.cacert}
        return subprocess.check_output([BINARY, *arguments], env=environment, text=True).strip()

    def new_token(self, name: str, access: str, prefix: str) -> str:
        self.call("PUT", f"/v1/auth/roles/{name}", {"permissions": [{"access": access, "prefix": prefix}]})
        self.call("PUT", f"/v1/auth/users/{name}", {"roles": [name]})
        return str(self.call("POST", "/v1/auth/tokens", {"user": name})["token"])

    def compact(self) -> None:
        """Compacts all revisions so far, and the next one."""
        for _ in range(2):
            revision = self.call("POST", "/v1/txn", {"then": [{"put": {"key": "filler", "value": ""}}]})["revision"]
        self.call("POST", "/v1/compact", {"revision": revision})

    def waiting(self, name: str, member: int = 0) -> int:
        return int(self.call("GET", f"/v1/locks/{name}", member=member)["waiting"])

    def is_ready(self) -> bool:
        with suppress(OSError):
            return all(get(f"{url}/readyz", PATIENCE) for url in self.urls())
        return False

    def leader_now(self) -> int:
        return int(self.call("GET", "/leader")["id"]) - 1

    def follower_now(self) -> int:
        return (self.leader_now() + 1) % 3

    @contextmanager
    def crashed(self, *members: int) -> Iterator[None]:
        for member in members:
            self.kill(member)
        try:
            yield
        finally:
            for member in members:
                self.start(member)
            until(self.is_ready)

    @contextmanager
    def hanging(self, *members: int) -> Iterator[None]:
        for member in members:
            self.processes[member].send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            for member in members:
                self.processes[member].send_signal(signal.SIGCONT)
            until(self.is_ready)


Fault = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Proxy:
    """Forwards plaintext requests to a member. Each of `faults` handles one request instead, and `fault` handles all others."""

    def __init__(self, session: aiohttp.ClientSession, upstream: str) -> None:
        self.url = ""
        self.faults: list[Fault] = []
        self.fault: Fault = self.forward
        self.requests: list[web.Request] = []
        self.dropped_headers = {"transfer-encoding"}
        self._session = session
        self._upstream = upstream

    def client(self, timeout: float = PATIENCE) -> metcd.AsyncClient:
        return metcd.AsyncClient(self.url, timeout=timeout)

    async def handle(self, request: web.Request) -> web.StreamResponse:
        self.requests.append(request)
        return await (self.faults.pop(0) if self.faults else self.fault)(request)

    async def forward(self, request: web.Request, cut_at: bytes | None = None) -> web.StreamResponse:
        """With `cut_at`, aborts the response in the middle of these bytes."""
        with closing(await self._send(request)) as upstream:
            headers = {name: value for name, value in upstream.headers.items() if name.lower() not in self.dropped_headers}
            response = web.StreamResponse(status=upstream.status, headers=headers)
            await response.prepare(request)
            async for chunk in upstream.content.iter_any():
                if cut_at and cut_at in chunk:
                    await response.write(chunk[: chunk.index(cut_at) + 1])
                    return await self.disconnect(request)
                await response.write(chunk)
            return response

    async def lose_response(self, request: web.Request) -> web.StreamResponse:
        with closing(await self._send(request)):
            return await self.disconnect(request)

    async def disconnect(self, request: web.Request) -> web.StreamResponse:
        if request.transport:
            request.transport.close()
        return web.Response()

    async def hang(self, request: web.Request) -> web.StreamResponse:
        return await asyncio.Future[web.StreamResponse]()

    async def disconnect_all(self) -> None:
        for request in self.requests:
            await self.disconnect(request)

    async def _send(self, request: web.Request) -> aiohttp.ClientResponse:
        url = URL(self._upstream + request.raw_path, encoded=True)
        return await self._session.request(request.method, url, headers=request.headers, data=await request.read() or None)


def problem(status: int, code: str, outcome: str = "not_applied") -> Fault:
    async def respond(_: web.Request) -> web.StreamResponse:
        return web.json_response({"code": code, "detail": "injected", "outcome": outcome}, status=status)

    return respond


@asynccontextmanager
async def proxy_to(cluster: Cluster) -> AsyncIterator[Proxy]:
    connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=cluster.cacert))
    async with aiohttp.ClientSession(connector=connector, auto_decompress=False, response_class=_AbortingResponse) as session:
        proxy, app = Proxy(session, cluster.url(0)), web.Application()
        app.router.add_route("*", "/{path:.*}", proxy.handle)
        runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        proxy.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        try:
            yield proxy
        finally:
            await runner.cleanup()
