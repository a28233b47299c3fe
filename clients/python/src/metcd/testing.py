"""Fixtures for the tests of an application. Enable them in conftest.py with `pytest_plugins = ["metcd.testing"]`.

The member starts when the plugin is loaded, because a test module can create a global client at its import.
"""

import gc
import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from ._settings import read_settings
from ._sync import Client
from ._transport import Transport
from ._txn import Delete

_START_WITHIN = 60
# Another process can take a free port before the member binds it.
_START_ATTEMPTS = 3
# The URL of the member, or the reason why it is not running.
_MEMBER = pytest.StashKey[str | OSError]()


def pytest_configure(config: pytest.Config) -> None:
    """Starts the member, and makes it the default of all clients. A failure affects only the tests that use it."""
    if _MEMBER in config.stash:
        return
    cleanup = ExitStack()
    config.add_cleanup(cleanup.close)
    directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="metcd-")))
    try:
        url = config.stash[_MEMBER] = cleanup.enter_context(_member(directory))
    except OSError as error:
        config.stash[_MEMBER] = error
        # The tests must not reach a real cluster instead.
        url = f"unix://{directory}/metcd-did-not-start"
    patch = cleanup.enter_context(pytest.MonkeyPatch.context())
    patch.setenv("METCD_ENDPOINTS", url)
    for name in ("METCD_TOKEN", "METCD_TOKEN_FILE", "METCD_CACERT", "METCD_CLIENT_CERT", "METCD_CLIENT_KEY"):
        patch.delenv(name, raising=False)
    _redirect_existing_clients(url)


def _redirect_existing_clients(url: str) -> None:
    """The imports of conftest.py precede the plugin, and can create a client for a real cluster."""
    for item in gc.get_objects():
        # `isinstance` would evaluate the lazy objects of frameworks.
        if issubclass(type(item), Client) and hasattr(item, "_settings"):
            item._settings = read_settings(url, "", None, None, None, item._settings.timeout)
        elif issubclass(type(item), Transport):
            item.configure(read_settings(url, "", None, None, None, item.settings.timeout))


@pytest.fixture(scope="session")
def metcd_server(pytestconfig: pytest.Config) -> str:
    """Returns the URL of a member on a free port. All clients use it by default."""
    # A conftest.py can import the fixtures without the plugin.
    pytest_configure(pytestconfig)
    member = pytestconfig.stash[_MEMBER]
    if isinstance(member, OSError):
        pytest.fail(str(member), pytrace=False)
    return member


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
        raise FileNotFoundError("the program metcd was not found: add it to PATH, or set METCD_BIN")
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
    raise ChildProcessError(f"metcd did not start:\n{log.read_text()}")


def _is_ready(port: int, name: str) -> bool:
    try:
        with closing(HTTPConnection("127.0.0.1", port, timeout=5)) as connection:
            connection.request("GET", "/status")
            status = json.load(connection.getresponse())
    except (OSError, HTTPException, ValueError):
        return False
    # The fixture must never delete the keys of another server.
    return bool(status.get("name") == name and status.get("ready"))
