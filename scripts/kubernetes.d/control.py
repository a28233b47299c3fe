"""The operations of a control plane with one StatefulSet, and their simulation."""

from __future__ import annotations

import base64
import copy
import threading
import time
import uuid
from pathlib import Path
from typing import Protocol

import yaml

from api import CHART, NAME, NAMESPACE, Api, Object

API_HOST, API_HOST_IPV6, API_PORT = "10.0.0.1", "fd00::1", 6443
MANIFESTS = CHART.with_name("kubernetes.yaml")
PASSWORD = "alice's $(password)"
# The drain period would only slow the acts down, because the simulated Service reacts immediately.
VALUES = ["config.server.drain=0s"]
USERS = [
    "auth.roles[0].name=app,auth.roles[0].permissions[0].access=readwrite,auth.roles[0].permissions[0].prefix=app/",
    "auth.users[0].name=alice,auth.users[0].roles[0]=app,auth.users[0].passwordSecret=alice",
]


class Control(Protocol):
    # The chart of the next installation or upgrade.
    source: Path

    def install(self, replicas: int, *values: str) -> None:
        """Installs or upgrades the release, and waits for its Job."""

    def test(self) -> None:
        """Runs `helm test`."""

    def uninstall(self) -> None: ...

    def get(self, kind: str, name: str) -> Object:
        """Raises KeyError if the object does not exist."""

    def set_secret(self, name: str, key: str, value: str) -> None: ...

    def delete_secret(self, name: str) -> None: ...

    def delete(self, pod: Object) -> None:
        """Starts the graceful termination."""

    def release(self, pod: Object) -> None:
        """Deletes the pod from the API immediately."""

    def delete_volume(self, claim: str) -> None: ...

    def scale(self, replicas: int) -> None: ...

    def upgrade(self, version: str) -> None:
        """Sets the annotation `version` in the pod template."""

    def record(self, cluster: str | None) -> None:
        """Sets or deletes the recorded cluster ID."""


class Simulated:
    """A StatefulSet controller with the policy Parallel. `source` is a chart or a file with manifests."""

    def __init__(self, work: Path, host: str, source: Path, is_openshift: bool) -> None:
        self.host, self.source = host, source
        self.api = Api(work, host, API_PORT)
        self.api.is_openshift = is_openshift
        self.lock = self.api.lock
        self.running: dict[str, Object] = {}
        self.job: Object | None = None
        self.job_has_succeeded = threading.Event()
        self.ready_since: dict[str, float] = {}
        self.set_secret("alice", "password", PASSWORD)

    @property
    def spec(self) -> Object:
        return self.get("statefulsets", NAME)["spec"]

    def install(self, replicas: int, *values: str) -> None:
        if self.source.is_dir():
            objects = self.api.render(self.source, [*VALUES, f"replicas={replicas}", *values])
        else:
            objects = [item for item in yaml.safe_load_all(self.source.read_text()) if item]
        with self.lock:
            self.api.apply(objects)
            self.scale(replicas)
        for job in (item for item in objects if item["kind"] == "Job"):
            self.complete(job["metadata"]["name"], job["spec"]["template"])

    def test(self) -> None:
        self.complete(f"{NAME}-test", self.api.release["pods", f"{NAME}-test"])

    def complete(self, name: str, pod: Object) -> None:
        self.job_has_succeeded.clear()
        self.job = pod | {"metadata": {"name": name, "uid": str(uuid.uuid4())}}
        assert self.job_has_succeeded.wait(180), f"the pod {name} did not succeed"

    def uninstall(self) -> None:
        self.api.apply([])

    def get(self, kind: str, name: str) -> Object:
        return self.api.objects[kind, name]

    def set_secret(self, name: str, key: str, value: str) -> None:
        self.api.store({"kind": "Secret", "metadata": {"name": name}, "data": {key: base64.b64encode(value.encode()).decode()}})

    def delete_secret(self, name: str) -> None:
        self.api.objects.pop(("secrets", name), None)

    def pods(self) -> list[Object]:
        with self.lock:
            self.reconcile()
            return copy.deepcopy([*self.running.values(), *([self.job] if self.job else [])])

    def reconcile(self) -> None:
        replicas = self.spec["replicas"] if ("statefulsets", NAME) in self.api.objects else 0
        wanted = [f"{NAME}-{ordinal}" for ordinal in range(replicas)]
        for name in wanted:
            if name not in self.running:
                self.running[name] = self.create(name)
        for name in self.running.keys() - wanted:
            self.delete(self.running[name])
        for pod in (self.running[name] for name in reversed(wanted)):
            if pod["template"] != self.spec["template"]:
                self.delete(pod)
            available = time.monotonic() - self.spec.get("minReadySeconds", 0)
            if "deletionTimestamp" in pod["metadata"] or self.ready_since.get(pod["metadata"]["uid"], float("inf")) > available:
                break

    def create(self, name: str) -> Object:
        pod = copy.deepcopy(self.spec["template"]) | {"template": copy.deepcopy(self.spec["template"])}
        pod["metadata"] |= {"name": name, "uid": str(uuid.uuid4())}
        pod["spec"] |= {"hostname": name, "subdomain": self.spec["serviceName"]}
        for claim in (template["metadata"]["name"] for template in self.spec["volumeClaimTemplates"]):
            self.api.store({"kind": "PersistentVolumeClaim", "metadata": {"name": f"{claim}-{name}"}})
            pod["spec"].setdefault("volumes", []).append({"name": claim, "persistentVolumeClaim": {"claimName": f"{claim}-{name}"}})
        return pod

    def volume(self, claim: str) -> str:
        """Returns an ID that changes if the claim is deleted."""
        return self.get("persistentvolumeclaims", claim)["metadata"]["uid"]

    def credentials(self, account: str) -> dict[str, bytes]:
        return {"ca.crt": self.api.cert.read_bytes(), "token": self.api.pod_token.encode(), "namespace": NAMESPACE.encode()}

    def report(self, pod: Object, ip: str, phase: str, is_ready: bool) -> None:
        self.ready_since[pod["metadata"]["uid"]] = time.monotonic() if is_ready else float("inf")
        if phase == "Succeeded":
            self.job_has_succeeded.set()

    def find(self, pod: Object) -> Object | None:
        found = self.running.get(pod["metadata"]["name"])
        return found if found and found["metadata"]["uid"] == pod["metadata"]["uid"] else None

    def delete(self, pod: Object) -> None:
        with self.lock:
            if found := self.find(pod):
                found["metadata"]["deletionTimestamp"] = "now"

    def release(self, pod: Object) -> None:
        with self.lock:
            if self.find(pod):
                del self.running[pod["metadata"]["name"]]

    def delete_volume(self, claim: str) -> None:
        del self.api.objects["persistentvolumeclaims", claim]

    def scale(self, replicas: int) -> None:
        self.spec["replicas"] = replicas

    def upgrade(self, version: str) -> None:
        with self.lock:
            self.spec["template"]["metadata"].setdefault("annotations", {})["version"] = version

    def record(self, cluster: str | None) -> None:
        self.api.store({"kind": "ConfigMap", "metadata": {"name": f"{NAME}-state"}, "data": {"cluster-id": cluster}})
