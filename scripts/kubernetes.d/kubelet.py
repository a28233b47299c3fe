"""A kubelet and a DNS service for one bridge. Each pod has its own network, mount and process namespaces, and a read-only root.

The host's /usr replaces the image. Containers restart after 0.5 s instead of 10 s or more, and probes run every 0.2 to 0.5 s.
Liveness probes, resource limits and network policies are not enforced.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import itertools
import os
import re
import shlex
import shutil
import signal
import subprocess
import threading
import time
from pathlib import Path

from api import NAME, NAMESPACE, Object, run
from control import API_PORT, Simulated
from launcher import Process
from pods import Kubelet, Pod

ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
# A user namespace maps only root.
HAS_USERS = Path("/proc/self/uid_map").read_text().split()[2] != "1"
# OpenShift assigns such an ID to a pod that sets none.
ASSIGNED_USER = 1000680000


def expand(text: str, env: dict[str, str]) -> str:
    """Replaces $(NAME) and $$ as Kubernetes does."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda found: env.get(found[1], found[0]) if found[1] else "$", text)


class SimulatedPod(Pod):
    def __init__(self, kubelet: SimulatedKubelet, manifest: Object, number: int) -> None:
        super().__init__(manifest)
        self.kubelet, self.control = kubelet, kubelet.control
        self.container: Object = self.spec["containers"][0]
        self.link, self.is_ipv6 = f"pod{number}", ":" in self.control.host
        self.ip = f"fd00::1:{1 + number:x}" if self.is_ipv6 else f"10.0.{1 + number // 250}.{1 + number % 250}"
        self.root = kubelet.work / "pods" / self.link
        self.log = kubelet.work / f"{self.name}.log"
        context = self.spec.get("securityContext", {})
        self.user: int = context.get("runAsUser", ASSIGNED_USER if context.get("runAsNonRoot") else 0) if HAS_USERS else 0
        self.env: dict[str, str] = {}
        self.process: Process | None = None
        self.thread = threading.Thread(target=kubelet.guarded, args=[self.live], daemon=True)

    def live(self) -> None:
        self.create_network()
        self.env = self.environment()
        mounts = self.create_root()
        self.control.report(self.manifest, self.ip, "Running", False)
        while not self.terminating.is_set() and not self.is_orphan:
            if self.run_container(mounts) == 0 and self.spec.get("restartPolicy") in ("OnFailure", "Never"):
                self.control.report(self.manifest, self.ip, "Succeeded", False)
                break
            self.terminating.wait(0.5)
        run("ip", "link", "delete", self.link)
        run("ip", "netns", "delete", self.link)
        if self.terminating.is_set():
            self.control.release(self.manifest)

    def create_network(self) -> None:
        link = self.link
        run("ip", "-batch", "-", text=f"netns add {link}\nlink add {link} type veth peer eth0 netns {link}\nlink set {link} master pods up\n")
        subnet = self.ip + ("/64 nodad" if self.is_ipv6 else "/16")
        run("ip", "-n", link, "-batch", "-", text=f"link set lo up\nlink set eth0 up\naddress add {subnet} dev eth0\n")

    def environment(self) -> dict[str, str]:
        env = {"PATH": "/opt/bin:/usr/bin:/usr/sbin", "HOSTNAME": self.name}
        env |= {"KUBERNETES_SERVICE_HOST": self.control.host, "KUBERNETES_SERVICE_PORT": str(API_PORT), "METCD_CLIENT_PORT": "tcp://10.96.0.2:3379"}
        for variable in self.container.get("env", []):
            source = variable.get("valueFrom", {})
            if "fieldRef" in source:
                value = {"metadata.name": self.name, "status.podIPs": self.ip}[source["fieldRef"]["fieldPath"]]
            elif "secretKeyRef" in source:
                value = self.files("secrets", source["secretKeyRef"]["name"])[source["secretKeyRef"]["key"]].decode()
            else:
                value = expand(variable.get("value", ""), env)
            env[variable["name"]] = value
        return env | self.kubelet.env

    def files(self, kind: str, name: str) -> dict[str, bytes]:
        decode = base64.b64decode if kind == "secrets" else str.encode
        return {key: decode(value) for key, value in self.control.get(kind, name)["data"].items()}

    def create_root(self) -> list[tuple[Path, str]]:
        """Writes the files of the pod. Returns the sources and targets of its bind mounts."""
        files = {"/etc/nsswitch.conf": b"hosts: files\n", "/etc/host.conf": b"multi on\n"}
        mounts = [(Path("/usr"), "/usr"), (Path("/dev"), "/dev"), (self.kubelet.work / "dns", "/dns"), (self.kubelet.work / "bin", "/opt/bin")]
        volumes = {volume["name"]: volume for volume in self.spec.get("volumes", [])}
        for mount in self.container.get("volumeMounts", []):
            volume = volumes[mount["name"]]
            if "persistentVolumeClaim" in volume:
                self.data = self.kubelet.work / "volumes" / self.control.volume(volume["persistentVolumeClaim"]["claimName"])
                self.data.mkdir(parents=True, exist_ok=True)
                os.chown(self.data, self.user, self.user)
                mounts.append((self.data, mount["mountPath"]))
            elif "hostPath" in volume:
                mounts.append((Path(volume["hostPath"]["path"]), mount["mountPath"]))
            elif "emptyDir" in volume:
                empty = self.root.with_name(f"{self.link}-{volume['name']}")
                empty.mkdir(parents=True)
                empty.chmod(0o777)
                mounts.append((empty, mount["mountPath"]))
        if "serviceAccountName" in self.spec:
            files |= {f"{ACCOUNT}/{key}": value for key, value in self.control.credentials(self.spec["serviceAccountName"]).items()}
        self.write(files)
        self.project()
        for target in ["/proc", *(target for _, target in mounts)]:
            (self.root / target[1:]).mkdir(parents=True)
        for link in ["bin", "sbin", "lib", "lib64"]:
            (self.root / link).symlink_to(f"usr/{link}")
        (self.root / "etc/hosts").symlink_to("/dns/hosts")
        self.log.touch()
        os.chown(self.log, self.user, self.user)
        return mounts

    def write(self, files: dict[str, bytes]) -> None:
        for path, value in files.items():
            (self.root / path[1:]).parent.mkdir(parents=True, exist_ok=True)
            (self.root / "next").write_bytes(value)
            (self.root / "next").replace(self.root / path[1:])

    def project(self) -> None:
        """Updates the files of ConfigMaps and Secrets. The files of a deleted object remain."""
        volumes = {volume["name"]: volume for volume in self.spec.get("volumes", [])}
        for mount in self.container.get("volumeMounts", []):
            for field, kind, name in [("configMap", "configmaps", "name"), ("secret", "secrets", "secretName")]:
                if source := volumes[mount["name"]].get(field):
                    with contextlib.suppress(KeyError):
                        content = self.files(kind, source[name])
                        keys = [item["key"] for item in source.get("items", [])] or content
                        self.write({f"{mount['mountPath']}/{key}": content[key] for key in keys})

    def output(self) -> str:
        return self.log.read_text().partition(f"---- container of {self.link} ")[2] if self.log.exists() else ""

    def chroot(self, command: list[str]) -> list[str]:
        return ["chroot", *([f"--userspec={self.user}:{self.user}"] if self.user else []), str(self.root), *command]

    def run_container(self, mounts: list[tuple[Path, str]]) -> int:
        self.project()
        root = str(self.root)
        steps = [["mount", "--bind", "-o", "ro", root, root], ["mount", "-t", "proc", "proc", f"{root}/proc"]]
        steps += [["mount", "--rbind", str(source), root + target] for source, target in mounts]
        words = self.container["command"] + self.container.get("args", [])
        steps += [["exec", *self.chroot([expand(word, self.env) for word in words])]]
        isolate = ["nsenter", f"--net=/run/netns/{self.link}", "unshare", "--mount", "--pid", "--fork", "--kill-child"]
        with self.log.open("ab") as log:
            log.write(f"---- container of {self.link} at {self.ip}\n".encode())
        command = [*isolate, "sh", "-ec", "\n".join(map(shlex.join, steps))]
        process = self.process = Process(command, self.log, env=self.env)
        self.starts += 1
        has_started = False
        while process.poll() is None and not self.terminating.wait(0.5 if self.is_ready else 0.2):
            has_started = has_started or self.probe("startupProbe")
            self.set_ready(has_started and self.probe("readinessProbe"))
        self.set_ready(False)
        if process.poll() is None:
            self.stop(process)
        return process.wait()

    def stop(self, process: Process) -> None:
        deadline = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
        self.project()
        if hook := self.container.get("lifecycle", {}).get("preStop"):
            self.execute(hook["exec"]["command"])
        self.signal(signal.SIGTERM)
        # A container that needs SIGKILL is a defect of the chart.
        process.wait(deadline - time.monotonic())

    def probe(self, kind: str) -> bool:
        if kind not in self.container:
            return True
        get = self.container[kind]["httpGet"]
        port = next(port["containerPort"] for port in self.container["ports"] if port["name"] == get["port"])
        connection = http.client.HTTPConnection(self.ip, port, timeout=self.container[kind].get("timeoutSeconds", 1))
        try:
            connection.request("GET", get["path"])
            return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()

    def set_ready(self, is_ready: bool) -> None:
        if is_ready != self.is_ready:
            self.is_ready = is_ready
            self.control.report(self.manifest, self.ip, "Running", is_ready)

    def is_alive(self) -> bool:
        return self.thread.is_alive()

    def pid(self) -> int | None:
        if not self.process or self.process.poll() is not None:
            return None
        found = subprocess.run(["pgrep", "-P", str(self.process.pid)], capture_output=True).stdout.split()
        return int(found[0]) if found else None

    def execute(self, command: list[str]) -> subprocess.CompletedProcess[str]:
        enter = ["nsenter", "--target", str(self.pid()), "--net", "--mount", "--pid"]
        return subprocess.run([*enter, *self.chroot(command)], env=self.env, stdin=subprocess.DEVNULL, capture_output=True, text=True)

    def connect(self, is_connected: bool) -> None:
        subprocess.run(["ip", "link", "set", self.link, "up" if is_connected else "down"], capture_output=True)


class SimulatedKubelet(Kubelet):
    """Runs the pods of the control plane. `env` overrides their environment."""

    pods: dict[str, SimulatedPod]

    def __init__(self, work: Path, control: Simulated, programs: dict[str, Path], env: dict[str, str]) -> None:
        self.control, self.env = control, env
        self.numbers = itertools.count()
        self.hosts = ""
        for directory in ["dns", "bin"]:
            (work / directory).mkdir()
        for name, program in programs.items():
            shutil.copy(program, work / "bin" / name)
        super().__init__(work)

    def synchronize(self) -> None:
        while True:
            pods = {}
            for manifest in self.control.pods():
                uid = manifest["metadata"]["uid"]
                pod = pods[uid] = self.pods.get(uid) or SimulatedPod(self, manifest, next(self.numbers))
                if uid not in self.pods:
                    pod.thread.start()
                if "deletionTimestamp" in manifest["metadata"] and not pod.is_orphan:
                    pod.terminating.set()
                    if not pod.thread.is_alive():
                        self.control.release(manifest)
            self.pods = pods
            self.publish_names()
            time.sleep(0.1)

    def publish_names(self) -> None:
        lines = ["127.0.0.1 localhost"]
        for pod in self.members():
            names = [f"{pod.spec['hostname']}.{pod.spec['subdomain']}", *([f"{NAME}-client"] if pod.is_ready else [])]
            lines += [f"{pod.ip} {name} {name}.{NAMESPACE}.svc" for name in names]
        if (hosts := "\n".join(lines) + "\n") != self.hosts:
            self.hosts = hosts
            (self.work / "dns/next").write_text(hosts)
            (self.work / "dns/next").replace(self.work / "dns/hosts")
