"""The checks of a cluster of pods, and the acts that it must survive without any command."""

from __future__ import annotations

import base64
import random
import shutil
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TypeVar

from api import NAME
from client import Client, Writer, key
from control import Control
from launcher import wait_until
from pods import Kubelet, Pod

T = TypeVar("T")
TIMEOUT = 180


def volume_of(pod: Pod) -> Path:
    assert pod.data, f"{pod.name} has not started"
    return pod.data


class Cluster:
    def __init__(self, control: Control, kubelet: Kubelet, values: list[str], seed: int) -> None:
        self.control, self.kubelet, self.values, self.random = control, kubelet, values, random.Random(seed)
        self.replicas, self.version, self.verified = 3, 0, 0
        control.install(self.replicas, *values)
        self.client = Client(self.file("configmaps", f"{NAME}-ca", "ca.crt"), self.file("secrets", f"{NAME}-root", "token"))
        if self.client.context and (key := self.file("secrets", f"{NAME}-tls", "tls.key")):
            identity = kubelet.work / "client.pem"
            identity.write_text(f"{self.file('secrets', f'{NAME}-tls', 'tls.crt')}\n{key}")
            self.client.context.load_cert_chain(identity)
        self.writer = Writer(kubelet, self.client)

    def file(self, kind: str, name: str, key: str) -> str | None:
        try:
            text = self.control.get(kind, name)["data"][key]
        except KeyError:
            return None
        return base64.b64decode(text).decode() if kind == "secrets" else text

    def wait(self, event: str, look: Callable[[], T | None]) -> T:
        def attempt() -> T | None:
            if not (found := look()) and self.kubelet.failure:
                raise self.kubelet.failure
            return found

        return wait_until(event, attempt, TIMEOUT * self.kubelet.slowness, interval=0.1 * self.kubelet.slowness, error=TimeoutError)

    def is_healed(self) -> bool:
        pods = self.kubelet.members()
        if len(pods) != self.replicas or not all(pod.is_ready and not pod.terminating.is_set() for pod in pods):
            return False
        ids, lists = [], []
        for pod in pods:
            if not (found := self.client.call(pod, "cluster/member/list", {"linearizable": True})):
                return False
            ids.append(found["header"]["member_id"])
            lists.append(sorted((member.get("name", ""), member["ID"], member.get("isLearner", False)) for member in found["members"]))
        return all(members == [(pod.name, id, False) for pod, id in zip(pods, ids)] for members in lists)

    def content(self, pod: Pod, first: int) -> tuple[set[str], int] | None:
        keys, count = self.client.keys(pod, first), self.client.count(pod)
        return None if keys is None or count is None else (keys, count)

    def verify(self, everything: bool = False) -> None:
        """Checks the writes since the last call on every pod, and the number of earlier writes."""
        acknowledged = list(self.writer.acknowledged)
        recent = acknowledged[0 if everything else max(0, self.verified - 1) :]
        for pod in self.kubelet.members():
            keys, count = self.wait(f"the keys of {pod.name}", partial(self.content, pod, recent[0]))
            lost = [number for number in recent if key(number) not in keys]
            assert not lost and count >= len(acknowledged), f"{pod.name} has {count} of {len(acknowledged)} keys, and lacks {lost}"
        self.verified = len(acknowledged)

    def assert_recorded_before_creation(self) -> None:
        is_created = lambda pod: pod.data and any((pod.data / name).exists() for name in ["metcd/wal", "etcd"])
        self.wait("the creation of the cluster", lambda: any(map(is_created, self.kubelet.members())))
        assert self.control.get("configmaps", f"{NAME}-state").get("data"), "the cluster was created before its record"

    def wait_for_write(self) -> None:
        # The first write can be in flight already.
        count = len(self.writer.acknowledged) + 2
        self.wait("an acknowledged write", lambda: len(self.writer.acknowledged) >= count)

    def perform(self, act: str) -> float:
        """Returns the longest time between two acknowledged writes."""
        self.wait_for_write()
        self.writer.longest_pause = 0
        getattr(self, act.replace("-", "_"))()
        self.wait(f"{self.replicas} voters", self.is_healed)
        self.wait_for_write()
        pause = self.writer.longest_pause
        self.verify()
        return pause

    def choose(self) -> str:
        acts = ["pod-deleted", "container-killed", "addresses-changed", "rolling-upgrade"]
        acts += [f"scale-to-{replicas}" for replicas in (1, 3, 5) if replicas != self.replicas]
        # A cluster survives only the loss of a minority.
        if self.replicas >= 3:
            acts += ["volume-deleted", "volume-deleted-twice", "node-gone", "scale-down-without-node"]
        if self.replicas >= 5:
            acts += ["two-volumes-deleted"]
        return self.random.choice(acts)

    def any_pod(self) -> Pod:
        return self.random.choice(self.kubelet.members())

    def successor(self, old: Pod) -> Pod:
        is_new = lambda pod: pod.name == old.name and pod.uid != old.uid and pod.starts
        return self.wait(f"a new pod {old.name}", lambda: next(filter(is_new, self.kubelet.members()), None))

    def kill(self, pod: Pod) -> None:
        def has_exited() -> bool:
            pod.signal(signal.SIGKILL)
            return not pod.is_alive()

        self.wait(f"the exit of {pod.name}", has_exited)

    def recreate(self, pods: list[Pod], with_volumes: bool = False) -> list[Pod]:
        """Kills the pods at once. Each new pod has a new address."""
        for pod in pods:
            pod.is_orphan = True
        for pod in pods:
            self.kill(pod)
        for pod in pods:
            if with_volumes:
                self.control.delete_volume(f"data-{pod.name}")
                shutil.rmtree(volume_of(pod))
            self.control.release(pod.manifest)
        return [self.successor(pod) for pod in pods]

    def isolate(self, pod: Pod) -> None:
        pod.is_orphan = True
        pod.connect(False)

    def reconnect(self, pod: Pod) -> None:
        """Lets a member return that was removed while it kept running. It must exit, and must not accept a write for another cluster."""
        self.wait(f"{self.replicas} voters", self.is_healed)
        self.wait_for_write()
        pause = self.writer.longest_pause
        pod.connect(True)
        self.writer.orphans = [pod]
        self.wait(f"the exit of the old {pod.name}", lambda: not pod.is_alive())
        self.writer.orphans = []
        self.wait_for_write()
        # A Service would not select the deleted pod, so its timeouts are not a pause.
        self.writer.longest_pause = pause

    def scale(self, replicas: int) -> None:
        self.replicas = replicas
        self.control.scale(replicas)

    def execute(self, pod: Pod, command: str) -> str:
        done = pod.execute(["bash", "-ec", command])
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout

    # ---- acts

    def pod_deleted(self) -> None:
        pod = self.any_pod()
        self.control.delete(pod.manifest)
        self.successor(pod)

    def container_killed(self) -> None:
        pod = self.any_pod()
        starts = pod.starts
        pod.signal(signal.SIGKILL)
        self.wait("a new container", lambda: pod.starts > starts)

    def addresses_changed(self) -> None:
        self.recreate(self.kubelet.members())

    def volume_deleted(self) -> None:
        pod = self.any_pod()
        self.control.delete_volume(f"data-{pod.name}")
        self.control.delete(pod.manifest)
        self.successor(pod)
        shutil.rmtree(volume_of(pod))

    def volume_deleted_twice(self) -> None:
        """The second loss happens before, during or after the replacement."""
        pods = self.recreate([self.any_pod()], with_volumes=True)
        time.sleep(self.random.uniform(0, 4))
        self.recreate(pods, with_volumes=True)

    def two_volumes_deleted(self) -> None:
        self.recreate(self.random.sample(self.kubelet.members(), 2), with_volumes=True)

    def node_gone(self) -> None:
        """The node has a local volume. It is only partitioned, and returns after the replacement."""
        pod = self.any_pod()
        self.isolate(pod)
        self.control.delete_volume(f"data-{pod.name}")
        self.control.release(pod.manifest)
        self.successor(pod)
        self.reconnect(pod)
        shutil.rmtree(volume_of(pod))

    def rolling_upgrade(self) -> None:
        self.version += 1
        self.control.upgrade(f"v{self.version}")
        is_new = lambda pod: pod.manifest["metadata"]["annotations"].get("version") == f"v{self.version}"
        self.wait("the upgrade", lambda: sum(map(is_new, self.kubelet.members())) == self.replicas)

    def scale_to_1(self) -> None:
        self.scale(1)

    def scale_to_3(self) -> None:
        self.scale(3)

    def scale_to_5(self) -> None:
        self.scale(5)

    def scale_down_without_node(self) -> None:
        """One pod cannot run its hook. Its volume misses the removal, and a later act can use it again."""
        pod = self.random.choice(self.kubelet.members()[-2:])
        self.isolate(pod)
        self.scale(self.replicas - 2)
        self.kill(pod)
        self.control.release(pod.manifest)

    # ---- acts that only --first selects

    def member_removed(self) -> None:
        pod, other = self.random.sample(self.kubelet.members(), 2)
        starts, status = pod.starts, self.wait("the ID", lambda: self.client.call(pod, "maintenance/status", {}))
        self.execute(other, f"metcd --local --timeout 60s member remove {status['header']['member_id']}")
        self.wait("a new container", lambda: pod.starts > starts)

    def scale_to_0_and_back(self) -> None:
        self.control.scale(0)
        self.wait("the deletion of all pods", lambda: not self.kubelet.members())
        self.control.scale(self.replicas)
