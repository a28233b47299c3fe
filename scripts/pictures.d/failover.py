"""Plots successful writes of metcd and etcd during a leader crash. Arguments: the metcd binary and the output file."""

import math
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from types import SimpleNamespace

from clusters import Etcd, Metcd
from faults import WRITERS, Writers

RUNS = 5
# Seconds before and after the crash, and per data point.
BEFORE, AFTER, BUCKET = 2, 10, 0.2
# Mean pause before each write. Both servers get the same load, well below their capacity.
PAUSE = 0.06
# Edges of the plot area in pixels.
LEFT, RIGHT, TOP, BOTTOM = 60, 740, 64, 264


def measure(server, binary):
    """Returns the longest pause of any writer, the number of errors, and the write rate of each bucket."""

    class Paced(server):
        def put_request(self, key):
            time.sleep(PAUSE * random.uniform(0.5, 1.5))
            return super().put_request(key)

    options = SimpleNamespace(bin=binary, wal="sled", store="memory")
    with tempfile.TemporaryDirectory() as directory, Paced(3, f"{directory}/cluster", options) as cluster:
        leader = cluster.leader_index
        with Writers(cluster, [cluster.url(index) for index in range(3) if index != leader]) as writers:
            time.sleep(BEFORE + 2)
            if cluster.find_leader() != leader:
                raise SystemExit(f"{server.name}: the leader changed before the crash: repeat on an idle machine")
            crash, errors_before = time.monotonic(), len(writers.errors)
            cluster.kill(leader)
            time.sleep(AFTER)
    counts = Counter((at - crash + BEFORE) // BUCKET for times in writers.completed for at in times)
    pause, errors = writers.longest_gap(crash, math.inf), len(writers.errors) - errors_before
    print(f"{server.name}: longest pause {pause:.2f} s, {errors} errors", flush=True)
    return pause, errors, [counts[bucket] / BUCKET for bucket in range(round((BEFORE + AFTER) / BUCKET))]


def version(binary):
    return re.search(r"\d+\.\d+\.\d+", subprocess.check_output([binary, "--version"], text=True))[0]


def plot(series):
    """Yields the lines of the SVG file."""
    maximum = 250 * math.ceil(max(max(rates) for _, _, rates in series.values()) / 250)

    def x(seconds):
        return round(LEFT + (RIGHT - LEFT) * (seconds + BEFORE) / (BEFORE + AFTER))

    def y(rate):
        return round(BOTTOM - (BOTTOM - TOP) * rate / maximum)

    yield '<svg xmlns="http://www.w3.org/2000/svg" width="760" height="356" viewBox="0 0 760 356" font-family="sans-serif" font-size="12">'
    yield '<rect width="760" height="356" fill="#fff"/>'
    yield f'<text x="{LEFT}" y="22" font-size="15" font-weight="bold">Successful writes per second during a leader crash</text>'
    for rate in range(0, maximum + 1, 250):
        yield f'<path d="M{LEFT} {y(rate)}H{RIGHT}" stroke="#ddd"/><text x="{LEFT - 8}" y="{y(rate) + 4}" text-anchor="end">{rate:,}</text>'
    for second in range(-BEFORE, AFTER + 1):
        yield f'<text x="{x(second)}" y="{BOTTOM + 18}" text-anchor="middle">{second}</text>'
    yield f'<path d="M{x(0)} {TOP}V{BOTTOM}" stroke="#555"/>'
    yield f'<text x="400" y="{BOTTOM + 38}" text-anchor="middle">Seconds after SIGKILL of the leader</text>'
    styles = ('stroke="#0b62c4"', 'stroke="#c85a00" stroke-dasharray="5 3"')
    for left, style, (name, (pause, errors, rates)) in zip((LEFT, 400), styles, series.items()):
        points = " ".join(f"{x((bucket + 0.5) * BUCKET - BEFORE)},{y(rate)}" for bucket, rate in enumerate(rates))
        yield f'<path d="M{left} 42h22M{points}" fill="none" stroke-width="2" {style}/>'
        yield f'<text x="{left + 28}" y="46">{name}: longest pause {pause:.1f} s, {errors} errors</text>'
    yield f'<text x="{LEFT}" y="328" fill="#555">3 members on one machine, default timeouts, median of {RUNS} runs. {WRITERS} rate-limited writers use the followers.</text>'
    yield f'<text x="{LEFT}" y="345" fill="#555">Each writer waits for its response (HTTP/1.1, JSON gateway for etcd, client timeout 30 s).</text>'
    yield "</svg>"


def main(binary, output):
    series = {}
    for server, program in ((Metcd, os.path.abspath(binary)), (Etcd, "etcd")):
        series[f"{server.name} {version(program)}"] = sorted(measure(server, program) for _ in range(RUNS))[RUNS // 2]
    svg = "\n".join(plot(series))
    with open(output, "w") as file:
        print(svg, file=file)


if __name__ == "__main__":
    main(*sys.argv[1:])
