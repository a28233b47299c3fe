"""Acts that need the commands of docs/kubernetes.md, or that contain a mistake. Only `--first` and `--disasters` select them."""

from __future__ import annotations

import contextlib
import shutil
import signal
import socket
import time
from collections.abc import Callable
from pathlib import Path

from api import NAME
from client import Writer
from cluster import Cluster, volume_of
from control import Simulated
from pods import Pod

RESTORE = "rm -rf /data/metcd; metcd snapshot restore - --config /etc/metcd/metcd.toml </data/backup.snap; rm /data/hold /data/backup.snap"


class Operator(Cluster):
    @property
    def simulated(self) -> Simulated:
        assert isinstance(self.control, Simulated), "this act needs the simulated control plane"
        return self.control

    def wait_for_log(self, pods: list[Pod], text: str) -> None:
        self.wait(f"{text!r} in the logs", lambda: all(text in pod.output() for pod in pods))

    def started(self) -> list[Pod]:
        def look() -> list[Pod]:
            pods = [pod for pod in self.kubelet.members() if pod.starts and not pod.terminating.is_set()]
            return pods if len(pods) == self.replicas else []

        return self.wait(f"{self.replicas} pods", look)

    def change(self, *values: str) -> None:
        """Upgrades the release, and waits until each pod is new."""
        old = self.started()
        self.values += values
        self.control.install(self.replicas, *self.values)
        for pod in reversed(old):
            self.successor(pod)
        self.wait("the upgrade", self.is_healed)

    def uninstall(self, lost: int) -> None:
        """Also deletes the first `lost` volumes."""
        pods = self.started()
        self.control.uninstall()
        self.wait("the deletion of all pods", lambda: not self.kubelet.members())
        for pod in pods[:lost]:
            self.control.delete_volume(f"data-{pod.name}")

    def install(self, replicas: int) -> list[Pod]:
        """Omits the Job, which would wait for a quorum."""
        self.replicas = replicas
        self.values = [value for value in self.values if not value.startswith(("auth.users", "auth.roles"))]
        self.control.install(replicas, *self.values)
        return self.started()

    def recorded(self) -> str:
        def look() -> str:
            cluster = self.file("configmaps", f"{NAME}-state", "cluster-id") or ""
            return "" if cluster.startswith("claimed") else cluster

        return self.wait("the record of the cluster", look)

    def hold(self, pod: Pod) -> Pod:
        self.execute(pod, "touch /data/hold")
        self.control.delete(pod.manifest)
        pod = self.successor(pod)
        self.wait_for_log([pod], "/data/hold exists")
        return pod

    def member_id(self, pod: Pod) -> str:
        return self.wait("the ID", lambda: self.client.call(pod, "maintenance/status", {}))["header"]["member_id"]

    def remove(self, member: str) -> None:
        pod = next(pod for pod in self.kubelet.members() if pod.is_ready)
        self.execute(pod, f"metcd --local --timeout 60s member remove {member}")

    def assert_no_new_cluster(self, pods: list[Pod], text: str = "cannot join the cluster yet") -> None:
        self.wait_for_log(pods, text)
        for pod in pods:
            assert not pod.is_ready and not (volume_of(pod) / "metcd/wal").exists(), f"{pod.name} has created a cluster"

    def assert_platform(self) -> None:
        pod = self.kubelet.members()[0]
        self.execute(pod, "mktemp")
        # A kernel without IPv6 could not create such a socket.
        sockets = Path(f"/proc/{pod.pid()}/net/tcp6")
        assert ":" in pod.ip or not sockets.exists() or len(sockets.read_text().splitlines()) == 1, "a pod with IPv4 has an IPv6 socket"

    # ---- members that cannot start

    def break_member(self, damage: Callable[[Path], object]) -> None:
        pod = self.any_pod()
        member, data = self.member_id(pod), volume_of(pod)
        (data / "hold").touch()
        pod.signal(signal.SIGTERM)
        self.wait_for_log([pod], "/data/hold exists")
        damage(data / "metcd")
        starts = pod.starts
        (data / "hold").unlink()
        self.wait("two failed starts", lambda: pod.starts >= starts + 2)
        assert (data / "metcd/boot").exists() and not pod.is_ready, "the data of a registered member was discarded"
        self.remove(member)

    def log_lost(self) -> None:
        self.break_member(lambda data: shutil.rmtree(data / "wal"))

    def identity_corrupted(self) -> None:
        self.break_member(lambda data: (data / "identity.toml").write_bytes(bytes(300)))

    # ---- scale-down

    def scale_down_during_api_outage(self) -> None:
        """The outage lasts until both hooks have reported it, and 3 s longer."""
        surplus = self.kubelet.members()[-2:]
        self.simulated.api.outage = []
        self.scale(self.replicas - 2)
        self.wait_for_log(surplus, "returned 503")
        time.sleep(3)
        self.simulated.api.outage = None

    def container_killed_during_api_outage(self) -> None:
        pods = self.started()
        self.wait("the first maintenance", lambda: all(pod.execute(["test", "-e", f"/tmp/{pod.name}.admitted"]).returncode == 0 for pod in pods))
        self.simulated.api.outage = []
        self.container_killed()
        self.wait("the restart", self.is_healed)
        self.simulated.api.outage = None

    # ---- reinstallation

    def reinstall_without_first_volume(self) -> None:
        """The new installation has one replica at first, so the first pod has no peer to ask."""
        replicas = self.replicas
        self.recorded()
        self.uninstall(lost=1)
        assert self.recorded()
        self.assert_no_new_cluster(self.install(1), "cluster.future_peers have started")
        self.scale(replicas)

    def reinstall_with_fewer_volumes(self) -> None:
        """The first pod waits for a claim without a pod, and creates the cluster after its deletion. All writes are lost."""
        self.writer.stop()
        self.uninstall(lost=self.replicas - 1)
        last = f"data-{NAME}-{self.replicas - 1}"
        self.assert_no_new_cluster(self.install(1), "cluster.future_peers have started")
        self.control.delete_volume(last)
        self.writer.acknowledged, self.verified = [], 0
        self.resume()

    def reinstall_without_first_volume_and_claims(self) -> None:
        """Nothing reveals the old cluster until its other volumes return. They must not serve it next to the new cluster."""
        replicas, old, api = self.replicas, self.recorded(), self.simulated.api
        self.writer.stop()
        self.uninstall(lost=1)
        del api.objects["configmaps", f"{NAME}-state"]
        claims = {key: api.objects.pop(key) for key in list(api.objects) if key[0] == "persistentvolumeclaims"}
        [first] = self.install(1)
        self.wait("a new cluster", self.is_healed)
        # The server would discard a cluster without keys.
        self.execute(first, "metcd --local --timeout 60s put new 1")
        api.objects |= claims
        self.scale(replicas)
        others = self.started()[1:]
        self.wait_for_log(others, f"this volume belongs to cluster {old}")
        self.recorded()
        assert not any(pod.is_ready for pod in others)
        # The procedure "Volumes of another cluster".
        self.control.record(old)
        self.wait_for_log([first], "this volume belongs to cluster")
        self.recreate([first], with_volumes=True)
        self.resume()

    def resume(self) -> None:
        """Continues to write, after the ID of the cluster or its revision has changed."""
        self.writer = Writer(self.kubelet, self.client, self.writer.acknowledged)

    # ---- credentials and values

    def root_token_revoked(self) -> None:
        """The Secret keeps the revoked token while a pod joins. Then it gets a new token, with which a pod must restart."""
        pod = self.any_pod()
        token = self.execute(pod, "metcd --local token new root").strip()
        self.client.headers = {"Authorization": f"Bearer {token}"}
        self.execute(pod, "metcd --local token remove 1")
        self.volume_deleted()
        self.wait("the replacement", self.is_healed)
        self.control.set_secret(f"{NAME}-root", "token", token)
        self.pod_deleted()

    def authentication_enabled(self) -> None:
        """Needs auth.enabled=false."""
        token = self.execute(self.any_pod(), "metcd --local auth enable").strip()
        self.client.headers = {"Authorization": f"Bearer {token}"}
        self.volume_deleted()
        self.wait("the replacement", self.is_healed)
        self.control.set_secret("root", "token", token)
        self.change("auth.enabled=true", "auth.rootTokenSecret=root", "manualChanges={authentication}")

    def engine_changed(self) -> None:
        members = [(pod, self.member_id(pod)) for pod in reversed(self.started())]
        self.values += ["config.wal.engine=raft-engine", "manualChanges={engines}"]
        self.control.install(self.replicas, *self.values)
        for pod, member in members:
            self.wait_for_log([self.successor(pod)], "belongs to the WAL engine")
            self.remove(member)

    def helm_test(self) -> None:
        self.control.test()

    def name_added(self) -> None:
        """A pod with the new certificate must work with the others."""
        self.values += ["tls.extraNames={kv.example.com}"]
        self.control.install(self.replicas, *self.values)
        pod = self.any_pod()
        self.control.delete(pod.manifest)
        pod = self.successor(pod)
        self.wait("the restart", self.is_healed)
        assert self.client.context
        with self.client.context.wrap_socket(socket.create_connection((pod.ip, 3379), 30), server_hostname="kv.example.com"):
            pass

    def ca_replaced(self) -> None:
        for name in ["tls", "ca-key"]:
            self.control.delete_secret(f"{NAME}-{name}")
        self.control.install(self.replicas, *self.values, "manualChanges={ca}")
        self.recreate(self.started())
        assert self.client.context
        self.client.context.load_verify_locations(cadata=self.file("configmaps", f"{NAME}-ca", "ca.crt"))

    def fixed_value_changed_without_lookup(self) -> None:
        """As with `helm template`, only the pod can reject the value."""
        pod = self.started()[-1]
        self.wait("the first maintenance", (volume_of(pod) / "fixed").exists)
        config = self.control.get("configmaps", NAME)
        fixed = config["data"]["fixed"]
        self.simulated.api.store(config | {"data": {"fixed": fixed.replace("cluster.name=metcd", "cluster.name=other")}})
        self.control.delete(pod.manifest)
        pod = self.successor(pod)
        self.wait_for_log([pod], "config.cluster.name was metcd")
        assert not pod.is_ready
        self.simulated.api.store(config | {"data": {"fixed": fixed}})
        self.control.delete(pod.manifest)
        self.successor(pod)

    # ---- disasters

    def save(self) -> Path:
        self.writer.stop()
        pod = self.kubelet.members()[0]
        self.execute(pod, "metcd --local snapshot save /data/backup.snap")
        return Path(shutil.move(volume_of(pod) / "backup.snap", self.kubelet.work / "backup.snap"))

    def upload(self, backup: Path, pod: Pod) -> None:
        shutil.move(backup, volume_of(pod))

    def restore(self, pod: Pod, backup: Path) -> Pod:
        pod = self.hold(pod)
        self.upload(backup, pod)
        self.execute(pod, RESTORE)
        return pod

    def majority_lost(self) -> None:
        self.writer.stop()
        self.recorded()
        self.verify()
        *lost, survivor = self.kubelet.members()
        self.assert_no_new_cluster(self.recreate(lost, with_volumes=True))
        self.execute(self.hold(survivor), "metcd recover --data-dir /data/metcd --force-new-cluster; rm /data/hold")
        self.resume()

    def all_volumes_lost(self) -> None:
        backup = self.save()
        pods = self.recreate(self.kubelet.members(), with_volumes=True)
        self.assert_no_new_cluster(pods)
        self.restore(pods[0], backup)
        self.resume()

    def reinstall_next_to_a_backup(self) -> None:
        """A new installation without volumes finds the continuous backup, and waits for its restore."""
        directory = self.kubelet.work / "continuous-backup"
        directory.mkdir()
        directory.chmod(0o777)
        volume = f"extraVolumes[0].name=backup,extraVolumes[0].hostPath.path={directory}"
        self.change(volume, "extraVolumeMounts[0].name=backup,extraVolumeMounts[0].mountPath=/backup", "backup.url=/backup")
        self.wait_for_write()
        self.writer.stop()
        self.wait_for_backup("/backup")
        self.uninstall(lost=self.replicas)
        pods = self.install(self.replicas)
        self.assert_no_new_cluster(pods[:1], "backup.url has the backup of a cluster")
        self.assert_no_new_cluster(pods[1:])
        self.execute(self.hold(pods[0]), "rm -rf /data/metcd; metcd backup restore --config /etc/metcd/metcd.toml; rm /data/hold")
        self.wait("the restored cluster", self.is_healed)
        self.verify(everything=True)
        self.wait_for_backup("/backup")
        self.resume()

    def wait_for_backup(self, source: str) -> None:
        """Waits until the backup has all writes, and verifies it. The writer must be stopped."""
        pod = self.started()[0]
        revision = self.wait("the revision", lambda: self.client.call(pod, "kv/range", {"key": "AA=="}))["header"]["revision"]
        command = ["bash", "-c", f"for _ in {{1..30}}; do metcd backup list {source} | grep -w 'to revision {revision}' && exit; sleep 1; done; exit 1"]
        self.wait(f"revision {revision} in the backup", lambda: pod.execute(command).returncode == 0)
        self.execute(pod, f"metcd --local --timeout 60s backup verify {source}")

    def restore_into_new_installation(self) -> None:
        """The new installation has another root token and an empty cluster, whose other volumes are deleted too late."""
        backup, headers = self.save(), self.client.headers
        self.uninstall(lost=self.replicas)
        # The first pod would wait for the volumes of an earlier scale-down.
        for ordinal in range(self.replicas, 5):
            with contextlib.suppress(KeyError):
                self.control.delete_volume(f"data-{NAME}-{ordinal}")
        if headers:
            token = "mct_1_" + self.random.randbytes(32).hex()
            self.control.set_secret(f"{NAME}-root", "token", token)
            self.client.headers = {"Authorization": f"Bearer {token}"}
        first, *others = self.install(self.replicas)
        self.wait("a new cluster", self.is_healed)
        assert self.client.count(first) == 0
        first = self.restore(first, backup)
        self.wait_for_log([first], "other pods still serve the old cluster")
        self.recreate(others, with_volumes=True)
        self.client.headers = headers
        if headers:
            self.wait_for_log([first], "rejects the root token")
        self.resume()

    def disasters(self) -> None:
        for act in ["scale-to-3", "majority-lost", "all-volumes-lost", "restore-into-new-installation"]:
            self.perform(act)
            self.verify(everything=True)
            print(f"{act}: one cluster with all writes")
        self.writer.stop()
        pods = self.recreate(self.kubelet.members(), with_volumes=True)
        self.assert_no_new_cluster(pods)
        self.control.record(None)
        self.recreate(pods[:1])
        if token := self.file("secrets", f"{NAME}-root", "token"):
            self.client.headers = {"Authorization": f"Bearer {token}"}
        self.wait("a new cluster", self.is_healed)
        assert self.client.count(self.kubelet.members()[0]) == 0
        print("all volumes and the record deleted: a new, empty cluster")
