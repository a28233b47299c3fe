"""Fixtures for the tests of an application. Enable them in conftest.py with `pytest_plugins = ["metcd.testing"]`.

The member starts when the plugin is loaded, because a test module can create a global client at its import.
"""

import gc
import json
import os
import shutil
import socket
import ssl
import subprocess
import tempfile
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from ._settings import Settings, read_settings
from ._sync import Client
from ._transport import Transport
from ._txn import Delete

_START_WITHIN = 60
# Another process can take a free port before the member binds it.
_START_ATTEMPTS = 3
_MEMBER_URL = pytest.StashKey[str]()
# The endpoint while the member is not running, so that the tests cannot reach a real cluster instead.
_NOWHERE = "unix:///dev/null/metcd-did-not-start"


def pytest_configure(config: pytest.Config) -> None:
    """Makes the member the default of all clients. A failed start affects only the tests that use it."""
    try:
        url = _member_url(config)
    except OSError:
        url = _NOWHERE
    _make_default(config, url)


@pytest.fixture(scope="session")
def metcd_server(pytestconfig: pytest.Config) -> str:
    """Returns the URL of a member on a free port. All clients use it by default."""
    # Since the plugin was loaded, the suite can have built the program or changed the environment.
    try:
        url = _member_url(pytestconfig)
    except OSError as error:
        raise pytest.fail.Exception(str(error), pytrace=False) from None
    _make_default(pytestconfig, url)
    return url


@pytest.fixture
def metcd_client(metcd_server: str) -> Iterator[Client]:
    """Deletes all keys of `metcd_server`, and returns a client for it."""
    with Client(metcd_server) as client:
        client.txn(then=[Delete("", prefix=True)])
        yield client


def _member_url(config: pytest.Config) -> str:
    """Starts the member, unless it is running."""
    if _MEMBER_URL not in config.stash:
        cleanup = ExitStack()
        config.add_cleanup(cleanup.close)
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="metcd-")))
        config.stash[_MEMBER_URL] = cleanup.enter_context(_member(directory))
    return config.stash[_MEMBER_URL]


def _make_default(config: pytest.Config, url: str) -> None:
    """Also redirects the clients of the previous default, because the imports of conftest.py precede the plugin."""
    previous = {_without_scheme(_NOWHERE)}
    # No client can have invalid settings.
    with suppress(ValueError):
        previous.update(map(_without_scheme, read_settings(None, "", ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), None, None, 1).endpoints))
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    patch.setenv("METCD_ENDPOINTS", url)
    for name in ("METCD_TOKEN", "METCD_TOKEN_FILE", "METCD_CACERT", "METCD_CLIENT_CERT", "METCD_CLIENT_KEY"):
        patch.delenv(name, raising=False)

    def must_redirect(settings: Settings) -> bool:
        return settings.endpoints != (url,) and not previous.isdisjoint(map(_without_scheme, settings.endpoints))

    for item in gc.get_objects():
        # `isinstance` would evaluate the lazy objects of frameworks.
        if issubclass(type(item), Client) and hasattr(item, "_settings") and must_redirect(item._settings):
            item._settings = read_settings(url, "", None, None, None, item._settings.timeout)
        elif issubclass(type(item), Transport) and must_redirect(item.settings):
            item.configure(read_settings(url, "", None, None, None, item.settings.timeout))


def _without_scheme(url: str) -> str:
    """The default scheme depends on the other arguments of a client."""
    return url.partition("://")[2]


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
    except OSError, HTTPException, ValueError:
        return False
    # The fixture must never delete the keys of another server.
    return bool(status.get("name") == name and status.get("ready"))
