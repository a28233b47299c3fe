"""Counts or delays the flushes of a member with strace."""

import glob
import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager

from clusters import Cluster

CALLS = "fsync,fdatasync,sync_file_range,msync"


def require_strace() -> None:
    if not shutil.which("strace"):
        raise SystemExit("strace is not installed: apt-get install strace. The scenarios heartbeats-slow-… and idle-writes require it")


def trace_file(cluster: Cluster, index: int) -> str:
    return os.path.join(cluster.directory, f"flushes{index}.trace")


def is_traced(pid: int) -> bool:
    """Returns whether all threads of a process have a tracer."""
    try:
        for path in glob.glob(f"/proc/{pid}/task/*/status"):
            with open(path) as status:
                if "TracerPid:\t0\n" in status.read():
                    return False
    except OSError:  # A thread has exited.
        return False
    return True


@contextmanager
def traced(cluster: Cluster, index: int, delay_ms: int = 0) -> Iterator[None]:
    """Records the flushes of a member, and delays each fsync and fdatasync. strace also slows down all other system calls."""
    pid = cluster.processes[index].pid
    command = ["strace", "-f", "-qq", f"--attach={pid}", f"--trace={CALLS}", f"--output={trace_file(cluster, index)}"]
    if delay_ms:
        command.append(f"--inject=fsync,fdatasync:delay_exit={delay_ms * 1000}")
    with subprocess.Popen(command) as strace:
        try:
            deadline = time.monotonic() + 10
            while not is_traced(pid):
                if strace.poll() is not None or time.monotonic() > deadline:
                    raise SystemExit(f"strace cannot attach to {cluster.name}: it requires CAP_SYS_PTRACE or kernel.yama.ptrace_scope=0")
                time.sleep(0.01)
            yield
        finally:
            strace.terminate()


def count(cluster: Cluster, index: int) -> int:
    """Returns the number of flushes that `traced` has recorded."""
    with open(trace_file(cluster, index)) as trace:
        return len(re.findall(rf"\b(?:{CALLS.replace(',', '|')})\(", trace.read()))


def written_bytes(cluster: Cluster, index: int) -> int:
    """Returns the bytes that a member has written to storage, in whole pages and without the journal of the file system."""
    with open(f"/proc/{cluster.processes[index].pid}/io") as io:
        return next(int(line.split()[1]) for line in io if line.startswith("write_bytes:"))
