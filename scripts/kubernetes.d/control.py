"""Two control planes for one StatefulSet: a simulation, and kube-apiserver with kube-controller-manager."""

from __future__ import annotations

import copy
import http.client
import http.server
import json
import secrets
import ssl
import subprocess
import threading
import time
import uuid
from pathlib import Path
from typing import Any, Protocol

import yaml

Object = dict[str, Any]
NAME, NAMESPACE = "metcd", "test"
API_HOST, API_PORT = "10.0.0.1", 6443
CHART = Path(__file__).resolve().parents[2] / "packaging/helm"
MANIFESTS = CHART.with_name("kubernetes.yaml")
# The drain period would only slow the acts down, because the simulated Service reacts immediately.
VALUES = ["--set", "config.server.drain=0s"]


def run(*command: str | Path, text: str = "") -> str:
    done = subprocess.run(command, input=text, capture_output=True, text=True)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(map(str, command))}: {done.stderr}")
    return done.stdout


def create_certificate(work: Path) -> tuple[Path, Path]:
    cert, key = work / "api.pem", work / "api-key.pem"
    subject = ["-subj", "/CN=api", "-addext", f"subjectAltName=IP:{API_HOST}"]
    run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", *subject, "-out", cert, "-keyout", key)
    return cert, key


class Control(Protocol):
    def install(self) -> None: ...

    def get(self, kind: str, name: str) -> Object: ...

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

    def forget_cluster(self) -> None:
        """Deletes the recorded cluster ID."""


class Simulated:
    """A StatefulSet controller with the policy Parallel, and the API routes that the pods use."""

    def __init__(self, work: Path, manifests: str) -> None:
        self.lock = threading.RLock()
        self.apply(manifests)
        self.running: dict[str, Object] = {}
        self.ready_since: dict[str, float] = {}
        self.volumes: dict[str, str] = {}
        self.is_installed = False
        self.token = secrets.token_hex()
        self.cert, key = create_certificate(work)
        server = http.server.ThreadingHTTPServer((API_HOST, API_PORT), self.handler())
        # Pods disappear during their requests.
        server.handle_error = lambda *_: None
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.cert, key)
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=server.serve_forever, daemon=True).start()

    def apply(self, manifests: str) -> None:
        with self.lock:
            self.objects = {(item["kind"].lower() + "s", item["metadata"]["name"]): item for item in yaml.safe_load_all(manifests) if item}
            self.spec: Object = self.get("statefulsets", NAME)["spec"]

    def handler(self) -> type[http.server.BaseHTTPRequestHandler]:
        control = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                found = control.serve(self.command, self.path, body) if self.headers["Authorization"] == f"Bearer {control.token}" else None
                text = json.dumps(found, indent=2).encode()
                self.send_response(200 if found else 403)
                self.send_header("Content-Length", str(len(text)))
                self.end_headers()
                self.wfile.write(text)

            do_PATCH = do_GET

            def log_message(self, format: str, *args: Any) -> None:
                pass

        return Handler

    def serve(self, method: str, path: str, body: bytes) -> Object | None:
        if (method, path) == ("GET", f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/{NAME}/scale"):
            return {"spec": {"replicas": self.spec["replicas"]} if self.spec["replicas"] else {}, "status": {"replicas": len(self.running)}}
        if path != f"/api/v1/namespaces/{NAMESPACE}/configmaps/{NAME}-state":
            return None
        state = self.get("configmaps", f"{NAME}-state")
        if method == "PATCH":
            state.update(json.loads(body))
        return state

    def install(self) -> None:
        self.is_installed = True

    def get(self, kind: str, name: str) -> Object:
        return self.objects[kind, name]

    def pods(self) -> list[Object]:
        with self.lock:
            if self.is_installed:
                self.reconcile()
            return copy.deepcopy(list(self.running.values()))

    def reconcile(self) -> None:
        wanted = [f"{NAME}-{ordinal}" for ordinal in range(self.spec["replicas"])]
        for name in wanted:
            if name not in self.running:
                self.running[name] = self.create(name)
        for name in self.running.keys() - wanted:
            self.delete(self.running[name])
        available = time.monotonic() - self.spec.get("minReadySeconds", 0)
        for pod in (self.running[name] for name in reversed(wanted)):
            if pod["metadata"].get("annotations") != self.spec["template"]["metadata"].get("annotations"):
                self.delete(pod)
            if "deletionTimestamp" in pod["metadata"] or self.ready_since.get(pod["metadata"]["uid"], float("inf")) > available:
                break

    def create(self, name: str) -> Object:
        pod = copy.deepcopy(self.spec["template"])
        pod["metadata"] |= {"name": name, "uid": str(uuid.uuid4())}
        pod["spec"] |= {"hostname": name, "subdomain": self.spec["serviceName"]}
        for claim in (template["metadata"]["name"] for template in self.spec["volumeClaimTemplates"]):
            pod["spec"].setdefault("volumes", []).append({"name": claim, "persistentVolumeClaim": {"claimName": f"{claim}-{name}"}})
        return pod

    def volume(self, claim: str) -> str:
        return self.volumes.setdefault(claim, str(uuid.uuid4()))

    def credentials(self, account: str) -> dict[str, bytes]:
        return {"ca.crt": self.cert.read_bytes(), "token": self.token.encode(), "namespace": NAMESPACE.encode()}

    def report(self, pod: Object, ip: str, phase: str, is_ready: bool) -> None:
        self.ready_since[pod["metadata"]["uid"]] = time.monotonic() if is_ready else float("inf")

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
        del self.volumes[claim]

    def scale(self, replicas: int) -> None:
        self.spec["replicas"] = replicas

    def upgrade(self, version: str) -> None:
        with self.lock:
            self.spec["template"]["metadata"].setdefault("annotations", {})["version"] = version

    def forget_cluster(self) -> None:
        self.get("configmaps", f"{NAME}-state").pop("data")


class Real:
    """Installs the chart with helm. The API server enforces RBAC and the restricted Pod Security Standard, and stores its data in metcd."""

    def __init__(self, work: Path, metcd: Path) -> None:
        self.cert, key = create_certificate(work)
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
        controllers = f"--kubeconfig={self.kubeconfig} --leader-elect=false --secure-port=0 --controllers=statefulset,job,serviceaccount"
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
        self.kubectl("create", "secret", "generic", "alice", "--from-literal=password=alice's $(password)")

    def kubectl(self, *arguments: str, text: str = "") -> str:
        return run("kubectl", f"--kubeconfig={self.kubeconfig}", f"--cache-dir={self.kubeconfig}.cache", *arguments, text=text)

    def helm(self, *arguments: str) -> None:
        role = "auth.roles[0].name=app,auth.roles[0].permissions[0].access=readwrite,auth.roles[0].permissions[0].prefix=app/"
        user = "auth.users[0].name=alice,auth.users[0].roles[0]=app,auth.users[0].passwordSecret=alice"
        run("helm", f"--kubeconfig={self.kubeconfig}", *arguments, NAME, CHART, *VALUES, "--set", f"{role},{user}")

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
        is_stale = response.status in (404, 409) or "metadata.uid" in found.get("message", "")
        if response.status >= 300 and (method == "GET" or not is_stale):
            raise RuntimeError(f"{method} {path}: {found}")
        return found

    def install(self) -> None:
        """Also validates the optional resources and the plain manifests against the schemas of the server, except custom resources."""
        everything = run("helm", "template", "all", CHART, "--values", Path(__file__).with_name("all-values.yaml"))
        known = [item for item in yaml.safe_load_all(everything) if item and not item["apiVersion"].startswith(("cert-manager", "monitoring"))]
        for text in [yaml.safe_dump_all(known), MANIFESTS.read_text()]:
            self.kubectl("apply", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "-f", "-", text=text)
        self.helm("install")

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
        self.helm("upgrade", "--set", f"replicas={replicas}", "--set-string", f"podAnnotations.version={version}")

    def forget_cluster(self) -> None:
        self.kubectl("patch", "configmap", f"{NAME}-state", "--type=merge", '--patch={"data":null}')
