"""Tail latency of one client's puts, compared with the same writes directly to the disk."""

import ctypes
import http.client
import mmap
import os
import time

from store import address, percentile, request_once

BLOCK = 4096
JOURNAL_BYTES = 8 << 20
# Approximate size of a put in RocksDB's log.
RECORD = 400
FALLOC_FL_KEEP_SIZE = 1
# Interval between paced puts. A virtual machine that exhausts its CPU quota is throttled until the next period (100 ms on Linux).
# Unpaced puts therefore show stalls of the machine, and paced puts show stalls of the server.
PAUSE_S = 0.002


def tail_of(name, took):
    """Returns the percentiles and the maximum in milliseconds."""
    return {f"{name}_{label}_ms": 1e3 * percentile(took, percent) for label, percent in (("p50", 50), ("p99", 99), ("p999", 99.9), ("max", 100))}


def synced(path, file, write, seconds, pause):
    """Returns the latency of each write including its sync, then deletes the file."""
    took, until = [], time.perf_counter() + seconds
    while time.perf_counter() < until:
        begun = time.perf_counter()
        write(len(took))
        os.fdatasync(file)
        took.append(time.perf_counter() - begun)
        time.sleep(pause)
    os.close(file)
    os.unlink(path)
    return took


def of_disk(directory, seconds, pause):
    """Overwrites and syncs blocks of an existing file. This is the lower bound for any log."""
    path = os.path.join(directory, "disk-alone")
    with open(path, "wb") as file:
        file.write(b"\1" * JOURNAL_BYTES)
        os.fsync(file.fileno())
    block = mmap.mmap(-1, BLOCK)
    block.write(b"\2" * BLOCK)
    file = os.open(path, os.O_RDWR | os.O_DIRECT)
    return synced(path, file, lambda number: os.pwrite(file, block, number * BLOCK % JOURNAL_BYTES), seconds, pause)


def of_growing_file(directory, seconds, pause):
    """Appends to a preallocated file, as RocksDB does. Each sync must also write the file length."""
    path = os.path.join(directory, "disk-alone")
    file = os.open(path, os.O_WRONLY | os.O_CREAT)
    fallocate = ctypes.CDLL(None, use_errno=True).fallocate
    if fallocate(file, FALLOC_FL_KEEP_SIZE, ctypes.c_long(0), ctypes.c_long(JOURNAL_BYTES)):
        raise OSError(ctypes.get_errno(), "fallocate", path)
    return synced(path, file, lambda _number: os.write(file, b"\2" * RECORD), seconds, pause)


def puts(cluster, seconds, pause):
    """Sends sequential puts on one connection."""
    connection, took, until = http.client.HTTPConnection(*address(cluster.leader()), timeout=60), [], time.perf_counter() + seconds
    while time.perf_counter() < until:
        took.append(request_once(connection, *cluster.put_request(f"k{len(took):015}")))
        time.sleep(pause)
    return took


def tail(cluster, _wrk, seconds):
    """Measures unpaced and paced puts, then overwrites and appends on the idle disk."""
    took, paced = puts(cluster, seconds, 0), puts(cluster, seconds, PAUSE_S)
    for index in range(len(cluster.processes)):
        cluster.kill(index)
    # Use the same number of writes as a member.
    disk = of_disk(cluster.directory, seconds, percentile(took, 50))
    growing = of_growing_file(cluster.directory, seconds, percentile(took, 50))
    return {"puts": len(took), **tail_of("put", took), **tail_of("paced", paced), **tail_of("disk", disk), **tail_of("growing", growing)}


SCENARIOS = {"tail-1": (1, tail), "tail-3": (3, tail)}
