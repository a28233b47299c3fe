"""Builds and controls the load generator of tests/compat/heartbeats."""

import functools
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from clusters import ROOT, Cluster

Result = dict[str, Any]


@functools.cache
def build(name: str = "heartbeats") -> str:
    """Returns the path of a program in tests/compat."""
    if not shutil.which("go"):
        raise SystemExit(f"Go is not installed: the load generator tests/compat/{name} requires Go 1.27")
    program = os.path.join(ROOT, "target", name)
    command = ["go", "build", "-mod=readonly", "-buildvcs=false", "-o", program, f"./{name}"]
    if subprocess.run(command, cwd=os.path.join(ROOT, "tests", "compat"), check=False).returncode:
        raise SystemExit(f"cannot build the load generator tests/compat/{name}")
    return program


class Generator:
    """A generator process. Call `measure`, then `result`."""

    def __init__(self, process: "subprocess.Popen[str]", server: str) -> None:
        self.process, self.server = process, server

    def read_line(self) -> str:
        assert self.process.stdout
        line = self.process.stdout.readline()
        if not line:
            raise SystemExit(f"{self.server}: the load generator exited with status {self.process.wait()}")
        return line

    def resume(self) -> None:
        print(file=self.process.stdin, flush=True)

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Starts the load. At the end of the block, waits until all updates have completed."""
        self.resume()
        yield
        self.read_line()

    def result(self) -> Result:
        """Verifies the watches. Prints the errors and returns the report."""
        self.resume()
        result: Result = json.loads(self.read_line())
        for message, count in result["errors"].items():
            print(f"{self.server}: {count} times: {message}", file=sys.stderr)
        return {**result, "gap_max_s": result["gaps"][0]["length_s"]}


@contextmanager
def prepared(cluster: Cluster, seconds: int, *arguments: str) -> Iterator[Generator]:
    """Yields a generator that has created its keys and watches."""
    endpoints = ",".join(cluster.url(index) for index in range(cluster.nodes))
    command = [build(), f"-endpoints={endpoints}", f"-duration={seconds}s", *arguments]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            generator = Generator(process, cluster.name)
            generator.read_line()
            yield generator
        finally:
            process.kill()
