"""The control plane and the kubelets that nodes/run has started. This code runs on its machine `router`."""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import os
import ssl
import subprocess
import time
from pathlib import Path
from urllib.parse import urlsplit

import yaml  # type: ignore[import-untyped]

from api import CHART, NAME, NAMESPACE, Object, run
from control import MANIFESTS, PASSWORD
from pods import Kubelet, Pod

KUBECTL = ["kubectl", "--namespace", NAMESPACE]


def state() -> Path:
    """Returns the directory with the files of all machines."""
    return Path(os.environ["STATE"])


class NodeControl:
    """Installs the chart with helm, in a new namespace with the restricted Pod Security Standard and a ResourceQuota."""

    def __init__(self, work: Path, source: Path) -> None:
        self.source = source
        config = yaml.safe_load(Path(os.environ["KUBECONFIG"]).read_text())
        cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]
        self.server = urlsplit(cluster["server"]).netloc
        self.context = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
        identity = work / "administrator.pem"
        identity.write_bytes(base64.b64decode(user["client-certificate-data"]) + base64.b64decode(user["client-key-data"]))
        self.context.load_cert_chain(identity)
        self.idle_connections: list[http.client.HTTPSConnection] = []
        self.kubectl("delete", "namespace", NAMESPACE, "--ignore-not-found")
        self.kubectl("create", "namespace", NAMESPACE)
        self.kubectl("label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
        self.kubectl("create", "quota", "all", "--hard", "requests.cpu=8,requests.memory=32Gi,limits.memory=32Gi")
        self.set_secret("alice", "password", PASSWORD)
        self.validate()

    def kubectl(self, *arguments: str | Path, text: str = "") -> str:
        return run(*KUBECTL, *arguments, text=text)

    def helm(self, *arguments: str | Path) -> None:
        run("helm", "--namespace", NAMESPACE, "--timeout", "12m", *arguments)

    def request(self, method: str, path: str, body: Object | None = None) -> tuple[int, Object]:
        try:
            connection = self.idle_connections.pop()
        except IndexError:
            connection = http.client.HTTPSConnection(self.server, context=self.context, timeout=120)
        headers = {"Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json"}
        deadline = time.monotonic() + 300
        while True:
            try:
                connection.request(method, f"/api/v1/namespaces/{NAMESPACE}/{path}", json.dumps(body) if body else None, headers)
                response = connection.getresponse()
                found = json.load(response)
                # The storage of the API server is unavailable during its elections.
                if response.status < 500 or time.monotonic() > deadline:
                    self.idle_connections.append(connection)
                    return response.status, found
            except (OSError, http.client.HTTPException):
                # The server closes idle connections.
                connection.close()
                if time.monotonic() > deadline:
                    raise
            time.sleep(1)

    def call(self, method: str, path: str, body: Object | None = None) -> Object:
        """Returns the response. A pod can be deleted or replaced during a change, so 404 and 409 are errors only for GET."""
        status, found = self.request(method, path, body)
        if (method, status) == ("GET", 404):
            raise KeyError(path)
        if status >= 300 and (method == "GET" or status not in (404, 409)):
            raise RuntimeError(f"{method} {path}: {found}")
        return found

    def validate(self) -> None:
        """Validates the optional resources and the plain manifests against the schemas of the server, except custom resources."""
        everything = run("helm", "template", "all", CHART, "--values", Path(__file__).with_name("all-values.yaml"), "--set", "priorityClassName=")
        known = [item for item in yaml.safe_load_all(everything) if item and not item["apiVersion"].startswith(("cert-manager", "monitoring"))]
        # The admission of a pod needs this account, which a controller creates.
        self.kubectl("wait", "--for=create", "--timeout=5m", "serviceaccount/default")
        for text in [yaml.safe_dump_all(known), MANIFESTS.read_text()]:
            self.kubectl("apply", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "-f", "-", text=text)

    def set_values(self, *values: str, flags: tuple[str, ...] = ()) -> None:
        self.helm("upgrade", "--install", NAME, self.source, "--reuse-values", "--set", ",".join(values), *flags)

    def install(self, replicas: int, *values: str) -> None:
        self.set_values(f"replicas={replicas}", *values)

    def scale(self, replicas: int) -> None:
        self.set_values(f"replicas={replicas}")

    def upgrade(self, version: str) -> None:
        self.set_values(f"podAnnotations.version={version}")

    def test(self) -> None:
        self.helm("test", NAME)

    def uninstall(self) -> None:
        self.helm("uninstall", NAME)

    def get(self, kind: str, name: str) -> Object:
        return self.call("GET", f"{kind}/{name}")

    def set_secret(self, name: str, key: str, value: str) -> None:
        self.call("POST", "secrets", {"metadata": {"name": name}})
        self.call("PATCH", f"secrets/{name}", {"stringData": {key: value}})

    def delete_secret(self, name: str) -> None:
        self.call("DELETE", f"secrets/{name}")

    def delete(self, pod: Object) -> None:
        self.call("DELETE", f"pods/{pod['metadata']['name']}", {"preconditions": {"uid": pod["metadata"]["uid"]}})

    def release(self, pod: Object) -> None:
        self.call("DELETE", f"pods/{pod['metadata']['name']}", {"preconditions": {"uid": pod["metadata"]["uid"]}, "gracePeriodSeconds": 0})

    def delete_volume(self, claim: str) -> None:
        self.call("DELETE", f"persistentvolumeclaims/{claim}")

    def record(self, cluster: str | None) -> None:
        self.call("PATCH", f"configmaps/{NAME}-state", {"data": {"cluster-id": cluster}})


class NodePod(Pod):
    def update(self, manifest: Object) -> None:
        self.manifest, self.spec, status = manifest, manifest["spec"], manifest["status"]
        if "deletionTimestamp" in manifest["metadata"]:
            self.terminating.set()
        self.ip = status.get("podIP", self.ip)
        container: Object = next(iter(status.get("containerStatuses", [])), {})
        if "containerID" in container and self.ip:
            files = state() / self.spec["nodeName"] / "lib"
            # The name of a volume is NODE-NUMBER.
            for volume in files.glob(f"kubelet/pods/{self.uid}/volumes/*local-volume/*"):
                self.data = files / "volumes" / volume.name.partition("-")[2]
            self.starts = container["restartCount"] + 1
        self.is_ready = container.get("ready", False)

    def is_alive(self) -> bool:
        return self.pid() is not None

    def pid(self) -> int | None:
        # The groups and processes of a container can disappear at any time.
        with contextlib.suppress(OSError):
            for group in Path("/sys/fs/cgroup/pids").glob(f"*/kubepods/burstable/pod{self.uid}/*/cgroup.procs"):
                for pid in group.read_text().split():
                    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
                    if fields["NSpid"].split()[-1] == "1" and fields["Name"].strip() != "catatonit":
                        return int(pid)
        return None

    def output(self) -> str:
        text = ""
        for log in sorted(state().glob(f"node*/log/pods/*_{self.uid}/*/*.log")):
            # The kubelet deletes the logs of old containers.
            with contextlib.suppress(FileNotFoundError):
                text += log.read_text(errors="replace")
        return text

    def execute(self, command: list[str]) -> subprocess.CompletedProcess[str]:
        return subprocess.run([*KUBECTL, "exec", self.name, "--", *command], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)

    def connect(self, is_connected: bool) -> None:
        raise NotImplementedError("this act needs the simulated kubelet")


class NodeKubelet(Kubelet):
    """Follows the status that the kubelets report."""

    # The delay before the restart of a container grows to 5 minutes.
    slowness = 4

    def __init__(self, work: Path, control: NodeControl) -> None:
        self.control = control
        super().__init__(work)

    def synchronize(self) -> None:
        known: dict[str, NodePod] = {}
        while True:
            manifests = {item["metadata"]["uid"]: item for item in self.control.call("GET", "pods?resourceVersion=0")["items"]}
            known = {uid: known.get(uid) or NodePod(manifest) for uid, manifest in manifests.items()}
            for uid, pod in known.items():
                pod.update(manifests[uid])
            self.pods = known
            time.sleep(1)
