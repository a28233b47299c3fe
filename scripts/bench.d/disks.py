"""A disk whose syncs take a chosen time, for any program.

A seccomp filter stops each fsync and fdatasync until this process responds. Unlike strace, it slows no other system call.
"""

import ctypes
import fcntl
import os
import platform
import struct
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

from launcher import Process


class SystemCalls(NamedTuple):
    seccomp: int
    fsync: int
    fdatasync: int


SYSTEM_CALLS = {"x86_64": SystemCalls(317, 74, 75), "aarch64": SystemCalls(277, 82, 83)}
# From linux/filter.h and linux/seccomp.h.
LOAD_WORD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
RET_ALLOW, RET_USER_NOTIF = 0x7FFF0000, 0x7FC00000
SET_MODE_FILTER, FLAG_NEW_LISTENER, FLAG_CONTINUE = 1, 8, 1
# Without it, each SIGSTOP restarts a sync, so that a throttled process never completes a slow one.
FLAG_WAIT_KILLABLE_RECV = 32
NOTIF_RECV, NOTIF_SEND, NOTIF_BYTES = 0xC0502100, 0xC0182101, 80
# The layout of struct seccomp_notif.
THREAD_AND_FIRST_ARGUMENT = "8xI20xQ"


def intercept_syncs() -> int:
    """Filters the calling thread and its future children. Returns the descriptor that reports their syncs."""
    calls = SYSTEM_CALLS.get(platform.machine())
    if not calls:
        raise SystemExit(f"cannot delay syncs on {platform.machine()}: add its system calls to {__file__}")
    instructions = [
        (LOAD_WORD, 0, 0, 0),
        (JUMP_IF_EQUAL, 2, 0, calls.fsync),
        (JUMP_IF_EQUAL, 1, 0, calls.fdatasync),
        (RETURN, 0, 0, RET_ALLOW),
        (RETURN, 0, 0, RET_USER_NOTIF),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    listener = ctypes.CDLL(None, use_errno=True).syscall(calls.seccomp, SET_MODE_FILTER, FLAG_NEW_LISTENER | FLAG_WAIT_KILLABLE_RECV, program)
    if listener < 0:
        raise SystemExit(f"cannot delay syncs: seccomp: {os.strerror(ctypes.get_errno())}. This requires root and Linux 5.19")
    return listener


class Disk:
    """Without `is_real`, a sync only takes its time, so that other users of the machine's disk have no influence."""

    def __init__(self, is_real: bool) -> None:
        self.is_real = is_real
        # The duration of a sync outside an impairment.
        self.usual_seconds = 0.0
        self.impaired_seconds = 0.0
        # The impairment applies only to the files that match this pattern.
        self.pattern: str | None = None
        self.cured = threading.Event()
        # The filter belongs to one thread, which therefore starts each process.
        self.launcher = ThreadPoolExecutor(1)
        self.listener = self.launcher.submit(intercept_syncs).result()
        threading.Thread(target=self.receive, daemon=True).start()

    def start(self, command: list[str], directory: Path, log: Path) -> Process:
        return self.launcher.submit(Process, command, log, cwd=directory).result()

    def impair(self, seconds: float, pattern: str | None = None) -> None:
        self.cured.clear()
        self.pattern = pattern
        self.impaired_seconds = seconds

    def cure(self) -> None:
        """Also ends the syncs that wait."""
        self.impaired_seconds = 0
        self.cured.set()

    def receive(self) -> None:
        while True:
            notification = bytearray(NOTIF_BYTES)
            # A signal can withdraw a call at any time.
            with suppress(FileNotFoundError):
                fcntl.ioctl(self.listener, NOTIF_RECV, notification)
                call = struct.unpack_from("Q", notification)[0]
                if self.usual_seconds or self.impaired_seconds:
                    threading.Thread(target=self.delay, args=[call, self.is_impaired(notification)], daemon=True).start()
                else:
                    self.complete(call)

    def is_impaired(self, notification: bytearray) -> bool:
        pattern = self.pattern
        if pattern is None:
            return True
        thread, descriptor = struct.unpack_from(THREAD_AND_FIRST_ARGUMENT, notification)
        try:
            return fnmatch(os.readlink(f"/proc/{thread}/fd/{descriptor}"), pattern)
        except OSError:
            # The process has exited.
            return False

    def delay(self, call: int, is_impaired: bool) -> None:
        time.sleep(self.usual_seconds)
        if is_impaired:
            self.cured.wait(self.impaired_seconds)
        self.complete(call)

    def complete(self, call: int) -> None:
        with suppress(FileNotFoundError):
            fcntl.ioctl(self.listener, NOTIF_SEND, struct.pack("QqiI", call, 0, 0, FLAG_CONTINUE if self.is_real else 0))
