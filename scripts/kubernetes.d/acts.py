"""Runs the chart's pods in network namespaces, and disturbs them with seeded random acts while a client writes.

After each act, the cluster must have one voter per pod without any command, and each pod must have all acknowledged writes.
The seed determines the acts and their targets, but not the timing.
"""

from __future__ import annotations

import argparse
import base64
import os
import random
import shutil
import signal
import statistics
import sys
import time
import traceback
from collections import defaultdict
from pathlib import Path
from typing import Callable, TypeVar

from client import Client, Writer, key
from control import API_HOST, CHART, MANIFESTS, NAME, NAMESPACE, VALUES, Control, Real, Simulated, run
from kubelet import Kubelet, Pod

T = TypeVar("T")
TIMEOUT = 180


class Cluster:
    def __init__(self, control: Control, kubelet: Kubelet, is_secure: bool, seed: int) -> None:
        self.control, self.kubelet, self.random = control, kubelet, random.Random(seed)
        self.replicas, self.version, self.verified = 3, 0, 0
        control.install()
        ca = control.get("configmaps", f"{NAME}-ca")["data"]["ca.crt"] if is_secure else None
        token = base64.b64decode(control.get("secrets", f"{NAME}-root")["data"]["token"]).decode() if is_secure else None
        self.client = Client(ca, token)
        self.writer = Writer(kubelet, self.client)

    def wait(self, event: str, look: Callable[[], T | None]) -> T:
        deadline = time.monotonic() + TIMEOUT
        while not (found := look()):
            if self.kubelet.failure:
                raise self.kubelet.failure
            if time.monotonic() > deadline:
                raise TimeoutError(f"waited {TIMEOUT} s for {event}")
            time.sleep(0.1)
        return found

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

    def verify(self, everything: bool = False) -> None:
        """Checks the writes since the last call on every pod, and the number of earlier writes."""
        acknowledged = list(self.writer.acknowledged)
        recent = acknowledged[0 if everything else max(0, self.verified - 1) :]
        for pod in self.kubelet.members():
            [keys] = self.wait(f"the keys of {pod.name}", lambda: (keys := self.client.keys(pod, recent[0])) is not None and [keys])
            [count] = self.wait(f"the count of {pod.name}", lambda: (count := self.client.count(pod)) is not None and [count])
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
        is_new = lambda pod: pod.name == old.name and pod.uid != old.uid and pod.process
        return self.wait(f"a new pod {old.name}", lambda: next(filter(is_new, self.kubelet.members()), None))

    def recreate(self, pods: list[Pod], with_volumes: bool = False) -> list[Pod]:
        """Kills the pods at once. Each new pod has a new address."""
        for pod in pods:
            pod.is_orphan = True
        for pod in pods:
            self.wait(f"the exit of {pod.name}", lambda: pod.signal(signal.SIGKILL) or not pod.thread.is_alive())
        for pod in pods:
            if with_volumes:
                self.control.delete_volume(f"data-{pod.name}")
                shutil.rmtree(pod.data)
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
        self.wait(f"the exit of the old {pod.name}", lambda: not pod.thread.is_alive())
        self.writer.orphans = []
        self.wait_for_write()
        # A Service would not select the deleted pod, so its timeouts are not a pause.
        self.writer.longest_pause = pause

    def scale(self, replicas: int) -> None:
        self.replicas = replicas
        self.control.scale(replicas)

    # ---- acts

    def pod_deleted(self) -> None:
        pod = self.any_pod()
        self.control.delete(pod.manifest)
        self.successor(pod)

    def container_killed(self) -> None:
        pod = self.any_pod()
        process = pod.process
        pod.signal(signal.SIGKILL)
        self.wait("a new container", lambda: pod.process is not process)

    def addresses_changed(self) -> None:
        self.recreate(self.kubelet.members())

    def volume_deleted(self) -> None:
        pod = self.any_pod()
        self.control.delete_volume(f"data-{pod.name}")
        self.control.delete(pod.manifest)
        self.successor(pod)
        shutil.rmtree(pod.data)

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
        shutil.rmtree(pod.data)

    def rolling_upgrade(self) -> None:
        self.version += 1
        self.control.upgrade(str(self.version))
        is_new = lambda pod: pod.manifest["metadata"]["annotations"].get("version") == str(self.version)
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
        self.wait(f"the exit of {pod.name}", lambda: pod.signal(signal.SIGKILL) or not pod.thread.is_alive())
        self.control.release(pod.manifest)

    # ---- acts that only --first selects

    def member_removed(self) -> None:
        pod, other = self.random.sample(self.kubelet.members(), 2)
        process, status = pod.process, self.wait("the ID", lambda: self.client.call(pod, "maintenance/status", {}))
        self.execute(other, f"metcd --local --timeout 60s member remove {status['header']['member_id']}")
        self.wait("a new container", lambda: pod.process is not process)

    def scale_to_0_and_back(self) -> None:
        self.control.scale(0)
        self.wait("the deletion of all pods", lambda: not self.kubelet.members())
        self.control.scale(self.replicas)

    # ---- disasters, which need the commands of docs/kubernetes.md

    def assert_no_new_cluster(self, pods: list[Pod]) -> None:
        has_tried = lambda pod: "cannot join the cluster yet" in pod.log.read_text().rsplit("---- container", 1)[-1]
        self.wait("failed attempts to join", lambda: all(map(has_tried, pods)))
        for pod in pods:
            assert not pod.is_ready and not (pod.data / "metcd/wal").exists(), f"{pod.name} has created a cluster"

    def execute(self, pod: Pod, command: str) -> str:
        done = pod.execute(["bash", "-ec", command])
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout

    def hold(self, pod: Pod) -> Pod:
        self.execute(pod, "touch /data/hold")
        self.control.delete(pod.manifest)
        pod = self.successor(pod)
        self.wait("the hold", lambda: "/data/hold exists" in pod.log.read_text().rsplit("---- container", 1)[-1])
        return pod

    def disasters(self) -> None:
        self.perform("scale-to-3")
        self.writer.stop()
        self.verify()
        *lost, survivor = self.kubelet.members()
        self.assert_no_new_cluster(self.recreate(lost, with_volumes=True))
        self.execute(self.hold(survivor), "metcd recover --data-dir /data/metcd --force-new-cluster; rm /data/hold")
        self.wait("the recovery", self.is_healed)
        self.verify(everything=True)
        print("two of three volumes deleted: no second cluster, and `metcd recover` keeps all writes")

        pod = self.kubelet.members()[0]
        self.execute(pod, "metcd --local snapshot save /data/backup.snap")
        backup = shutil.move(pod.data / "backup.snap", self.kubelet.work)
        pods = self.recreate(self.kubelet.members(), with_volumes=True)
        self.assert_no_new_cluster(pods)
        pod = self.hold(pods[0])
        shutil.move(backup, pod.data)
        self.execute(pod, "rm -rf /data/metcd; metcd snapshot restore /data/backup.snap --config /etc/metcd/metcd.toml; rm /data/hold")
        self.wait("the restore", self.is_healed)
        self.verify(everything=True)
        print("all volumes deleted: no new cluster, and `metcd snapshot restore` restores all writes")

        pods = self.recreate(self.kubelet.members(), with_volumes=True)
        self.assert_no_new_cluster(pods)
        self.control.forget_cluster()
        self.recreate(pods[:1])
        self.wait("a new cluster", self.is_healed)
        assert self.client.count(self.kubelet.members()[0]) == 0
        print("all volumes and the record deleted: a new, empty cluster")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/kubernetes acts", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=20, help="number of random acts")
    parser.add_argument("--first", default="", metavar="ACT,...", help="acts before the random acts, such as node-gone,scale-to-5")
    parser.add_argument("--disasters", action="store_true", help="finally lose a majority and all volumes, and recover")
    source = parser.add_mutually_exclusive_group()
    source.add_argument("--chart", action="store_true", help="use the chart with TLS and authentication instead of kubernetes.yaml (needs helm)")
    source.add_argument("--real", action="store_true", help="install the chart on kube-apiserver and kube-controller-manager (needs helm and kubectl)")
    source.add_argument("--etcd", type=Path, metavar="DIR", help="run etcd and etcdctl from this directory, with scripted member commands")
    source.add_argument("--upgrade", type=Path, metavar="FILE", help="start with this earlier kubernetes.yaml, then apply the current file")
    return parser.parse_args()


def test(options: argparse.Namespace, work: Path) -> None:
    run("mount", "-t", "tmpfs", "run", "/run")
    run("ip", "-batch", "-", text=f"link set lo up\nlink add pods address 02:00:00:00:00:01 up type bridge\naddress add {API_HOST}/16 dev pods\n")
    programs = {"metcd": Path(os.environ["METCD_BIN"])}
    control: Control
    if options.real:
        control = Real(work, programs["metcd"])
    elif options.chart:
        control = Simulated(work, run("helm", "template", NAME, CHART, "--namespace", NAMESPACE, *VALUES))
    elif options.etcd:
        control = Simulated(work, Path(__file__).with_name("etcd.yaml").read_text())
        programs = {name: options.etcd / name for name in ["etcd", "etcdctl"]}
    else:
        control = Simulated(work, (options.upgrade or MANIFESTS).read_text())
    kubelet = Kubelet(work, control, programs, {"METCD__SERVER__DRAIN": "0s"})
    cluster = Cluster(control, kubelet, options.real or options.chart, options.seed)
    if options.upgrade and isinstance(control, Simulated):
        cluster.wait("three ready pods", lambda: sum(pod.is_ready for pod in kubelet.members()) == 3)
        cluster.wait_for_write()
        control.apply(MANIFESTS.read_text())
    if not options.upgrade:
        cluster.assert_recorded_before_creation()
    cluster.wait("three voters", cluster.is_healed)
    if options.real:
        login = "METCD_TOKEN=$(metcd --timeout 60s login alice <<<\"alice's \\$(password)\") metcd put app/a 1"
        cluster.execute(kubelet.members()[0], f"export METCD_ENDPOINTS=$CLIENT_URL METCD_CACERT=/run/metcd/tls/ca.crt; {login}")
    first = options.first.split(",") if options.first else []
    pauses: dict[str, list[float]] = defaultdict(list)
    for number in range(len(first) + options.count):
        act, replicas, start = first[number] if number < len(first) else cluster.choose(), cluster.replicas, time.monotonic()
        print(f"{number + 1:4} {act:24} replicas {replicas}", end=" ", flush=True)
        pause = cluster.perform(act)
        print(f"pause {pause:5.2f} s, healed in {time.monotonic() - start:5.1f} s")
        # Any restart of a single member is a pause.
        pauses[act + (" (1 replica)" if replicas == 1 and not act.startswith("scale") else "")].append(pause)
    cluster.wait_for_write()
    cluster.verify(everything=True)
    print(f"\n{'act':32} count  median  longest pause")
    for act, times in sorted(pauses.items()):
        print(f"{act:32} {len(times):5} {statistics.median(times):5.2f} s {max(times):6.2f} s")
    print(f"seed {options.seed}: {sum(map(len, pauses.values()))} acts, {len(cluster.writer.acknowledged)} acknowledged writes, none lost")
    if options.disasters:
        cluster.disasters()


def main() -> None:
    options = parse()
    sys.stdout.reconfigure(line_buffering=True)
    os.umask(0o022)
    work = Path(os.environ["WORK"])
    # This is the first process of its namespace, so its exit stops all pods.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        test(options, work)
    except BaseException:
        traceback.print_exc()
        for log in sorted(work.glob("*.log")):
            lines = [line for line in log.read_text().splitlines() if "slow request" not in line]
            print(f"==== {log}", *lines[-12:], sep="\n", file=sys.stderr)
        print(f"FAILED with seed {options.seed}", file=sys.stderr, flush=True)
        os._exit(1)
    os._exit(0)


if __name__ == "__main__":
    main()
