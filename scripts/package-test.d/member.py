"""Runs commands and installed members. The network namespace is private, so the default ports are free."""

import os
import signal
import subprocess
import tempfile
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from launcher import Process, wait_until

Command = Sequence[str | Path]

# Other tests share the machine.
LIMIT_SECONDS = 180


def run(*command: str | Path) -> str:
    """Returns the output of a command that must succeed."""
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=LIMIT_SECONDS, check=False)
    assert done.returncode == 0, f"{' '.join(map(str, command))} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout.strip()


def get(port: int, path: str) -> str:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=LIMIT_SECONDS) as response:
        return response.read().decode()


def last_descendant(pid: int) -> int:
    """Returns the member's process, which buildah starts below its own helpers."""
    children = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, check=False).stdout.split()
    return last_descendant(int(children[0])) if children else pid


@contextmanager
def serving(command: Command, port: int) -> Iterator[None]:
    """Runs a member during the block, and requires a graceful shutdown. An error gets the member's log."""
    with tempfile.NamedTemporaryFile() as log:
        process = Process(command, Path(log.name))
        try:
            wait_until(f"port {port} is ready", partial(get, port, "/readyz"), LIMIT_SECONDS, ignore=(OSError,), process=process, error=AssertionError)
            yield
            os.kill(last_descendant(process.pid), signal.SIGTERM)
            assert process.wait(LIMIT_SECONDS) == 0, f"the member exited with {process.returncode} after SIGTERM"
        except Exception as error:
            error.add_note(f"log of {' '.join(map(str, command))}:\n{process.output()}")
            raise
        finally:
            if process.poll() is None:
                os.kill(last_descendant(process.pid), signal.SIGKILL)
                process.wait(LIMIT_SECONDS)
