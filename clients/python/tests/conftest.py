import gc
import os
import uuid
from collections.abc import AsyncIterator, Iterator
from types import SimpleNamespace

import pytest
from clusters import Metcd
from harness import BINARY, PATIENCE, Cluster, Proxy, proxy_to, until

import metcd


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    for name in ("METCD_ENDPOINTS", "METCD_TOKEN_FILE", "METCD_CACERT", "METCD_CLIENT_CERT", "METCD_CLIENT_KEY"):
        os.environ.pop(name, None)
    os.environ["no_proxy"] = "127.0.0.1"
    with Cluster(tmp_path_factory.mktemp("metcd") / "cluster") as started:
        until(started.is_ready)
        yield started


@pytest.fixture(scope="session")
def plain(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of a single member without TLS and users."""
    with Metcd(1, str(tmp_path_factory.mktemp("metcd") / "plain"), SimpleNamespace(bin=BINARY, wal="sled", store="memory")) as member:
        yield member.url(0)


@pytest.fixture(autouse=True)
def no_leaks(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """asyncio logs unclosed sessions, destroyed tasks and exceptions that nobody has read."""
    yield
    gc.collect(1)
    assert [record.message for record in [*caplog.get_records("call"), *caplog.records] if record.name == "asyncio"] == []


@pytest.fixture
def p() -> str:
    """A prefix that no other test uses."""
    return f"{uuid.uuid4().hex[:8]}/"


@pytest.fixture
def db(cluster: Cluster) -> Iterator[metcd.Client]:
    with metcd.Client(cluster.urls(), cacert=cluster.cacert, timeout=PATIENCE) as client:
        yield client


@pytest.fixture
async def adb(cluster: Cluster) -> AsyncIterator[metcd.AsyncClient]:
    async with metcd.AsyncClient(cluster.urls(), cacert=cluster.cacert, timeout=PATIENCE) as client:
        yield client


@pytest.fixture
async def proxy(cluster: Cluster) -> AsyncIterator[Proxy]:
    async with proxy_to(cluster) as started:
        yield started
