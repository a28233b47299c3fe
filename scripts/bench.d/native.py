"""gRPC scenarios with etcd's benchmark tool. Build the tool and etcd 3.7 with `tests/compat/etcd-tools FOLDER`, and add FOLDER to the PATH."""

import re
import resource
import shutil
import subprocess

# 64 clients that share connections as the goroutines of a program do.
CLIENTS = ["--conns", "8", "--clients", "64"]
VALUE = ["--key-size", "16", "--val-size", "256", "--key-space-size", "100000"]


def run(cluster, arguments, total):
    """Runs the benchmark tool and returns its output."""
    program = shutil.which("benchmark")
    if not program:
        raise SystemExit("etcd's benchmark is not on the PATH: tests/compat/etcd-tools FOLDER builds it")
    endpoint = cluster.leader().removeprefix("http://")
    done = subprocess.run([program, "--endpoints", endpoint, *arguments, *total], capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(f"benchmark failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def figures(printed):
    """The last summary of an output: requests/s, p50 and p99 in ms."""
    def last(pattern):
        found = re.findall(pattern, printed)
        if not found:
            raise SystemExit("unexpected output of benchmark:\n" + printed)
        return float(found[-1])

    errors = re.findall(r"\[(\d+)\]\s", printed.partition("Error distribution")[2])
    return {
        "rate": last(r"Requests/sec:\s+([\d.]+)"),
        "p50_ms": 1e3 * last(r"50% in ([\d.]+) secs"),
        "p99_ms": 1e3 * last(r"99% in ([\d.]+) secs"),
        "errors": sum(map(int, errors)),
    }


def children_cpu_s():
    """Returns the CPU time of exited child processes, which excludes the running servers."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def load(*arguments, clients=CLIENTS, calibration=10000):
    """Returns a scenario whose request count is calibrated on the first measured server."""

    def scenario(cluster, measured, seconds):
        if arguments[0] != "put":
            run(cluster, [*CLIENTS, "put", *VALUE], ["--total", "20000"])
            cluster.prepare_reads()
        rate = figures(run(cluster, [*clients, *arguments], ["--total", str(calibration)]))["rate"]
        total = max(1000, int(rate * seconds))
        before = children_cpu_s()
        result = measured(cluster, lambda: figures(run(cluster, [*clients, *arguments], ["--total", str(total)])))
        # CPU time of the load generator per 1,000 requests. The generator shares the cores with the servers.
        result["generator_ms"] = 1e6 * (children_cpu_s() - before) / total
        return result

    return scenario


def watch_latency(cluster, measured, seconds):
    """Measures the latency from a put to 100 watchers of its key, at 1,000 puts per second."""
    arguments = ["watch-latency", "--put-rate", "1000", "--val-size", "256"]
    return measured(cluster, lambda: figures(run(cluster, arguments, ["--put-total", str(1000 * seconds)])))


SCENARIOS = {
    "grpc-put-1": load("put", *VALUE, clients=["--conns", "1", "--clients", "1"], calibration=500),
    "grpc-put-64": load("put", *VALUE),
    "grpc-range-64": load("range", "k000000000000001"),
    "grpc-txn-mixed-64": load("txn-mixed", *VALUE, "--limit", "10"),
    "grpc-keepalive-64": load("lease-keepalive"),
    "grpc-watch-latency": watch_latency,
    # The baseline is a server that returns a minimal response immediately.
    "one-grpc-range-64-axum": load("range", "k000000000000001"),
    "one-grpc-keepalive-64-axum": load("lease-keepalive"),
}
