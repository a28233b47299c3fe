"""Fixtures for the tests of an application. Enable them in conftest.py with `pytest_plugins = ["metcd.testing"]`."""

import json
import os
import shutil
import socket
import subprocess
import time
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from ._sync import Client
from ._txn import Delete

_START_WITHIN = 60
# Another process can take a free port before the member binds it.
_START_ATTEMPTS = 3


@pytest.fixture(scope="session")
def metcd_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Runs a member on a free port, and returns its URL. Clients that are created afterwards use it by default."""
    with _member(tmp_path_factory.mktemp("metcd")) as url, pytest.MonkeyPatch.context() as patch:
        patch.setenv("METCD_ENDPOINTS", url)
        for name in ("METCD_TOKEN", "METCD_CACERT", "METCD_CLIENT_CERT", "METCD_CLIENT_KEY"):
            patch.delenv(name, raising=False)
        yield url


@pytest.fixture
def metcd_client(metcd_server: str) -> Iterator[Client]:
    """Deletes all keys of `metcd_server`, and returns a client for it."""
    with Client(metcd_server) as client:
        client.txn(then=[Delete("", prefix=True)])
        yield client


@contextmanager
def _member(directory: Path) -> Iterator[str]:
    program = shutil.which(os.environ.get("METCD_BIN") or "metcd")
    if program is None:
        pytest.fail("the program metcd was not found: add it to PATH, or set METCD_BIN", pytrace=False)
    # The settings of a real cluster must not reach this member.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("METCD_")}
    log = directory / "metcd.log"
    for _ in range(_START_ATTEMPTS):
        name = uuid.uuid4().hex
        with socket.create_server(("127.0.0.1", 0)) as client, socket.create_server(("127.0.0.1", 0)) as peer:
            port = client.getsockname()[1]
            addresses = [f"--listen-client=127.0.0.1:{port}", f"--listen-peer=127.0.0.1:{peer.getsockname()[1]}"]
        command = [os.path.abspath(program), "serve", f"--set=node.name=test-{name}", f"--data-dir={name}", *addresses]
        with log.open("w") as output, subprocess.Popen(command, cwd=directory, env=environment, stdout=output, stderr=output) as process:
            try:
                deadline = time.monotonic() + _START_WITHIN
                while process.poll() is None and time.monotonic() < deadline:
                    if _is_ready(port, f"test-{name}"):
                        yield f"http://127.0.0.1:{port}"
                        return
                    time.sleep(0.02)
            finally:
                process.kill()
    pytest.fail(f"metcd did not start:\n{log.read_text()}", pytrace=False)


def _is_ready(port: int, name: str) -> bool:
    try:
        with closing(HTTPConnection("127.0.0.1", port, timeout=5)) as connection:
            connection.request("GET", "/status")
            status = json.load(connection.getresponse())
    except (OSError, HTTPException, ValueError):
        return False
    # The fixture must never delete the keys of another server.
    return bool(status.get("name") == name and status.get("ready"))
