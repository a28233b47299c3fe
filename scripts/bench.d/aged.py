"""The scenario with keys that were overwritten and compacted. tests/compat/aged generates the load."""

import json
import os
import subprocess
import time
from contextlib import suppress

import generator
from clusters import Cluster, get
from generator import Result
from members import wait_until

# The flags of the generator, and the variables that replace their defaults.
VARIABLES = {"keys": "AGED_KEYS", "size": "AGED_BYTES", "cycles": "AGED_CYCLES"}
MAX_RESTART_S = 3600


def serves_reads(cluster: Cluster) -> bool:
    with suppress(OSError):
        return bool(get(cluster.url(0) + "/v3/kv/range", data=b'{"key": "a2V5"}'))
    return False


def run(cluster: Cluster, _seconds: int) -> Result:
    """Adds the peak memory, the disk writes and the duration of a restart."""
    wait_until("the first read", lambda: serves_reads(cluster))
    member = [f"-endpoint={cluster.url(0)}", f"-pid={cluster.processes[0].pid}", f"-data-dir={cluster.directory}/data0"]
    chosen = [f"-{flag}={os.environ[variable]}" for flag, variable in VARIABLES.items() if variable in os.environ]
    done = subprocess.run([generator.build("aged"), *member, *chosen], stdout=subprocess.PIPE, check=False)
    if done.returncode:
        raise SystemExit(f"{cluster.name}: the load generator exited with status {done.returncode}")
    result = {**json.loads(done.stdout), "peak_mb": cluster.peak_rss(0) / 1e6, "written_mb": cluster.written_bytes(0) / 1e6}
    cluster.kill(0)
    begun = time.monotonic()
    cluster.start(0)
    wait_until("the restart", lambda: serves_reads(cluster), MAX_RESTART_S)
    return {**result, "restart_s": time.monotonic() - begun}


SCENARIOS = {"aged": (1, run)}
