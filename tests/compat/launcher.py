"""Starts the servers of all Python suites and scripts, and waits for conditions. The other directories have a link to this file."""

import os
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")


class Process(subprocess.Popen[bytes]):
    """A program in the background. The end of its `with` block kills it.

    Its output is appended to `log`, if given. With `is_group`, `stop` also reaches its descendants. `options` are those of `Popen`.
    """

    def __init__(self, command: Sequence[str | Path], log: Path | None = None, *, is_group: bool = False, **options: Any) -> None:
        self._log, self._is_group = log, is_group
        with ExitStack() as files:
            output = files.enter_context(log.open("ab")) if log else None
            self._log_offset = output.tell() if output else 0
            options = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output} | options
            super().__init__(command, start_new_session=is_group, **options)

    def __exit__(self, *_: object) -> None:
        self.stop()
        super().__exit__(None, None, None)

    def output(self) -> str:
        """Returns the part of the log since the start."""
        assert self._log, f"{self.args!r} has no log"
        return self._log.read_bytes()[self._log_offset :].decode(errors="replace")

    def stop(self, how: signal.Signals = signal.SIGKILL) -> None:
        """Sends a signal, and waits for the exit."""
        if not self._is_group:
            self.send_signal(how)
        # A group can outlive its first process. Once that is collected, a process with the same ID belongs to another program.
        elif self.returncode is None or not Path(f"/proc/{self.pid}").exists():
            with suppress(ProcessLookupError):
                os.killpg(self.pid, how)
        self.wait()


class WaitFailed(SystemExit):
    """Ends the script with its message, unless it is caught."""


def wait_until(
    what: str,
    attempt: Callable[[], T | None],
    seconds: float = 60,
    *,
    interval: float = 0.1,
    max_interval: float = 0,
    ignore: tuple[type[Exception], ...] = (),
    process: Process | None = None,
    error: Callable[[str], BaseException] = WaitFailed,
) -> T:
    """Returns the first true result of `attempt`. Raises `error` after `seconds`, or when `process` has exited.

    The exceptions in `ignore` count as a false result. With `max_interval`, the pause grows to a tenth of the elapsed time.
    """
    begun = time.monotonic()
    while True:
        cause = ""
        try:
            if result := attempt():
                return result
        except ignore as failure:
            cause = f" (last error: {failure})"
        if process and process.poll() is not None:
            raise error(f"the process exited with {process.returncode} while waiting for: {what}{cause}")
        if (elapsed := time.monotonic() - begun) > seconds:
            raise error(f"timeout after {seconds:g} s while waiting for: {what}{cause}")
        time.sleep(max(interval, min(elapsed / 10, max_interval)))
