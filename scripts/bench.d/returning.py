"""The scenario returning: a follower has missed many small puts, and returns. In a second absence, the other follower fails meanwhile."""

import base64
import json
import os
import random
import re
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from aged_cluster import MIB, SHOW_LIMIT
from clusters import Cluster, Etcd, Metcd, get
from generator import Result
from launcher import wait_until

KEYS = int(os.environ.get("RETURNING_KEYS", "250000"))
VALUE_BYTES = 100
PUTS_PER_TXN = 125
# The recommended minimum of a store on disk.
MEMORY_MIB = 1024
TIMEOUT_S = 300
POLL_S = 0.02


class LimitedMetcd(Metcd):
    def run(self, index: int, command: list[str]) -> None:
        for name in ["memory.max", "memory/memory.limit_in_bytes"]:
            file = Path(self.directory, "groups", name)
            if not file.exists():
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_text(str(MEMORY_MIB * MIB))
        super().run(index, ["unshare", "--map-root-user", "--mount", "--cgroup", "sh", "-ec", SHOW_LIMIT, "sh", *command])


CLASSES = {Metcd: LimitedMetcd, Etcd: Etcd}


def encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


def put(cluster: Cluster, keys: list[str], seconds: float = TIMEOUT_S) -> None:
    puts = [{"request_put": {"key": encode(key.encode()), "value": encode(random.randbytes(VALUE_BYTES))}} for key in keys]
    get(cluster.leader() + "/v3/kv/txn", seconds, json.dumps({"success": puts}).encode())


def revision(cluster: Cluster, index: int) -> int:
    return int(json.loads(get(cluster.url(index) + "/v3/kv/range", TIMEOUT_S, b'{"key":"AA=="}'))["header"]["revision"])


def sent_bytes(cluster: Cluster, member_id: int) -> float:
    pattern = rf'^etcd_network_peer_sent_bytes_total{{To="{member_id:x}"}} (\S+)'
    found = re.search(pattern, get(cluster.leader() + "/metrics", TIMEOUT_S).decode(), re.MULTILINE)
    if not found:
        raise SystemExit(f"the leader of {cluster.name} reports no traffic to member {member_id:x}")
    return float(found[1])


def seconds_until(what: str, is_met: Callable[[], bool]) -> float:
    """Returns the time until the condition was met. A failed request counts as an unmet condition."""
    begun = time.monotonic()
    wait_until(what, is_met, TIMEOUT_S, interval=POLL_S, ignore=(OSError,))
    return time.monotonic() - begun


def time_a_put(cluster: Cluster) -> float:
    def attempt() -> bool:
        put(cluster, ["bystander"], 2)
        return True

    # A put can be lost in an election. A client would repeat it.
    return seconds_until("successful put", attempt)


def miss_writes(cluster: Cluster, index: int, prefix: str) -> None:
    cluster.kill(index, signal.SIGTERM)
    batches = ([f"{prefix}/{n:09}" for n in range(first, first + PUTS_PER_TXN)] for first in range(0, KEYS, PUTS_PER_TXN))
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda keys: put(cluster, keys), batches))
    # The remaining members finish their background work.
    time.sleep(3)


def run(cluster: Metcd | Etcd, _seconds: int) -> Result:
    returning, second = ((cluster.leader_index + step) % cluster.nodes for step in (1, 2))
    time_a_put(cluster)
    seconds_until("first read", lambda: revision(cluster, returning) > 0)
    member_id = int(json.loads(get(cluster.url(returning) + "/v3/maintenance/status", TIMEOUT_S, b"{}"))["header"]["member_id"])

    miss_writes(cluster, returning, "first")
    before = sent_bytes(cluster, member_id)
    cluster.start(returning)
    slowest_put_s = 0.0
    with ThreadPoolExecutor(1) as pool:
        # A linearizable read succeeds when the member has applied all missed writes.
        catch_up = pool.submit(seconds_until, "catch-up", lambda: revision(cluster, returning) > 0)
        while not catch_up.done():
            slowest_put_s = max(slowest_put_s, time_a_put(cluster))
            time.sleep(POLL_S)
    catch_up_bytes = sent_bytes(cluster, member_id) - before
    if cluster.find_leader(second) != cluster.leader_index:
        raise SystemExit(f"the leader of {cluster.name} has changed, so its traffic is incomplete: repeat the run on an idle machine")
    peak_bytes = cluster.peak_rss(returning)

    miss_writes(cluster, returning, "second")
    before = sent_bytes(cluster, member_id)
    cluster.start(returning)
    seconds_until("start of the catch-up", lambda: sent_bytes(cluster, member_id) > before + KEYS * VALUE_BYTES / 100)
    killed_at = time.monotonic()
    cluster.kill(second)
    # A late failure would cause no outage.
    early_bytes = sent_bytes(cluster, member_id) - before
    time_a_put(cluster)
    outage_s = time.monotonic() - killed_at
    seconds_until("second catch-up", lambda: revision(cluster, returning) > 0)
    return {
        "catch_up_s": catch_up.result(),
        "sent_mb": catch_up_bytes / 1e6,
        "peak_mb": peak_bytes / 1e6,
        "slowest_put_ms": slowest_put_s * 1000,
        "sent_before_failure_mb": early_bytes / 1e6,
        "outage_s": outage_s,
    }
