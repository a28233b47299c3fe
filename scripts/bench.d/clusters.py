"""Servers under test: metcd and etcd."""

import base64
import json
import os
import shutil
import signal
import ssl
import time
import urllib.request
from pathlib import Path

from launcher import Process, wait_until
from ports import free_ports

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.realpath(__file__))))
# The values of `store.backend`, and their names in a heading.
STORES = {"memory": "Memory", "rocksdb": "RocksDB", "sled": "sled"}
TICKS = os.sysconf("SC_CLK_TCK")


def get(url, timeout=2, data=None, method=None):
    token = os.environ.get("METCD_TOKEN")
    request = urllib.request.Request(url, data=data, method=method, headers={"Authorization": f"Bearer {token}"} if token else {})
    # urllib's own context keeps the `SSL_CERT_FILE` of the first request, and each cluster has another CA.
    context = ssl.create_default_context() if url.startswith("https:") else None
    with urllib.request.urlopen(request, timeout=timeout, context=context) as response:
        return response.read()


class Cluster:
    """The processes of one cluster. Subclasses define the start command and the requests."""

    name = "?"

    def __init__(self, nodes, directory, options):
        self.nodes, self.directory, self.options = nodes, directory, options
        self.client_ports = free_ports(nodes)
        self.peer_ports = free_ports(nodes)
        self.processes = []
        self.leader_index = 0

    def __enter__(self):
        os.makedirs(self.directory)

        def has_leader():
            self.leader_index = self.find_leader()
            return True

        try:
            for index in range(self.nodes):
                self.start(index)
            wait_until(f"the start of {self.name}, whose logs are in {self.directory}", has_leader, 30, ignore=(Exception,))
        except BaseException:
            for process in self.processes:
                process.stop()
            raise
        return self

    def __exit__(self, *_):
        for process in self.processes:
            process.stop()
        shutil.rmtree(self.directory, ignore_errors=True)

    def start(self, index):
        raise NotImplementedError

    def settings(self, _index):
        """Returns additional arguments for a member."""
        return []

    def run(self, index, command):
        process = Process(command, Path(self.directory, f"node{index}.log"), cwd=self.directory)
        if index < len(self.processes):
            self.processes[index] = process
        else:
            self.processes.append(process)

    def kill(self, index, how=signal.SIGKILL):
        self.processes[index].stop(how)

    def url(self, index):
        return f"http://127.0.0.1:{self.client_ports[index]}"

    def leader(self):
        return self.url(self.leader_index)

    def follower(self):
        return self.url((self.leader_index + 1) % self.nodes)

    def peak_rss(self, index):
        """Returns the peak resident memory of a member in bytes."""
        with open(f"/proc/{self.processes[index].pid}/status") as status:
            return next(int(line.split()[1]) * 1024 for line in status if line.startswith("VmHWM:"))

    def written_bytes(self, index):
        """Returns the bytes that a member has written to storage, in whole pages and without the journal of the file system."""
        with open(f"/proc/{self.processes[index].pid}/io") as io:
            return next(int(line.split()[1]) for line in io if line.startswith("write_bytes:"))

    def usage(self):
        """(CPU seconds, resident bytes of the largest process)"""
        cpu, rss = 0.0, 0
        for process in (process for process in self.processes if process.poll() is None):
            with open(f"/proc/{process.pid}/stat") as stat:
                fields = stat.read().rsplit(")", 1)[1].split()
            cpu += (int(fields[11]) + int(fields[12])) / TICKS
            rss = max(rss, int(fields[21]) * os.sysconf("SC_PAGE_SIZE"))
        return cpu, rss


class Metcd(Cluster):
    name = "metcd"

    def start(self, index):
        members = [f"--member={i + 1}=http://127.0.0.1:{port}" for i, port in enumerate(self.peer_ports[:self.nodes])]
        if index >= self.nodes:
            members = [f"--join={self.leader()}"]
        self.run(index, [
            self.options.bin, "serve", "--id", str(index + 1), "--data-dir", os.path.join(self.directory, f"data{index}"),
            "--listen-client", f"127.0.0.1:{self.client_ports[index]}", "--listen-peer", f"127.0.0.1:{self.peer_ports[index]}",
            "--wal", self.options.wal, "--store", self.options.store,
            "--set", "limits.max_connections=12000", *members, *self.settings(index),
        ])

    def find_leader(self, ask=0):
        return json.loads(get(self.url(ask) + "/leader"))["id"] - 1

    def put_request(self, key, value=b"v" * 256):
        """Method, path and body that put a value."""
        return "PUT", "/" + key, value

    def applied(self, index):
        """Applied index of a member."""
        return json.loads(get(self.url(index) + "/status"))["applied_index"]

    def syncs(self):
        alive = [index for index, process in enumerate(self.processes) if process.poll() is None]
        return sum(json.loads(get(self.url(index) + "/status"))["wal"]["syncs"] for index in alive)

    def prepare_reads(self):
        """Creates the key that the read scenarios use."""
        get(self.leader() + "/k000000000000001", timeout=10, data=b"v" * 256, method="PUT")

    def is_readable(self):
        get(self.url(0) + "/f000000000000100", timeout=1)
        return True


class Etcd(Cluster):
    name = "etcd"

    def start(self, index):
        peers = ",".join(f"n{i}=http://127.0.0.1:{port}" for i, port in enumerate(self.peer_ports))
        client, peer = self.url(index), f"http://127.0.0.1:{self.peer_ports[index]}"
        self.run(index, [
            "etcd", "--name", f"n{index}", "--data-dir", os.path.join(self.directory, f"data{index}"), "--listen-client-urls", client,
            "--advertise-client-urls", client, "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--initial-cluster", peers,
            "--logger", "zap", "--log-level", "error",
            "--quota-backend-bytes", str(8 << 30), *self.settings(index),
        ])

    def put_request(self, key, value=b"v" * 256):
        """Method, path and body that put a value."""
        body = {"key": base64.b64encode(key.encode()).decode(), "value": base64.b64encode(value).decode()}
        return "POST", "/v3/kv/put", json.dumps(body).encode()

    def find_leader(self, ask=None):
        for index in range(self.nodes) if ask is None else [ask]:
            status = json.loads(get(self.url(index) + "/v3/maintenance/status", data=b"{}"))
            if status.get("leader", "0") == "0":
                raise RuntimeError("no leader yet")
            if status["leader"] == status["header"]["member_id"]:
                return index
            if ask is not None:
                return self.index_of(ask, status["leader"])
        raise RuntimeError("no leader yet")

    def index_of(self, ask, member):
        """Maps an etcd member ID to its index by the member's name."""
        members = json.loads(get(self.url(ask) + "/v3/cluster/member/list", data=b"{}"))["members"]
        return next(int(known["name"][1:]) for known in members if known["ID"] == member)

    def is_readable(self):
        body = json.dumps({"key": base64.b64encode(b"f000000000000100").decode()}).encode()
        return "kvs" in json.loads(get(self.url(0) + "/v3/kv/range", timeout=1, data=body))

    def prepare_reads(self):
        body = {"key": base64.b64encode(b"k000000000000001").decode(), "value": base64.b64encode(b"v" * 256).decode()}
        get(self.leader() + "/v3/kv/put", data=json.dumps(body).encode())
        # After writes, etcd 3.4 copies its read buffer on every get until a commit without key writes: two leases make that commit.
        for _ in range(2):
            get(self.leader() + "/v3/lease/grant", data=b'{"TTL":600}')
            time.sleep(0.3)
