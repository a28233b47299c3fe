"""The acts that need real nodes, and the steps of other acts that differ there."""

from __future__ import annotations

import json
import os
import signal
import tempfile
from pathlib import Path

from api import NAME, NAMESPACE, run
from chart_procedures import Operator
from node_control import NodeControl, state
from pods import Pod

MACHINES = Path(__file__).with_name("nodes") / "run"
SHARED_NODES = "spread.nodes=preferred"
BACKUP_VALUES = [
    "extraVolumes[0].name=backup,extraVolumes[0].persistentVolumeClaim.claimName=backup",
    "extraVolumeMounts[0].name=backup,extraVolumeMounts[0].mountPath=/backup",
    "backup.keySecret=backup-key",
]
MEMBER_USER = 3379


class NodeOperator(Operator):
    control: NodeControl

    def choose(self) -> str:
        # A real kubelet stops the pod that this act needs to keep isolated.
        while (act := super().choose()) == "scale-down-without-node":
            pass
        return act

    def assert_platform(self) -> None:
        pods = self.started()
        self.execute(pods[0], "mktemp")
        assert SHARED_NODES in self.values or len({pod.spec["nodeName"] for pod in pods}) == len(pods), "two members share a node"
        for name in [f"{NAME}-1.{NAME}", f"{NAME}-client"]:
            url = f"https://{name}.{NAMESPACE}.svc.cluster.local:3379"
            self.execute(pods[0], f"METCD_CACERT=/run/metcd/tls/ca.crt metcd --timeout 60s --endpoints {url} health")

    def share_nodes(self) -> None:
        if SHARED_NODES not in self.values:
            self.change(SHARED_NODES)

    def scale(self, replicas: int) -> None:
        if replicas > 3:
            self.share_nodes()
        super().scale(replicas)

    def recreate(self, pods: list[Pod], with_volumes: bool = False) -> list[Pod]:
        # The kubelet would restart a container that is killed before the deletion of its pod.
        for pod in pods:
            pod.signal(signal.SIGSTOP)
        for pod in pods:
            if with_volumes:
                self.control.delete_volume(f"data-{pod.name}")
            self.control.release(pod.manifest)
        for pod in pods:
            self.kill(pod)
        return [self.successor(pod) for pod in pods]

    def upload(self, backup: Path, pod: Pod) -> None:
        self.control.kubectl("cp", backup, f"{pod.name}:/data/backup.snap")

    # ---- acts

    def node_gone(self) -> None:
        """The node has a local volume. It crashes, and boots again after the replacement."""
        self.share_nodes()
        nodes = [pod.spec["nodeName"] for pod in self.started()]
        pod = self.random.choice([pod for pod in self.started() if nodes.count(pod.spec["nodeName"]) * 2 < self.replicas])
        node = pod.spec["nodeName"]
        lost = [pod for pod in self.started() if pod.spec["nodeName"] == node]
        run(MACHINES, "--call", "destroy", node)
        self.control.kubectl("wait", "--for=condition=Ready=Unknown", "--timeout=10m", f"node/{node}")
        for pod in lost:
            self.control.delete_volume(f"data-{pod.name}")
            self.control.release(pod.manifest)
        for pod in lost:
            self.successor(pod)
        self.wait("the replacement", self.is_healed)
        run(MACHINES, "--call", "create", node)
        self.control.kubectl("wait", "--for=condition=Ready", "--timeout=10m", f"node/{node}")

    def pod_evicted(self) -> None:
        """The disruption budget protects the other pods meanwhile."""

        def evict(pod: Pod) -> int:
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
            return self.control.request("POST", f"pods/{pod.name}/eviction", eviction)[0]

        pod, other = self.random.sample(self.started(), 2)
        self.wait("the eviction", lambda: evict(pod) == 201)
        assert evict(other) == 429, "two members were evicted at once"
        self.successor(pod)

    def scaled_with_kubectl(self) -> None:
        """The mistake and the remedy in "Scale up or down"."""
        self.share_nodes()
        self.replicas += 1
        self.control.kubectl("scale", f"statefulset/{NAME}", f"--replicas={self.replicas}")
        self.wait("the additional voter", self.is_healed)
        self.replicas -= 1
        try:
            self.control.scale(self.replicas)
        except RuntimeError as error:
            assert ".spec.replicas" in str(error), error
        else:
            raise AssertionError("Helm reported no conflict, so docs/kubernetes.md is outdated")
        self.control.set_values(f"replicas={self.replicas}", flags=("--force-conflicts",))

    def stateful_set_recreated(self) -> None:
        """The procedure "Change the volumes"."""
        pods = self.started()
        self.control.kubectl("delete", "statefulset", NAME, "--cascade=orphan")
        self.values += ["storage.size=20Gi", "manualChanges={storage}"]
        self.control.install(self.replicas, *self.values)
        assert self.started() == pods
        self.volume_deleted()
        claims = [self.control.call("GET", f"persistentvolumeclaims/data-{pod.name}") for pod in pods]
        sizes = [claim["spec"]["resources"]["requests"]["storage"] for claim in claims]
        assert sizes.count("20Gi") == 1, f"only the new volume has the new size: {sizes}"

    def create_backup_volume(self) -> None:
        """All nodes see the same directory, as with NFS."""
        directory = Path(tempfile.mkdtemp(prefix="backup-", dir=state()))
        os.chown(directory, MEMBER_USER, MEMBER_USER)
        name, size = directory.name.replace("_", "0") + "0", {"storage": "1Gi"}
        shared = {"accessModes": ["ReadWriteMany"], "storageClassName": ""}
        volume = {"kind": "PersistentVolume", "metadata": {"name": name}, "spec": shared | {"capacity": size, "hostPath": {"path": str(directory)}}}
        claim = {"kind": "PersistentVolumeClaim", "metadata": {"name": "backup"}, "spec": shared | {"volumeName": name, "resources": {"requests": size}}}
        for item in [volume, claim]:
            self.control.kubectl("create", "-f", "-", text=json.dumps({"apiVersion": "v1", **item}))
        (directory / "first").mkdir()
        os.chown(directory / "first", MEMBER_USER, MEMBER_USER)

    def backup_restored(self) -> None:
        """Enables an encrypted continuous backup, loses all volumes, and follows "Restore a backup"."""
        self.create_backup_volume()
        self.control.set_secret("backup-key", "key", self.execute(self.any_pod(), "metcd cert secret /tmp/key >&2; cat /tmp/key"))
        self.change(*BACKUP_VALUES, "backup.url=/backup/first")
        self.wait_for_write()
        self.writer.stop()
        source = "/backup/first --key-file /run/metcd/backup/key"
        self.wait_for_backup(source)
        pods = self.recreate(self.started(), with_volumes=True)
        self.assert_no_new_cluster(pods)
        self.execute(self.hold(pods[0]), "rm -rf /data/metcd; metcd backup restore /backup/first --config /etc/metcd/metcd.toml; rm /data/hold")
        self.wait("the restored cluster", self.is_healed)
        self.verify(everything=True)
        # The restored cluster continues the backup in the unchanged destination.
        self.wait_for_backup(source)
        self.resume()
