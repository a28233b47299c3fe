"""Plots the update latency of metcd and etcd during leader crashes and snapshots. Arguments: the JSON file of scripts/bench and the output file."""

import json
import math
import sys
from collections.abc import Iterator
from typing import Any

Result = dict[str, Any]

SCENARIO = "heartbeats-kills-snapshot"
COLORS = {"metcd": "#0b62c4", "etcd": "#c85a00"}
# Labels of the logarithmic axis by milliseconds. The client timeout is 10 s.
TICKS = {1: "1 ms", 10: "10 ms", 100: "100 ms", 1000: "1 s", 10_000: "10 s"}
MIN_MS, MAX_MS = 0.5, 15_000
# Edges of the plot areas, and the height of a plot area with and without its heading, in pixels.
LEFT, RIGHT, TOP, PANEL, PLOT = 60, 740, 86, 186, 140
BOTTOM = TOP + PANEL + PLOT
HEIGHT = BOTTOM + 92
KILL = 'stroke="#555" stroke-dasharray="4 3"'


def x(seconds: float, duration: int) -> float:
    return round(LEFT + (RIGHT - LEFT) * min(seconds / duration, 1), 1)


def snapshot_marker(left: float, top: float) -> str:
    return f'<path d="M{left} {top}l4 7h-8z" fill="#222"/>'


def panel(name: str, result: Result, top: int) -> Iterator[str]:
    """Yields the plot of one server."""
    run, color = result["run"], COLORS[name]

    def y(latency_ms: float) -> float:
        return round(top + PLOT * math.log(MAX_MS / min(max(latency_ms, MIN_MS), MAX_MS)) / math.log(MAX_MS / MIN_MS), 1)

    summary = f"{result['over_100_ms']:,} of {result['updates']:,} updates over 100 ms, {result['failures']:,} failed, maximum {result['max_ms']:,.0f} ms"
    yield f'<text x="{LEFT}" y="{top - 8}"><tspan font-weight="bold" fill="{color}">{name} {run["version"]}</tspan>: {summary}</text>'
    for latency, label in TICKS.items():
        yield f'<path d="M{LEFT} {y(latency)}H{RIGHT}" stroke="#ddd"/><text x="{LEFT - 8}" y="{y(latency) + 4:.1f}" text-anchor="end">{label}</text>'
    yield f'<path d="M{LEFT} {top + PLOT}H{RIGHT}" stroke="#999"/>'
    for second in run["kills_s"]:
        yield f'<path d="M{x(second, run["seconds"])} {top}v{PLOT}" {KILL}/>'
    for key, opacity in (("max_ms", 1), ("p50_ms", 0.4)):
        points = " ".join(f"{x(bucket['start_s'], run['seconds'])},{y(bucket[key])}" for bucket in result["buckets"])
        yield f'<path d="M{points}" fill="none" stroke="{color}" stroke-opacity="{opacity}" stroke-width="1.3" stroke-linejoin="round"/>'
    for second in run["snapshots_s"]:
        yield snapshot_marker(x(second, run["seconds"]), top + PLOT + 2)


def plot(results: dict[str, Result], rounds: int) -> Iterator[str]:
    """Yields the lines of the SVG file. The background is opaque, so that the picture is readable on dark pages."""
    nodes, seconds = results["metcd"]["run"]["nodes"], results["metcd"]["run"]["seconds"]
    yield f'<svg xmlns="http://www.w3.org/2000/svg" width="760" height="{HEIGHT}" viewBox="0 0 760 {HEIGHT}" font-family="sans-serif" font-size="12">'
    yield f'<rect width="760" height="{HEIGHT}" fill="#fff"/>'
    yield f'<text x="{LEFT}" y="22" font-size="15" font-weight="bold">Update latency during leader crashes and snapshots</text>'
    yield f'<path d="M{LEFT} 42h22" stroke="#222" stroke-width="2"/><text x="{LEFT + 28}" y="46">Maximum per 100 ms</text>'
    yield '<path d="M240 42h22" stroke="#222" stroke-width="2" stroke-opacity="0.4"/><text x="268" y="46">Median</text>'
    yield f'<path d="M345 33v18" {KILL}/><text x="355" y="46">SIGKILL of the leader</text>'
    yield snapshot_marker(515, 38) + '<text x="526" y="46">Snapshot completed by a member</text>'
    for position, (name, result) in enumerate(results.items()):
        yield from panel(name, result, TOP + position * PANEL)
    for second in range(0, seconds + 1, 5 * math.ceil(seconds / 60)):
        yield f'<text x="{x(second, seconds)}" y="{BOTTOM + 24}" text-anchor="middle">{second}</text>'
    yield f'<text x="400" y="{BOTTOM + 42}" text-anchor="middle">Due time of the update in seconds</text>'
    runs = f"median of {rounds} runs" if rounds > 1 else "one run"
    yield f'<text x="{LEFT}" y="{BOTTOM + 64}" fill="#555">3 members on one machine, {runs}. {nodes:,} kubelets update their Lease every 10 s over gRPC.</text>'
    yield f'<text x="{LEFT}" y="{BOTTOM + 81}" fill="#555">Logarithmic scale. Latency from the due time to the response or error, client timeout 10 s.</text>'
    yield "</svg>"


def main(measurements: str, output: str) -> None:
    try:
        with open(measurements) as file:
            figures = json.load(file)["figures"][SCENARIO]
        rounds = {name: sorted(figures[name], key=lambda result: result["over_100_ms"]) for name in COLORS}
    except (OSError, ValueError, KeyError) as error:
        raise SystemExit(f"{measurements} has no results of metcd and etcd ({error}): run scripts/bench --scenario {SCENARIO} --json FILE") from error
    svg = "\n".join(plot({name: results[len(results) // 2] for name, results in rounds.items()}, len(rounds["metcd"])))
    with open(output, "w") as file:
        print(svg, file=file)


if __name__ == "__main__":
    main(*sys.argv[1:])
