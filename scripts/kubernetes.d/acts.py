"""Runs the chart's pods in network namespaces, and disturbs them with seeded random acts while a client writes.

After each act, the cluster must have one voter per pod without any command, and each pod must have all acknowledged writes.
The seed determines the acts and their targets, but not the timing.
"""

from __future__ import annotations

import argparse
import os
import shlex
import signal
import statistics
import sys
import time
import traceback
from collections import defaultdict
from pathlib import Path

from api import CHART, NAMESPACE, run
from control import API_HOST, API_HOST_IPV6, MANIFESTS, PASSWORD, USERS, Simulated
from kubelet import SimulatedKubelet
from chart_procedures import Operator
from node_control import NodeControl, NodeKubelet
from node_procedures import NodeOperator


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/kubernetes acts", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=20, help="number of random acts")
    parser.add_argument("--first", default="", metavar="ACT,...", help="acts before the random acts, from cluster.py, chart_procedures.py and, on real nodes, node_procedures.py")
    parser.add_argument("--disasters", action="store_true", help="finally lose a majority and all volumes, and recover")
    source = parser.add_mutually_exclusive_group()
    source.add_argument("--chart", action="store_true", help="use the chart with TLS and authentication instead of kubernetes.yaml (needs helm)")
    source.add_argument("--nodes", action="store_true", help=argparse.SUPPRESS)
    source.add_argument("--etcd", type=Path, metavar="DIR", help="run etcd and etcdctl from this directory, with scripted member commands")
    parser.add_argument("--upgrade", type=Path, metavar="PATH", help="start with this earlier kubernetes.yaml or chart, then upgrade")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a value of the chart")
    parser.add_argument("--users", action="store_true", help="let the Job of the chart create a user")
    parser.add_argument("--ipv6", action="store_true", help="give the pods only IPv6 addresses")
    parser.add_argument("--openshift", action="store_true", help="render the chart for OpenShift")
    options = parser.parse_args()
    if (options.set or options.users or options.openshift) and not (options.chart or options.nodes):
        parser.error("--set, --users and --openshift need the chart")
    if options.nodes and "STATE" not in os.environ:
        parser.error("real nodes need `scripts/kubernetes nodes acts`")
    if options.nodes and (options.ipv6 or options.openshift):
        parser.error("--ipv6 and --openshift need the simulated control plane")
    return options


def simulate(options: argparse.Namespace, work: Path, source: Path, values: list[str]) -> Operator:
    run("mount", "-t", "tmpfs", "run", "/run")
    host, subnet = (API_HOST_IPV6, "64 nodad") if options.ipv6 else (API_HOST, "16")
    run("ip", "-batch", "-", text=f"link set lo up\nlink add pods address 02:00:00:00:00:01 up type bridge\naddress add {host}/{subnet} dev pods\n")
    programs = {"metcd": Path(os.environ["METCD_BIN"])}
    if options.etcd:
        programs = {name: options.etcd / name for name in ["etcd", "etcdctl"]}
    control = Simulated(work, host, source, options.openshift)
    return Operator(control, SimulatedKubelet(work, control, programs, {"METCD__SERVER__DRAIN": "0s"}), values, options.seed)


def test(options: argparse.Namespace, work: Path) -> None:
    source = CHART if options.chart or options.nodes else MANIFESTS
    if options.etcd:
        source = Path(__file__).with_name("etcd.yaml")
    values = options.set + USERS * options.users
    cluster: Operator
    if options.nodes:
        control = NodeControl(work, options.upgrade or source)
        cluster = NodeOperator(control, NodeKubelet(work, control), values, options.seed)
    else:
        cluster = simulate(options, work, options.upgrade or source, values)
    if options.upgrade:
        cluster.wait("three voters", cluster.is_healed)
        cluster.wait_for_write()
        cluster.control.source = source
        cluster.change()
    else:
        cluster.assert_recorded_before_creation()
    cluster.wait("three voters", cluster.is_healed)
    if options.users:
        login = f"METCD_TOKEN=$(metcd --timeout 60s login alice <<<{shlex.quote(PASSWORD)}) metcd put app/a 1"
        command = ["bash", "-ec", f"export METCD_ENDPOINTS=$CLIENT_URL METCD_CACERT=/run/metcd/tls/ca.crt; {login}"]
        # On a busy machine, one failed probe can remove the name of the Service.
        cluster.wait("a write of alice", lambda: cluster.kubelet.members()[0].execute(command).returncode == 0)
    if not options.etcd:
        cluster.assert_platform()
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
    # With simulated pods, this is the first process of its namespace, so its exit stops them.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        test(options, work)
    except BaseException:
        traceback.print_exc()
        for log in sorted(work.glob(f"../node*/log/pods/{NAMESPACE}_*/*/*.log" if options.nodes else "*.log")):
            lines = [line for line in log.read_text().splitlines() if "slow request" not in line]
            print(f"==== {log}", *lines[-12:], sep="\n", file=sys.stderr)
        print(f"FAILED with seed {options.seed}", file=sys.stderr, flush=True)
        os._exit(1)
    os._exit(0)


if __name__ == "__main__":
    main()
