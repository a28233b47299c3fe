"""Shell commands in the background, with the package under test."""

import json
import os
import signal
import sys
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from harness import PATIENCE
from launcher import Process

import metcd


def visit(port: int, path: str = "/") -> Any:
    """Returns the JSON response of a web application, or None before it listens."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=PATIENCE) as response:
            return json.load(response)
    except urllib.error.URLError as error:
        if isinstance(error.reason, ConnectionRefusedError):
            return None
        raise


class Program:
    def __init__(self, directory: Path, command: str) -> None:
        output, self._errors = (directory / f"{id(self)}.{name}" for name in ("out", "err"))
        with self._errors.open("w") as errors:
            self._process = Process(
                ["bash", "-ec", command],
                output,
                is_group=True,
                cwd=directory,
                env={
                    "PATH": f"{directory}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}",
                    "PYTHONPATH": str(Path(metcd.__file__).parents[1]),
                    "HOME": str(directory),
                    "PYTHONUNBUFFERED": "1",
                    "PYTHONDONTWRITEBYTECODE": "1",
                },
                stderr=errors,
                # A background job of a shell inherits an ignored SIGINT.
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            )

    def lines(self) -> list[str]:
        return self._process.output().splitlines()

    def errors(self) -> str:
        return self._errors.read_text()

    def result(self) -> list[str]:
        assert self._process.wait() == 0
        return self.lines()

    def stop(self, how: signal.Signals = signal.SIGINT) -> None:
        self._process.stop(how)
        print(self._process.args, self._process.output(), self._errors.read_text(), sep="\n")


class Terminal(ExitStack):
    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory

    def start(self, command: str) -> Program:
        program = Program(self.directory, command)
        self.callback(program.stop, signal.SIGKILL)
        return program
