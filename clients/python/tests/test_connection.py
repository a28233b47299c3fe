"""Settings, TLS, credentials, retries and the outcome of failed writes."""

import asyncio
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from clusters import Metcd
from harness import BINARY, PATIENCE, Cluster, Proxy, eventually, problem

import metcd
from metcd._settings import read_settings
from metcd._token import Token


@pytest.mark.parametrize(
    ("address", "token", "url"),
    [
        ("db", "", "http://db:3379"),
        ("db:80", "secret", "https://db:80"),
        ("localhost:1", "secret", "http://localhost:1"),
        ("::1", "secret", "http://[::1]:3379"),
        (" http://db/metcd/, http://db/metcd", "secret", "http://db/metcd"),
    ],
)
def test_endpoints_are_completed_like_on_the_command_line(address: str, token: str, url: str) -> None:
    settings = read_settings(address, token, None, None, None, 1)
    assert settings.endpoints == (url,)
    assert "secret" not in repr(settings)


@pytest.mark.parametrize("endpoints", ["", "grpc://db", "http://", "http://db:x", "http://db?a", "http://a:secret@db"])
def test_invalid_endpoints_are_rejected(endpoints: str) -> None:
    with pytest.raises(ValueError, match="endpoint") as error:
        metcd.Client(endpoints)
    assert "secret" not in str(error.value)


def test_misspelled_variable_does_not_select_the_default_endpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("METCD_ENDPOINTS", raising=False)
    monkeypatch.setenv("METCD_ENDPOINT", "http://127.0.0.1:1")
    with pytest.raises(ValueError, match="METCD_ENDPOINT is not read"):
        metcd.Client()
    metcd.Client("http://127.0.0.1:1").close()
    monkeypatch.setenv("METCD_ENDPOINT", "localhost:3379")
    metcd.Client().close()


def test_tokens_permissions_and_certificates(cluster: Cluster, p: str) -> None:
    context = ssl.create_default_context(cafile=cluster.cacert)
    with metcd.Client(cluster.urls(), token=cluster.new_token("bob", "read", p) + "\n", cacert=context) as db:
        assert db.get(p) is None
        with pytest.raises(metcd.PermissionDenied, match="write"):
            db.put(p, "")
    with metcd.Client(cluster.urls(), token="", cacert=context) as db, pytest.raises(metcd.Unauthenticated):
        db.get(p)

    cluster.cli("cert", "new", cluster.files, "--client", "bob")
    cluster.cli("user", "certificate", "bob")
    files = Path(cluster.files, "clients/bob")
    with metcd.Client(cluster.urls(), token="", cacert=cluster.cacert, cert=files / "cert.pem", key=files / "key.pem") as db:
        assert db.get(p) is None


def test_ca_files_of_the_command_line_are_accepted(cluster: Cluster, p: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    create = ssl.create_default_context

    def as_in_python_3_13(**options: str) -> ssl.SSLContext:
        context = create(cadata=options["cadata"])
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", as_in_python_3_13)
    pem, file = Path(cluster.cacert).read_text(), tmp_path / "ca.pem"
    for saved in (pem.encode("utf-8-sig"), pem.encode("utf-16"), f"# Zürich\n{pem}".replace("\n", "\r\n\n  ").encode()):
        file.write_bytes(saved)
        with metcd.Client(cluster.urls(), cacert=file) as db:
            assert db.get(p) is None
    for cacert in (file, None):
        monkeypatch.delenv("METCD_CACERT", raising=False)
        tls = read_settings("https://db", token="", cacert=cacert, cert=None, key=None, timeout=1).tls
        assert tls
        assert tls.verify_flags & (ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN) == ssl.VERIFY_X509_PARTIAL_CHAIN
    file.write_bytes(b"")
    with pytest.raises(ValueError, match="CA certificate"):
        metcd.Client(cacert=file)


def test_untrusted_certificate_fails_without_retries(cluster: Cluster) -> None:
    trusts_nobody = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with metcd.Client(cluster.urls(), cacert=trusts_nobody, timeout=300) as db, pytest.raises(metcd.Unavailable, match="METCD_CACERT"):
        db.put("a", "")
    with pytest.raises(ValueError, match=r"CA certificate absent\.pem"):
        metcd.Client(cacert="absent.pem")


def test_write_that_was_never_sent_had_no_effect() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{unused.getsockname()[1]}"
        with metcd.Client(url, timeout=0.3) as db, pytest.raises(metcd.Unavailable, match=url):
            db.put("a", "")


async def test_writes_with_lost_responses_are_applied_once(proxy: Proxy, p: str) -> None:
    async def bad_gateway(_: web.Request) -> web.StreamResponse:
        return web.Response(status=502, text="<html>")

    async with proxy.client() as db:
        proxy.faults = [problem(503, "no_leader"), proxy.lose_response, bad_gateway, problem(429, "overloaded")]
        assert await db.create(p, "")
        proxy.faults = [proxy.lose_response]
        assert await db.txn([metcd.Compare(p, "version", "=", 1)], then=[metcd.Put(p, "")])
        proxy.faults = [proxy.lose_response]
        assert not await db.create(p, "")
        assert (await db.list(p))[p].version == 2
        proxy.faults = [proxy.lose_response]
        assert await db.delete(p)
        await db.put(p, "")
        proxy.faults = [proxy.lose_response]
        assert await db.delete_prefix(p) == 1


async def test_a_later_rejection_does_not_hide_an_unknown_outcome(proxy: Proxy, p: str) -> None:
    async with proxy.client() as db:
        await db.get(p)  # aiohttp itself repeats a request that fails on a reused connection.
        for fault in (proxy.lose_response, problem(504, "timeout", "unknown")):
            proxy.faults = [fault, problem(401, "unauthenticated")]
            with pytest.raises(metcd.OutcomeUnknown):
                await db.put(p, "")
        proxy.faults = [problem(503, "no_leader"), problem(401, "unauthenticated")]
        with pytest.raises(metcd.Unauthenticated):
            await db.put(p, "")


async def test_timeout_covers_a_member_that_hangs(proxy: Proxy, p: str) -> None:
    proxy.fault = proxy.hang
    async with proxy.client(timeout=0.2) as db:
        with pytest.raises(metcd.Unavailable, match="no response"):
            await db.get(p)


async def test_impatient_caller_leaves_a_member_that_hangs(cluster: Cluster, proxy: Proxy, p: str) -> None:
    proxy.fault = proxy.hang
    async with metcd.AsyncClient([proxy.url, cluster.url(0)], cacert=cluster.cacert, timeout=300) as db:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(db.get(p), 0.1)
        assert await asyncio.wait_for(db.get(p), PATIENCE) is None


async def test_another_web_server_is_not_mistaken_for_a_missing_key(proxy: Proxy, p: str) -> None:
    async def other(request: web.Request) -> web.StreamResponse:
        return web.Response(status=404 if request.method == "GET" else 200, text="<html>")

    async def gateway(_: web.Request) -> web.StreamResponse:
        return web.json_response({"code": "not_found", "message": "no route"}, status=404)

    proxy.fault = other
    async with proxy.client(timeout=0.3) as db:
        with pytest.raises(metcd.Unavailable):
            await db.get(p)
    async with proxy.client() as db:
        with pytest.raises(metcd.Error, match="not from metcd"):
            await db.put(p, "")
        proxy.faults = [other, gateway]
        proxy.fault = problem(403, "permission_denied")
        with pytest.raises(metcd.PermissionDenied):
            await db.get(p)


def test_member_with_a_low_timeout_limit(tmp_path: Path) -> None:
    class Strict(Metcd):
        def settings(self, _index: int) -> list[str]:
            return ["--set=limits.max_timeout=6s"]

    with (
        Strict(1, str(tmp_path / "member"), SimpleNamespace(bin=BINARY, wal="sled", store="memory")) as member,
        metcd.Client(member.url(0), token="", timeout=PATIENCE) as db,
    ):
        assert db.create("a", "")


@pytest.mark.parametrize("is_slow", [False, True])
async def test_single_endpoint_gets_a_second_attempt_while_the_first_continues(
    proxy: Proxy, p: str, is_slow: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def slow(request: web.Request) -> web.StreamResponse:
        await eventually(lambda: len(proxy.requests) > 1)
        return await proxy.forward(request)

    monkeypatch.setattr("metcd._transport._OVERLAPPING", 100)
    proxy.faults = [slow if is_slow else proxy.hang]
    proxy.fault = proxy.hang if is_slow else proxy.forward
    async with proxy.client() as db:
        assert await db.create(p, "")


async def test_retry_uses_a_new_connection(proxy: Proxy, p: str) -> None:
    async with proxy.client() as db:
        await asyncio.gather(*(db.get(p) for _ in range(5)))
        proxy.faults = [problem(503, "no_leader")]
        await db.get(p)
        assert proxy.requests[-1].protocol not in [request.protocol for request in proxy.requests[:-1]]


async def test_token_function_outlasts_its_failure_and_a_revocation(cluster: Cluster, adb: metcd.AsyncClient, p: str) -> None:
    first = cluster.new_token("erin", "read", p)
    results = [None, first, None, first, first, cluster.new_token("erin", "read", p)]

    async def token() -> str:
        if result := results.pop(0):
            return result
        raise OSError("offline")

    async with metcd.AsyncClient(cluster.urls(), token=token, cacert=cluster.cacert, timeout=PATIENCE) as db, db.mirror(p) as mirror:
        cluster.call("DELETE", f"/v1/auth/tokens/{first.split('_')[1]}")
        await adb.put(p, "")
        await eventually(lambda: p in mirror)
    assert not results


def test_token_file_is_read_again_after_a_rejection(cluster: Cluster, p: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "token"
    with monkeypatch.context() as patch:
        patch.setenv("METCD_TOKEN_FILE", str(file))
        patch.delenv("METCD_TOKEN")
        db = metcd.Client(cluster.urls(), cacert=cluster.cacert, timeout=PATIENCE)
    with db:
        for encoding in ("utf-8", "utf-8-sig", "utf-16"):
            token = cluster.new_token("grace", "read", p)
            file.write_text(f"{token}\n", encoding=encoding)
            assert db.get(p) is None
            cluster.call("DELETE", f"/v1/auth/tokens/{token.split('_')[1]}")


async def test_host_name_is_resolved_while_the_thread_pool_is_full(plain: str) -> None:
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(1))
    is_over = threading.Event()
    job = loop.run_in_executor(None, is_over.wait)
    try:
        async with metcd.AsyncClient(plain.replace("127.0.0.1", "localhost"), token="", timeout=PATIENCE) as db:
            assert await db.put("a", "")
    finally:
        is_over.set()
        await job


def test_unix_socket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Local(Metcd):
        def settings(self, _index: int) -> list[str]:
            return ["--set=listen.sockets=unix://metcd.sock"]

    monkeypatch.chdir(tmp_path)
    with (
        Local(1, str(tmp_path / "member"), SimpleNamespace(bin=BINARY, wal="sled", store="memory")),
        metcd.Client("unix://member/metcd.sock", token="", timeout=PATIENCE) as db,
        db.watch("a") as events,
    ):
        assert db.put("a", "") == events.next().revision


@pytest.mark.parametrize("status", [302, 408, 499])
async def test_status_of_a_gateway_leaves_the_outcome_unknown(status: int) -> None:
    statuses = [status]

    async def respond(_: web.BaseRequest) -> web.Response:
        # 413 ends the retries.
        return web.Response(status=statuses.pop() if statuses else 413)

    async with RawTestServer(respond) as gateway, metcd.AsyncClient(str(gateway.make_url("")), token="", timeout=PATIENCE) as db:
        with pytest.raises(metcd.OutcomeUnknown):
            await db.put("key", "")


async def test_token_function_outlives_a_cancelled_attempt() -> None:
    started, proceed = asyncio.Event(), asyncio.Event()
    tokens = ["second", "first"]

    async def fetch() -> str:
        result = tokens.pop()
        started.set()
        await proceed.wait()
        return result

    token = Token(fetch, asyncio.create_task)
    attempt = asyncio.create_task(token.get())
    await started.wait()
    attempt.cancel()
    await asyncio.wait([attempt])
    proceed.set()
    assert await token.get() == "first"


def test_members_are_listed(db: metcd.Client, cluster: Cluster) -> None:
    for members in (db.members(), db.members(serializable=True)):
        assert [(member.id, member.role, member.witness) for member in members] == [(number, "voter", False) for number in (1, 2, 3)]
        assert [member.client_url for member in members] == cluster.urls()


async def test_members_mark_a_witness() -> None:
    fields = {"name": "a", "peer_url": "http://a:1", "client_url": "", "role": "voter", "healthy": None}

    async def respond(_: web.BaseRequest) -> web.Response:
        members = [{"id": 1, **fields}, {"id": 2, **fields, "witness": True, "unknown": 1}]
        return web.json_response({"members": members}, headers={"Metcd-Member": "1"})

    async with RawTestServer(respond) as server, metcd.AsyncClient(str(server.make_url("")), token="", timeout=PATIENCE) as db:
        assert [member.witness for member in await db.members()] == [False, True]
