"""The part of the Kubernetes API that the pods and the `lookup` of helm use, with the permissions of the chart's Role."""

from __future__ import annotations

import http.server
import itertools
import json
import re
import secrets
import socket
import ssl
import subprocess
import threading
import uuid
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

Object = dict[str, Any]
NAME, NAMESPACE = "metcd", "test"
CHART = Path(__file__).resolve().parents[2] / "packaging/helm"
KINDS = {
    "v1": ["ConfigMap", "PersistentVolumeClaim", "Pod", "Secret", "Service", "ServiceAccount"],
    "apps/v1": ["StatefulSet"],
    "batch/v1": ["Job"],
    "networking.k8s.io/v1": ["NetworkPolicy"],
    "policy/v1": ["PodDisruptionBudget"],
    "rbac.authorization.k8s.io/v1": ["Role", "RoleBinding"],
    "cert-manager.io/v1": ["Certificate"],
    "monitoring.coreos.com/v1": ["PodMonitor", "PrometheusRule"],
}


def run(*command: str | Path, text: str = "") -> str:
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(map(str, command))}\n{done.stderr}")
    return done.stdout


def create_certificate(work: Path, host: str) -> tuple[Path, Path]:
    cert, key = work / "api.pem", work / "api-key.pem"
    subject = ["-subj", "/CN=api", "-addext", f"subjectAltName=IP:{host}"]
    run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", *subject, "-out", cert, "-keyout", key)
    return cert, key


def merged(old: Any, patch: Any) -> Any:
    """Applies a JSON merge patch."""
    if not isinstance(patch, dict):
        return patch
    result = dict(old) if isinstance(old, dict) else {}
    result |= {key: merged(result.get(key), value) for key, value in patch.items()}
    return {key: value for key, value in result.items() if value is not None}


def key_of(item: Object) -> tuple[str, str]:
    return item["kind"].lower() + "s", item["metadata"]["name"]


class Api:
    """Serves the objects of one namespace. Port 0 selects a free port."""

    def __init__(self, work: Path, host: str, port: int) -> None:
        self.lock = threading.RLock()
        self.objects: dict[tuple[str, str], Object] = {}
        self.release: dict[tuple[str, str], Object] = {}
        self.is_openshift = False
        self.versions = itertools.count(1)
        self.helm_token, self.pod_token = secrets.token_hex(), secrets.token_hex()
        # During an outage, this list collects the paths of the requests, which get 503.
        self.outage: list[str] | None = None
        self.cert, key = create_certificate(work, host)
        api = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                with api.lock:
                    found = api.serve(self.command.lower(), self.path.partition("?")[0], self.headers["Authorization"], body)
                status = found if isinstance(found, int) else 200
                failure = {"kind": "Status", "apiVersion": "v1", "status": "Failure", "code": status}
                text = json.dumps(found if status == 200 else failure, indent=2).encode()
                self.send_response(status)
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", str(len(text)))
                self.end_headers()
                self.wfile.write(text)

            do_PATCH = do_GET

            def log_message(self, format: str, *args: Any) -> None:
                pass

        class Server(http.server.ThreadingHTTPServer):
            address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
            request_queue_size = 64

            def server_bind(self) -> None:
                """Omits the reverse lookup of the address."""
                self.socket.bind(self.server_address)

            def handle_error(self, request: Any, client_address: Any) -> None:
                """Pods disappear during their requests."""

        server, context = Server((host, port), Handler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        context.load_cert_chain(self.cert, key)
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"https://{f'[{host}]' if ':' in host else host}:{server.socket.getsockname()[1]}"
        config: Object = {"apiVersion": "v1", "kind": "Config", "current-context": "c"}
        config["clusters"] = [{"name": "c", "cluster": {"server": url, "certificate-authority": str(self.cert)}}]
        config["users"] = [{"name": "u", "user": {"token": self.helm_token}}]
        config["contexts"] = [{"name": "c", "context": {"cluster": "c", "user": "u"}}]
        self.kubeconfig = work / "kubeconfig"
        self.kubeconfig.touch(0o600)
        self.kubeconfig.write_text(json.dumps(config))

    def serve(self, verb: str, path: str, authorization: str, body: bytes) -> Object | int:
        """Returns the response, or the status of an error."""
        if self.outage is not None:
            self.outage.append(path)
            return 503
        found = re.fullmatch(rf"/apis?/(.+)/namespaces/{NAMESPACE}/(\w+)(?:/([^/]+)(/scale)?)?", path)
        if not found:
            return self.discover(path)
        version, kind, name, scale = found.groups("")
        rules = self.objects.get(("roles", NAME), {}).get("rules", [])
        is_allowed = any(kind + scale in rule["resources"] and name in rule["resourceNames"] and verb in rule["verbs"] for rule in rules)
        if authorization != f"Bearer {self.helm_token}" and not (authorization == f"Bearer {self.pod_token}" and is_allowed):
            return 403
        if not name:
            return {"apiVersion": version, "kind": "List", "items": [item for key, item in self.objects.items() if key[0] == kind]}
        if not (item := self.objects.get((kind, name))):
            return 404
        if scale:
            replicas = item["spec"]["replicas"]
            return {"metadata": {"uid": item["metadata"]["uid"]}, "spec": {"replicas": replicas} if replicas else {}}
        if verb == "patch":
            patch = merged({"kind": item["kind"], "metadata": item["metadata"]}, json.loads(body))
            if patch["metadata"]["resourceVersion"] != item["metadata"]["resourceVersion"]:
                return 409
            self.store(patch)
        return {"apiVersion": version} | self.objects[kind, name]

    def discover(self, path: str) -> Object | int:
        kinds = KINDS | ({"security.openshift.io/v1": ["RangeAllocation"]} if self.is_openshift else {})
        if path == "/version":
            return {"major": "1", "minor": "34", "gitVersion": "v1.34.0"}
        if path == "/api":
            return {"kind": "APIVersions", "versions": ["v1"]}
        if path == "/apis":
            groups = [{"name": name[:-3], "versions": [{"groupVersion": name, "version": "v1"}]} for name in kinds if "/" in name]
            return {"kind": "APIGroupList", "groups": groups}
        if (version := re.sub("^/apis?/", "", path)) not in kinds:
            return 404
        resources = [{"name": kind.lower() + "s", "kind": kind, "namespaced": True, "verbs": ["get"]} for kind in kinds[version]]
        return {"kind": "APIResourceList", "groupVersion": version, "resources": resources}

    def store(self, patch: Object) -> None:
        """Creates or changes an object."""
        with self.lock:
            item = merged(self.objects.get(key_of(patch), {"metadata": {"uid": str(uuid.uuid4())}}), patch)
            self.objects[key_of(patch)] = merged(item, {"metadata": {"resourceVersion": str(next(self.versions))}})

    def render(self, chart: Path, values: list[str]) -> list[Object]:
        """Returns the objects of an installation or upgrade, without applying them."""
        words = [word for value in values for word in ("--set", value)] + ["--is-upgrade"] * bool(self.release)
        words += ["--dry-run=server", "--disable-openapi-validation", "--take-ownership", "--kube-version=1.34.0"]
        # Helm 3 does not discover the API groups in this mode.
        words += ["--api-versions=security.openshift.io/v1"] * self.is_openshift
        cache = f"KUBECACHEDIR={self.kubeconfig}.cache"
        text = run("env", cache, "helm", "template", NAME, chart, f"--namespace={NAMESPACE}", f"--kubeconfig={self.kubeconfig}", *words)
        return [item for item in yaml.load_all(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader)) if item]

    def apply(self, objects: list[Object]) -> None:
        """Replaces the objects of the release as helm does: fields that others have written remain, and so do objects with the policy `keep`."""
        with self.lock:
            previous, self.release = self.release, {key_of(item): item for item in objects}
            for key, item in previous.items():
                if key in self.release and key in self.objects:
                    self.objects[key] = {field: value for field, value in self.objects[key].items() if field == "metadata" or field not in item}
                elif item["metadata"].get("annotations", {}).get("helm.sh/resource-policy") != "keep":
                    self.objects.pop(key, None)
            for item in objects:
                self.store(item)
