"""Maintenance operations that run during a load. They use the etcd API, so that metcd and etcd get the same requests."""

import json
import shutil
import subprocess
import tempfile
import time
from typing import Any

import faults
from clusters import Cluster, Metcd, free_ports, get

TIMEOUT_S = 60


def call(cluster: Cluster, method: str, request: dict[str, Any]) -> dict[str, Any]:
    response: dict[str, Any] = json.loads(get(f"{cluster.leader()}/v3/{method}", TIMEOUT_S, json.dumps(request).encode()))
    return response


def compact(cluster: Cluster) -> None:
    """Deletes the history except for the last second, which the watches may still need."""
    revision = call(cluster, "maintenance/status", {})["header"]["revision"]
    time.sleep(1)
    call(cluster, "kv/compaction", {"revision": revision})


def save(cluster: Cluster) -> None:
    """Downloads a snapshot from the leader with the server's own client. The file is in memory, so that it does not share the disk."""
    program = cluster.options.bin if isinstance(cluster, Metcd) else "etcdctl"
    if not shutil.which(program):
        raise SystemExit(f"{program} is not on the PATH")
    with tempfile.TemporaryDirectory(prefix="metcd-bench-", dir="/dev/shm") as directory:
        command = [program, "snapshot", "save", f"{directory}/snapshot", "--endpoints", cluster.leader()]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=TIMEOUT_S)


def join(cluster: Cluster) -> None:
    """Adds a learner on the same machine, and waits until it has caught up."""
    index, (client_port, peer_port) = len(cluster.processes), free_ports(2)
    cluster.client_ports.append(client_port)
    cluster.peer_ports.append(peer_port)
    peer_url = f"http://127.0.0.1:{peer_port}"
    if isinstance(cluster, Metcd):
        get(cluster.leader() + "/members", TIMEOUT_S, json.dumps({"id": index + 1, "peer_url": peer_url, "role": "learner"}).encode())
    else:
        call(cluster, "cluster/member/add", {"peerURLs": [peer_url], "isLearner": True})
    cluster.start(index)
    faults.wait_until_applied(cluster, index, cluster.applied(cluster.leader_index))
