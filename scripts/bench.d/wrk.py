"""Scenarios with values of 256 bytes over HTTP/1.1. wrk sends the requests of the Lua scripts to the leader."""

import math
import subprocess
import time
from functools import partial
from http.client import HTTPException
from pathlib import Path

from clusters import Etcd, Metcd
from generator import Result
from launcher import wait_until

FILL_CONNECTIONS = 256
SETTLE_S = 5
RESTART_LIMIT_S = 120


def run(cluster: Metcd | Etcd, request: str, connections: int, seconds: int, argument: str = "") -> Result:
    script = Path(__file__).with_name(f"{cluster.name}_{request}.lua")
    command = ["wrk", "-t1", f"-c{connections}", f"-d{seconds}s", "--timeout", "10s", "-s", str(script), cluster.leader(), "--", argument]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    values = done.stdout.partition("RESULT ")[2].split()
    if done.returncode or not values:
        raise SystemExit(f"wrk failed:\n{done.stdout}{done.stderr}")
    return dict(zip(("rate", "p50_ms", "p99_ms", "errors"), map(float, values), strict=True))


def load(cluster: Metcd | Etcd, seconds: int, *, request: str, connections: int) -> Result:
    """Measures one kind of request after a warm-up of 1 s."""
    if request == "get":
        run(cluster, "put", 64, 1)
        cluster.prepare_reads()
    run(cluster, request, connections, 1)
    cpu_before, _ = cluster.usage()
    result = run(cluster, request, connections, seconds)
    cpu, rss = cluster.usage()
    return result | {"cpu_ms_per_1000": 1e6 * (cpu - cpu_before) / max(1, result["rate"] * seconds), "rss_mb": rss / 1e6}


def fill(cluster: Metcd | Etcd, keys: int) -> Result:
    """Writes sequential keys from f000000000000001. Their number is estimated from wrk's rate and time."""
    begun, written, errors, seconds = time.monotonic(), 0, 0, 5
    while written < keys + FILL_CONNECTIONS:
        # wrk drops its in-flight requests when it exits. Send those keys again.
        result = run(cluster, "fill", FILL_CONNECTIONS, seconds, str(max(0, written - FILL_CONNECTIONS)))
        more = int(result["rate"] * seconds) - min(written, FILL_CONNECTIONS)
        if more <= 0:
            raise SystemExit(f"{cluster.name} is too slow to be filled: {result}")
        written, errors = written + more, errors + result["errors"]
        seconds = max(1, min(5, math.ceil((keys + FILL_CONNECTIONS - written) / result["rate"])))
    return {"rate": written / (time.monotonic() - begun), "errors": errors, "cpu_ms_per_1000": 1e6 * cluster.usage()[0] / written}


def restart(cluster: Metcd | Etcd) -> float:
    """Returns the seconds from a start after SIGKILL to the first linearizable read."""
    cluster.kill(0)
    begun = time.monotonic()
    cluster.start(0)
    wait_until(f"the restart of {cluster.name}", cluster.is_readable, RESTART_LIMIT_S, interval=0.02, ignore=(OSError, HTTPException))
    return time.monotonic() - begun


def many_keys(cluster: Metcd | Etcd, _seconds: int, *, keys: int) -> Result:
    """Fills one member, and measures its memory, its disk space and a restart."""
    result = fill(cluster, keys)
    time.sleep(SETTLE_S)
    result |= {"rss_mb": cluster.usage()[1] / 1e6, "peak_mb": cluster.peak_rss(0) / 1e6}
    result["disk_mb"] = int(subprocess.check_output(["du", "-s", "--block-size=1000000", cluster.directory]).split()[0])
    result["restart_s"] = restart(cluster)
    time.sleep(SETTLE_S)
    return result | {"restarted_rss_mb": cluster.usage()[1] / 1e6, "restarted_peak_mb": cluster.peak_rss(0) / 1e6}


SCENARIOS = {
    "put-1": (3, partial(load, request="put", connections=1)),
    "put-64": (3, partial(load, request="put", connections=64)),
    "get-64": (3, partial(load, request="get", connections=64)),
    "one-million-keys": (1, partial(many_keys, keys=1_000_000)),
}
