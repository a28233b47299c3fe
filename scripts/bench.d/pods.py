"""Scenarios with objects of the size of Kubernetes pods, over gRPC. tests/compat/pods generates the load."""

import json
import os
import subprocess
from functools import partial

import generator
from clusters import Cluster
from generator import Result

OBJECTS = int(os.environ.get("PODS_OBJECTS", "20000"))


def run(cluster: Cluster, _seconds: int, *, is_random: bool) -> Result:
    """Adds the CPU time of all members, the peak memory of the largest member and the mean of the disk writes."""
    members = range(cluster.nodes)
    endpoints = ",".join(cluster.url(index) for index in members)
    command = [generator.build("pods"), f"-endpoints={endpoints}", f"-objects={OBJECTS}", f"-random={is_random}"]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if done.returncode:
        raise SystemExit(f"{cluster.name}: the load generator exited with status {done.returncode}")
    return {
        **json.loads(done.stdout),
        "cpu_s": cluster.usage()[0],
        "peak_mb": max(cluster.peak_rss(index) for index in members) / 1e6,
        "written_mb": sum(cluster.written_bytes(index) for index in members) / cluster.nodes / 1e6,
    }


SCENARIOS = {"pods": (3, partial(run, is_random=False)), "pods-random": (3, partial(run, is_random=True))}
