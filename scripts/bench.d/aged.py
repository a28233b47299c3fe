"""The scenario with keys that were overwritten and compacted. tests/compat/aged generates the load."""

import base64
import json
import os
import subprocess
import time
from contextlib import suppress

import generator
from clusters import Cluster, Etcd, Metcd, get
from generator import Result
from launcher import wait_until

# The flags of the generator, and the variables that replace their defaults.
VARIABLES = {"keys": "AGED_KEYS", "size": "AGED_BYTES", "cycles": "AGED_CYCLES"}
MAX_RESTART_S = 3600
# Two million keys and their history exceed the default quotas.
QUOTA_BYTES = 32 << 30
FIRST_KEY = base64.b64encode(b"/aged/000000000")


class AgedMetcd(Metcd):
    def settings(self, _index: int) -> list[str]:
        return [f"--set=limits.max_store_bytes={QUOTA_BYTES}"]


class AgedEtcd(Etcd):
    def settings(self, _index: int) -> list[str]:
        return [f"--quota-backend-bytes={QUOTA_BYTES}"]


CLASSES = {Metcd: AgedMetcd, Etcd: AgedEtcd}


def read_first_key(cluster: Cluster) -> bytes:
    """Returns the response, which is empty during a start."""
    if cluster.processes[0].poll() is not None:
        raise SystemExit(f"{cluster.name} has exited with status {cluster.processes[0].returncode}")
    with suppress(OSError):
        return bytes(get(cluster.url(0) + "/v3/kv/range", data=b'{"key": "%s"}' % FIRST_KEY))
    return b""


def run(cluster: Cluster, _seconds: int) -> Result:
    """Adds the peak memory, the disk writes and the duration of a restart."""
    wait_until("the first read", lambda: read_first_key(cluster))
    member = [f"-endpoint={cluster.url(0)}", f"-pid={cluster.processes[0].pid}", f"-data-dir={cluster.directory}/data0"]
    chosen = [f"-{flag}={os.environ[variable]}" for flag, variable in VARIABLES.items() if variable in os.environ]
    done = subprocess.run([generator.build("aged"), *member, *chosen], stdout=subprocess.PIPE, check=False)
    if done.returncode:
        raise SystemExit(f"{cluster.name}: the load generator exited with status {done.returncode}")
    result = {**json.loads(done.stdout), "peak_mb": cluster.peak_rss(0) / 1e6, "written_mb": cluster.written_bytes(0) / 1e6}
    cluster.kill(0)
    begun = time.monotonic()
    cluster.start(0)
    if FIRST_KEY not in wait_until("the restart", lambda: read_first_key(cluster), MAX_RESTART_S):
        raise SystemExit(f"{cluster.name} lacks a key after its restart")
    return {**result, "restart_s": time.monotonic() - begun}


SCENARIOS = {"aged": (1, run)}
