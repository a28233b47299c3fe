"""A client of etcd's JSON API, which metcd and etcd both serve, and a writer that records its acknowledged writes."""

from __future__ import annotations

import base64
import http.client
import itertools
import json
import socket
import ssl
import threading
import time

from api import NAME, NAMESPACE, Object
from pods import Kubelet, Pod

# After this time, the writer tries the next pod.
WRITE_TIMEOUT = 0.5
WRITE_PAUSE = 0.05


def key(number: int) -> str:
    return base64.b64encode(b"w/%09d" % number).decode()


class Client:
    def __init__(self, ca: str | None, token: str | None) -> None:
        self.context = ssl.create_default_context(cadata=ca) if ca else None
        self.headers = {"Authorization": f"Bearer {token}"} if token else {}

    def call(self, pod: Pod, path: str, body: Object, timeout: float = 5) -> Object | None:
        """Returns None if the request fails."""
        connection = http.client.HTTPConnection(pod.ip, 3379)
        try:
            connection.sock = socket.create_connection((pod.ip, 3379), timeout)
            connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self.context:
                connection.sock = self.context.wrap_socket(connection.sock, server_hostname=f"{NAME}-client.{NAMESPACE}.svc")
            connection.request("POST", f"/v3/{path}", json.dumps(body), self.headers)
            response = connection.getresponse()
            return json.load(response) if response.status == 200 else None
        except (OSError, http.client.HTTPException):
            return None
        finally:
            connection.close()

    def keys(self, pod: Pod, first: int) -> set[str] | None:
        found = self.call(pod, "kv/range", {"key": key(first), "range_end": key(10**9 - 1), "keys_only": True}, 30)
        return found and {item["key"] for item in found.get("kvs", [])}

    def count(self, pod: Pod) -> int | None:
        found = self.call(pod, "kv/range", {"key": key(0), "range_end": key(10**9 - 1), "count_only": True})
        return found and int(found.get("count", 0))


class Writer:
    """Writes one new key at a time, to the ready pods in turn. A second cluster would return another ID or repeat a revision."""

    def __init__(self, kubelet: Kubelet, client: Client, acknowledged: list[int] | None = None) -> None:
        self.kubelet, self.client = kubelet, client
        self.acknowledged: list[int] = acknowledged or []
        self.longest_pause = 0.0
        # Pods that are written to although the control plane has deleted them.
        self.orphans: list[Pod] = []
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=kubelet.guarded, args=[self.write], daemon=True)
        self.thread.start()

    def write(self) -> None:
        cluster, revision, last = None, 0, time.monotonic()
        for number in itertools.count(max(self.acknowledged, default=-1) + 1):
            if self.stopping.wait(WRITE_PAUSE * self.kubelet.slowness):
                return
            pods = [pod for pod in self.kubelet.members() if pod.is_ready] + self.orphans
            pod = pods[number % len(pods)] if pods else None
            if not (response := pod and self.client.call(pod, "kv/put", {"key": key(number), "value": "dg=="}, WRITE_TIMEOUT * self.kubelet.slowness)):
                continue
            header = response["header"]
            if cluster not in (None, header["cluster_id"]) or int(header["revision"]) <= revision:
                raise AssertionError(f"two clusters: {pod.name} returned {header} after revision {revision} of cluster {cluster}")
            cluster, revision, now = header["cluster_id"], int(header["revision"]), time.monotonic()
            self.longest_pause, last = max(self.longest_pause, now - last), now
            self.acknowledged.append(number)

    def stop(self) -> None:
        self.stopping.set()
        self.thread.join()
