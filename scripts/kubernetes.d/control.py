"""Two control planes for one StatefulSet: a simulation, and kube-apiserver with kube-controller-manager."""

from __future__ import annotations

import base64
import copy
import http.client
import json
import secrets
import ssl
import subprocess
import threading
import time
import uuid
from pathlib import Path
from typing import Protocol

import yaml

from api import CHART, NAME, NAMESPACE, Api, Object, create_certificate, run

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
    host: str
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

    def pods(self) -> list[Object]: ...

    def volume(self, claim: str) -> str:
        """Returns an ID that changes if the claim is deleted."""

    def credentials(self, account: str) -> dict[str, bytes]: ...

    def report(self, pod: Object, ip: str, phase: str, is_ready: bool) -> None: ...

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


class Real:
    """Installs the chart with helm. The API server enforces RBAC and the restricted Pod Security Standard, and stores its data in metcd."""

    def __init__(self, work: Path, metcd: Path, source: Path) -> None:
        self.host, self.source = API_HOST, source
        self.values: list[str] = []
        self.cert, key = create_certificate(work, API_HOST)
        self.context = ssl.create_default_context(cafile=self.cert)
        self.token = secrets.token_hex()
        self.local = threading.local()
        self.kubeconfig = work / "kubeconfig"
        (work / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        cluster = {"server": f"https://{API_HOST}:{API_PORT}", "certificate-authority": str(self.cert)}
        config = {"apiVersion": "v1", "kind": "Config", "current-context": "c", "clusters": [{"name": "c", "cluster": cluster}]}
        config |= {"users": [{"name": "u", "user": {"token": self.token}}]}
        config |= {"contexts": [{"name": "c", "context": {"cluster": "c", "user": "u", "namespace": NAMESPACE}}]}
        self.kubeconfig.write_text(json.dumps(config))
        api = f"""--etcd-servers=http://127.0.0.1:3379 --bind-address={API_HOST} --advertise-address={API_HOST} --secure-port={API_PORT}
            --tls-cert-file={self.cert} --tls-private-key-file={key} --token-auth-file={work}/tokens --authorization-mode=RBAC
            --service-account-key-file={self.cert} --service-account-signing-key-file={key} --service-account-issuer=https://{API_HOST}
            --service-cluster-ip-range=10.96.0.0/24 --disable-admission-plugins=StorageObjectInUseProtection"""
        controllers = f"--kubeconfig={self.kubeconfig} --leader-elect=false --secure-port=0 --controllers=statefulset,job,serviceaccount,garbagecollector"
        with (work / "control-plane.txt").open("w") as log:
            subprocess.Popen([metcd, "serve", "--data-dir", work / "control-plane"], stdout=log, stderr=log)
            server = subprocess.Popen(["kube-apiserver", *api.split()], stdout=log, stderr=log)
            deadline = time.monotonic() + 300
            while subprocess.run(["kubectl", f"--kubeconfig={self.kubeconfig}", "get", "--raw=/readyz"], capture_output=True).returncode:
                if server.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError("kube-apiserver does not start: see control-plane.txt")
                time.sleep(1)
            subprocess.Popen(["kube-controller-manager", *controllers.split()], stdout=log, stderr=log)
        self.kubectl("create", "namespace", NAMESPACE)
        self.kubectl("label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
        self.set_secret("alice", "password", PASSWORD)
        self.validate()

    def kubectl(self, *arguments: str, text: str = "") -> str:
        return run("kubectl", f"--kubeconfig={self.kubeconfig}", f"--cache-dir={self.kubeconfig}.cache", *arguments, text=text)

    def helm(self, *arguments: str | Path) -> None:
        run("helm", f"--kubeconfig={self.kubeconfig}", *arguments)

    def call(self, method: str, path: str, body: Object | None = None, group: str = "api/v1") -> Object:
        """Returns the response. A pod can be deleted or replaced during a change, so 404 and 409 are errors only for GET."""
        connection = self.local.__dict__.setdefault("connection", http.client.HTTPSConnection(API_HOST, API_PORT, context=self.context))
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        for is_retry in [False, True]:
            try:
                connection.request(method, f"/{group}/namespaces/{NAMESPACE}/{path}", body and json.dumps(body), headers)
                response = connection.getresponse()
                break
            except (OSError, http.client.HTTPException):
                # The server closes idle connections.
                connection.close()
                if is_retry:
                    raise
        found = json.load(response)
        if (method, response.status) == ("GET", 404):
            raise KeyError(path)
        is_stale = response.status in (404, 409) or "metadata.uid" in found.get("message", "")
        if response.status >= 300 and (method == "GET" or not is_stale):
            raise RuntimeError(f"{method} {path}: {found}")
        return found

    def validate(self) -> None:
        """Validates the optional resources and the plain manifests against the schemas of the server, except custom resources."""
        everything = run("helm", "template", "all", CHART, "--values", Path(__file__).with_name("all-values.yaml"))
        known = [item for item in yaml.safe_load_all(everything) if item and not item["apiVersion"].startswith(("cert-manager", "monitoring"))]
        for text in [yaml.safe_dump_all(known), MANIFESTS.read_text()]:
            self.kubectl("apply", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "-f", "-", text=text)

    def install(self, replicas: int, *values: str) -> None:
        self.values = list(values)
        self.helm("upgrade", "--install", NAME, self.source, "--set", ",".join([*VALUES, f"replicas={replicas}", *values]))

    def test(self) -> None:
        self.helm("test", NAME)

    def uninstall(self) -> None:
        self.helm("uninstall", NAME)

    def set_secret(self, name: str, key: str, value: str) -> None:
        self.call("POST", "secrets", {"metadata": {"name": name}})
        self.call("PATCH", f"secrets/{name}", {"stringData": {key: value}})

    def delete_secret(self, name: str) -> None:
        self.call("DELETE", f"secrets/{name}")

    def get(self, kind: str, name: str) -> Object:
        return self.call("GET", f"{kind}/{name}")

    def pods(self) -> list[Object]:
        pods = self.call("GET", "pods")["items"]
        for pod in pods:
            # An unscheduled pod would be deleted without a grace period.
            if "nodeName" not in pod["spec"]:
                name = pod["metadata"]["name"]
                self.call("POST", f"pods/{name}/binding", {"metadata": {"name": name}, "target": {"name": f"node-of-{name}"}})
        return pods

    def volume(self, claim: str) -> str:
        return self.get("persistentvolumeclaims", claim)["metadata"]["uid"]

    def credentials(self, account: str) -> dict[str, bytes]:
        token = self.call("POST", f"serviceaccounts/{account}/token", {"spec": {"expirationSeconds": 86400}})["status"]["token"]
        return {"ca.crt": self.cert.read_bytes(), "token": token.encode(), "namespace": NAMESPACE.encode()}

    def report(self, pod: Object, ip: str, phase: str, is_ready: bool) -> None:
        ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())}
        status = {"phase": phase, "podIP": ip, "conditions": [ready]}
        self.call("PATCH", f"pods/{pod['metadata']['name']}/status", {"metadata": {"uid": pod["metadata"]["uid"]}, "status": status})

    def delete(self, pod: Object) -> None:
        self.call("DELETE", f"pods/{pod['metadata']['name']}", {"preconditions": {"uid": pod["metadata"]["uid"]}})

    def release(self, pod: Object) -> None:
        self.call("DELETE", f"pods/{pod['metadata']['name']}", {"preconditions": {"uid": pod["metadata"]["uid"]}, "gracePeriodSeconds": 0})

    def delete_volume(self, claim: str) -> None:
        self.call("DELETE", f"persistentvolumeclaims/{claim}")

    def scale(self, replicas: int) -> None:
        self.kubectl("scale", f"statefulset/{NAME}", f"--replicas={replicas}")

    def upgrade(self, version: str) -> None:
        replicas = self.call("GET", f"statefulsets/{NAME}", group="apis/apps/v1")["spec"]["replicas"]
        self.install(replicas, *self.values, f"podAnnotations.version={version}")

    def record(self, cluster: str | None) -> None:
        self.call("PATCH", f"configmaps/{NAME}-state", {"data": {"cluster-id": cluster}})
