"""The CPU time of the client plus one member, for each job through each interface. Each cell includes the start of its client.

The libraries run in interfaces_driver.py and examples/interfaces.rs. Both take JOB KEY COUNT, and read a value, the first revision of a
watch or JSON lines of keys from standard input.
Only the command line has an import and a sync, so the other interfaces send equivalent transactions. `mirror` and `run` are compared with
the `export` of the same keys.
"""

import base64
import json
import os
import random
import re
import resource
import shlex
import shutil
import statistics
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from clusters import ROOT, Cluster, Etcd, get
from launcher import Process

PYTHON = Path(ROOT, os.environ.get("CARGO_TARGET_DIR", "target"), "tools/python.d/bin/python")
DRIVER = Path(__file__).with_name("interfaces_driver.py")
# The interfaces of one language are compared with each other.
LANGUAGES = {"curl": "C", "cli": "Rust", "export": "Rust", "rust": "Rust", "python": "Python", "asyncio": "Python", "etcdctl": "Go"}
# etcd's default limit of the operations in a transaction.
BATCH = 128
# A cell reports the median of this many runs. Cells that use more than ENOUGH_SECONDS of CPU time have fewer runs.
RUNS = 7
ENOUGH_SECONDS = 0.7
TIMEOUT = 300
Entries = dict[str, str]


class Command(NamedTuple):
    words: list[str]
    input: str = ""
    # The command does not exit. It is stopped when it has printed this text.
    until: str = ""


class Task(NamedTuple):
    """A job on keys that exist already, or that no other task uses."""

    commands: dict[str, Command]
    is_correct: Callable[[str], bool]


def call(cluster: Cluster, method: str, body: dict[str, Any]) -> Any:
    """Calls etcd's JSON gateway, which both servers have."""
    return json.loads(get(f"{cluster.url(0)}/v3/kv/{method}", timeout=TIMEOUT, data=json.dumps(body).encode()))


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def read(cluster: Cluster, prefix: str) -> Any:
    return call(cluster, "range", {"key": encoded(prefix), "range_end": encoded(prefix + "~")})


def revision(cluster: Cluster) -> int:
    return int(read(cluster, "none")["header"]["revision"])


def contains(cluster: Cluster, prefix: str, entries: Entries) -> bool:
    """Returns whether a prefix has exactly these keys and values."""
    stored = {kv["key"]: kv["value"] for kv in read(cluster, prefix).get("kvs", [])}
    return stored == {encoded(key): encoded(value) for key, value in entries.items()}


def generate(prefix: str, count: int, size: int = 100) -> Entries:
    return {f"{prefix}k{number:06}": f"v{number:06}".ljust(size, "x") for number in range(count)}


def tokens(output: str) -> list[str]:
    """Returns the generated keys, without their prefix, and the values in any output format."""
    return re.findall(r"\b[kv]\d{6}x*\b", output)


def shows(entries: Entries) -> Callable[[str], bool]:
    expected = [token for key, value in entries.items() for token in (key.rpartition("/")[2], value)]
    return lambda output: tokens(output) == expected


def batches(entries: Entries, size: int = BATCH) -> list[Entries]:
    items = list(entries.items())
    return [dict(items[start : start + size]) for start in range(0, len(items), size)]


def fill(cluster: Cluster, entries: Entries, per_revision: int = BATCH) -> None:
    def write(batch: Entries) -> None:
        call(cluster, "txn", {"success": [{"request_put": {"key": encoded(key), "value": encoded(value)}} for key, value in batch.items()]})

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(write, batches(entries, per_revision)))


def json_lines(entries: Entries) -> str:
    return "".join(json.dumps({"key": key, "value": value}) + "\n" for key, value in entries.items())


def puts(entries: Entries) -> list[dict[str, Entries]]:
    return [{"put": {"key": key, "value": value}} for key, value in entries.items()]


def rust_driver(binary: str) -> Path:
    return Path(binary).resolve().parent / "examples/interfaces"


def libraries(cluster: Cluster, job: str, key: str, count: int, text: str = "") -> dict[str, Command]:
    programs: dict[str, list[Any]] = {
        "rust": [rust_driver(cluster.options.bin)],
        "python": [PYTHON, DRIVER, "sync"],
        "asyncio": [PYTHON, DRIVER, "asyncio"],
    }
    return {name: Command([*map(str, program), job, key, str(count)], text) for name, program in programs.items()}


def curl(*arguments: str) -> list[str]:
    return ["curl", "--disable", "--silent", "--show-error", "--fail", "--noproxy", "*", *arguments]


def cli(cluster: Cluster, *arguments: str) -> list[str]:
    return [os.path.abspath(cluster.options.bin), "--timeout", "60s", *arguments]


def etcdctl(cluster: Cluster, *arguments: str) -> list[str]:
    return ["etcdctl", "--endpoints", cluster.url(0), "--command-timeout", "60s", *arguments]


def repeated_url(cluster: Cluster, key: str, count: int) -> str:
    """curl expands the range, and sends all requests on one connection."""
    return f"{cluster.url(0)}/{key}?timeout=[30001-{30000 + count}]ms"


def gets(cluster: Cluster, prefix: str, count: int, size: int) -> Iterator[Task]:
    fill(cluster, entries := generate(prefix, 1, size))
    ((key, value),) = entries.items()
    commands = {"curl": Command(curl("--write-out", "\n", repeated_url(cluster, key, count))), **libraries(cluster, "get", key, count)}
    if count == 1:
        commands |= {"cli": Command(cli(cluster, "get", key)), "etcdctl": Command(etcdctl(cluster, "get", "--print-value-only", key))}
    else:
        commands["cli"] = Command(cli(cluster, "shell"), f"get {key}\n" * count)
    while True:
        yield Task(commands, lambda output: output.split() == [value] * count)


def fresh(create: Callable[..., Task]) -> Callable[..., Iterator[Task]]:
    """Gives each run of a job that writes its own prefix."""
    return lambda cluster, prefix, *sizes: (create(cluster, f"{prefix}{number}/", *sizes) for number in range(1 << 62))


def put(cluster: Cluster, prefix: str, count: int, size: int) -> Task:
    ((key, value),) = generate(prefix, 1, size).items()
    before = revision(cluster)
    commands = {
        "curl": Command(curl("-X", "PUT", "--data-binary", "@-", repeated_url(cluster, key, count)), value),
        **libraries(cluster, "put", key, count, value),
    }
    if count == 1:
        commands |= {"cli": Command(cli(cluster, "put", key, "-"), value), "etcdctl": Command(etcdctl(cluster, "put", key), value)}
    else:
        commands["cli"] = Command(cli(cluster, "shell"), f"set {key} {value}\n" * count)
    return Task(commands, lambda _: contains(cluster, prefix, {key: value}) and revision(cluster) == before + count)


def lists(cluster: Cluster, prefix: str, count: int) -> Iterator[Task]:
    fill(cluster, entries := generate(prefix, count))
    commands = {
        "curl": Command(curl("-H", "Accept: application/x-ndjson", f"{cluster.url(0)}/v1/kv?prefix={prefix}")),
        "cli": Command(cli(cluster, "ls", "--values", prefix)),
        "etcdctl": Command(etcdctl(cluster, "get", "--prefix", prefix)),
        **libraries(cluster, "list", prefix, count),
    }
    while True:
        yield Task(commands, shows(entries))


def watches(cluster: Cluster, prefix: str, count: int, per_revision: int) -> Iterator[Task]:
    # etcd would otherwise search the history of the earlier inputs too.
    first = str(revision(cluster) + 1)
    fill(cluster, entries := generate(prefix, count), per_revision)
    order = sorted(read(cluster, prefix)["kvs"], key=lambda kv: int(kv["mod_revision"]))
    entries = {key: entries[key] for key in (base64.b64decode(kv["key"]).decode() for kv in order)}
    last = next(reversed(entries.values()))
    url = f"{cluster.url(0)}/v1/watch?prefix={prefix}&from_revision={first}"
    commands = {
        "curl": Command(curl("--no-buffer", "-H", "Accept: application/x-ndjson", url), until=last),
        "cli": Command(cli(cluster, "watch", "--prefix", prefix, "--from-revision", first, "--count", str(count))),
        "etcdctl": Command(etcdctl(cluster, "watch", "--prefix", prefix, "--rev", first), until=last),
        **libraries(cluster, "watch", prefix, count, first),
    }
    while True:
        yield Task(commands, shows(entries))


def txn(cluster: Cluster, prefix: str, count: int, size: int) -> Task:
    entries, before = generate(prefix, count, size), revision(cluster)
    key = next(iter(entries))
    body = json.dumps({"compare": [{"key": key, "target": "version", "op": "=", "value": 0}], "then": puts(entries)})
    script = f'version("{key}") = "0"\n\n' + "".join(f"put {name} {value}\n" for name, value in entries.items()) + "\n\n"
    commands = {
        "curl": Command(curl("--data-binary", "@-", f"{cluster.url(0)}/v1/txn"), body),
        "cli": Command(cli(cluster, "txn"), body),
        "etcdctl": Command(etcdctl(cluster, "txn"), script),
        **libraries(cluster, "txn", key, count, json_lines(entries)),
    }
    return Task(commands, lambda _: contains(cluster, prefix, entries) and revision(cluster) == before + 1)


def lock(cluster: Cluster, prefix: str, count: int) -> Task:
    """A script needs new processes for each acquisition."""
    name, before = f"{prefix}job", revision(cluster)
    url = f"{cluster.url(0)}/v1/locks/{name}"
    scripts = {
        "curl": f'{shlex.join(curl("-X", "DELETE"))} "{url}?fencing_token=$({shlex.join(curl("-d", "holder", f"{url}?raw=true"))})"',
        "cli": shlex.join(cli(cluster, "lock", name, "--", "true")),
        "etcdctl": shlex.join(etcdctl(cluster, "lock", name, "--", "true")),
    }
    commands = {interface: Command(["sh", "-ec", f"{script}\n" * count]) for interface, script in scripts.items()}
    # Each acquisition and each release is one revision. Without a lease of the client, a further one starts the TTL.
    revisions = (before + 2 * count, before + 3 * count)
    return Task(commands | libraries(cluster, "lock", name, count), lambda _: contains(cluster, prefix, {}) and revision(cluster) in revisions)


def load(cluster: Cluster, prefix: str, count: int) -> Task:
    entries = generate(prefix, count)
    lines = json_lines(entries)
    requests = (f'url = "{cluster.url(0)}/v1/txn"\ndata-binary = {json.dumps(json.dumps({"then": puts(batch)}))}\n' for batch in batches(entries))
    commands = {
        "curl": Command(curl("--config", "-"), "next\n".join(f'noproxy = "*"\n{request}' for request in requests)),
        "cli": Command(cli(cluster, "import"), lines + '{"end":true}\n'),
        **libraries(cluster, "import", prefix, count, lines),
    }
    return Task(commands, lambda _: contains(cluster, prefix, entries))


def syncs(cluster: Cluster, prefix: str, count: int, changes: int) -> Iterator[Task]:
    """Each run changes these values, and replaces one key. curl cannot compare the keys."""
    entries = generate(prefix, count)
    fill(cluster, entries)

    def is_synced(_output: str) -> bool:
        return contains(cluster, prefix, entries)

    for number in range(1 << 62):
        entries.popitem()
        entries |= {key: f"changed{number}" for key in [*list(entries)[:changes], f"{prefix}new{number}"]}
        settings = "".join(f"{key.removeprefix(prefix)}={value}\n" for key, value in entries.items())
        commands = {
            "cli": Command(cli(cluster, "sync", "-", "--format", "env", "--prefix", prefix), settings),
            **libraries(cluster, "sync", prefix, count, json_lines(entries)),
        }
        yield Task(commands, is_synced)


def mirrors(cluster: Cluster, prefix: str, count: int) -> Iterator[Task]:
    """Each run writes the first state to a new directory."""
    fill(cluster, entries := generate(prefix, count))
    directory = Path(cluster.directory, "files")
    flags = ["--prefix", prefix, "--directory", str(directory)]
    commands = {"cli": Command(cli(cluster, "mirror", "--once", *flags)), "export": Command(cli(cluster, "export", *flags))}

    def has_files(_output: str) -> bool:
        files = {prefix + file.name: file.read_text() for file in directory.glob("[!.]*")}
        shutil.rmtree(directory)
        return files == entries

    while True:
        yield Task(commands, has_files)


def runs(cluster: Cluster, prefix: str, count: int) -> Iterator[Task]:
    """The time includes `env`, which prints the variables."""
    fill(cluster, entries := generate(prefix, count))
    commands = {"cli": Command(cli(cluster, "run", "--prefix", prefix, "--", "env")), "export": Command(cli(cluster, "export", prefix))}
    while True:
        yield Task(commands, shows(entries))


def registers(cluster: Cluster, prefix: str, count: int) -> Iterator[Task]:
    """Adds one key to a registry of `count` keys. The time includes the program, a `metcd watch` that exits when it sees the key."""
    fill(cluster, entries := generate(prefix, count))
    ((key, value),) = (entry := generate(f"{prefix}new/", 1)).items()
    words = cli(cluster, "register", key, value, "--", *cli(cluster, "watch", key, "--initial", "--count", "1"))
    while True:
        yield Task({"cli": Command(words)}, lambda output: shows(entry)(output) and contains(cluster, prefix, entries))


# The tasks of each job, and their arguments for each input.
JOBS: dict[str, tuple[Callable[..., Iterator[Task]], dict[str, tuple[int, ...]]]] = {
    "get": (gets, {"100 bytes": (1, 100), "1 MB": (1, 1_000_000), "2,000 times": (2000, 100)}),
    "put": (fresh(put), {"100 bytes": (1, 100), "1 MB": (1, 1_000_000), "2,000 times": (2000, 100)}),
    "list": (lists, {"10 keys": (10,), "100,000 keys": (100_000,)}),
    "watch": (watches, {"10 events": (10, 1), "10,000 revisions": (10_000, 1), "100,000 events": (100_000, BATCH)}),
    "txn": (fresh(txn), {"2 puts": (2, 100), "128 puts of 7 kB": (BATCH, 7000)}),
    "lock": (fresh(lock), {"once": (1,), "100 times": (100,)}),
    "import": (fresh(load), {"10 keys": (10,), "100,000 keys": (100_000,)}),
    "sync": (syncs, {"1 of 10 keys": (10, 1), "100 of 100,000 keys": (100_000, 100)}),
    "mirror": (mirrors, {"10 keys": (10,), "10,000 keys": (10_000,)}),
    "run": (runs, {"10 keys": (10,), "10,000 keys": (10_000,)}),
    "register": (registers, {"among 10 keys": (10,), "among 10,000 keys": (10_000,)}),
}
# These jobs need only the program.
ONLY_COMMANDS = {"mirror", "run", "register"}


def cpu_seconds(cluster: Cluster) -> float:
    """Returns the CPU time of the member and of all clients that have exited."""
    clients = resource.getrusage(resource.RUSAGE_CHILDREN)
    # This is `clock_getcpuclockid`. The times in /proc have a resolution of 10 ms.
    return clients.ru_utime + clients.ru_stime + time.clock_gettime(~cluster.processes[0].pid << 3 | 2)


def environment(cluster: Cluster) -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("METCD_", "ETCDCTL_", "PYTHONDONT"))}
    # An installed package has its bytecode too. PYTHONPATH can select another version of the package.
    python = {"PYTHONPATH": os.path.join(ROOT, "clients/python/src"), "PYTHONPYCACHEPREFIX": os.path.join(cluster.directory, "../bytecode")}
    return python | inherited | {"METCD_ENDPOINTS": cluster.url(0)}


def execute(cluster: Cluster, command: Command) -> tuple[float, str]:
    """Returns the CPU seconds and the output of a command."""
    source = Path(cluster.directory, "input")
    source.write_text(command.input)
    output, last, has_ended = bytearray(), command.until.encode(), False
    before = cpu_seconds(cluster)
    with source.open() as stdin, Process(command.words, is_group=True, stdin=stdin, stdout=subprocess.PIPE, env=environment(cluster)) as client:
        assert client.stdout
        deadline = threading.Timer(TIMEOUT, client.stop)
        deadline.start()
        try:
            while not has_ended and (chunk := os.read(client.stdout.fileno(), 1 << 20)):
                output += chunk
                has_ended = bool(last) and last in output[-len(chunk) - len(last) :]
            if has_ended:
                client.stop()
            elif client.wait():
                raise SystemExit(f"{shlex.join(command.words)[:300]} exited with {client.returncode}")
        finally:
            deadline.cancel()
    return cpu_seconds(cluster) - before, output.decode()


def run(job: str, cluster: Cluster, _seconds: int) -> dict[str, float]:
    """Returns the milliseconds by `INPUT/INTERFACE`."""
    create, inputs = JOBS[job]
    is_etcd = isinstance(cluster, Etcd)
    if not is_etcd and job not in ONLY_COMMANDS:
        subprocess.run([PYTHON, "-c", "import metcd"], env=environment(cluster), check=True)
    figures: dict[str, float] = {}
    if is_etcd and job in ONLY_COMMANDS:
        return figures
    for number, (label, sizes) in enumerate(inputs.items()):
        tasks = create(cluster, f"{job}{number}/", *sizes)
        task = next(tasks)
        interfaces = [name for name in LANGUAGES if name in task.commands and (name == "etcdctl") == is_etcd]
        # Each run leaves its keys and its background work to the next one.
        random.shuffle(interfaces)
        for interface in interfaces:
            times: list[float] = []
            while len(times) < RUNS and sum(times) < ENOUGH_SECONDS:
                seconds, output = execute(cluster, task.commands[interface])
                if not task.is_correct(output):
                    raise SystemExit(f"{job} ({label}) has a wrong result through {interface}. Its output starts with {output[:300]!r}")
                times.append(seconds)
                task = next(tasks)
            figures[f"{label}/{interface}"] = 1000 * statistics.median(times)
    return figures


def prepare(options: Any, names: list[str]) -> None:
    if SCENARIOS.keys() & names <= {f"interfaces-{job}" for job in ONLY_COMMANDS}:
        return
    if not PYTHON.exists():
        raise SystemExit(f"{PYTHON} is not installed: scripts/test-tools")
    for binary in filter(None, (options.bin, options.other_bin)):
        if not rust_driver(binary).exists():
            raise SystemExit(f"{rust_driver(binary)} is not built: add `--bins --example interfaces` to the build of {binary}")
    for tool in ["curl", *(["etcdctl"] if shutil.which("etcd") and not options.other_bin else [])]:
        if not shutil.which(tool):
            raise SystemExit(f"{tool} is not on the PATH")


def report(name: str, results: dict[str, list[dict[str, float]]]) -> None:
    """Prints each cell with its ratios to the best interface of its language, to etcdctl on etcd and to --other-bin."""
    cells = {
        (who, *key.split("/")): [result[key] for result in rounds] for who, rounds in results.items() for key in rounds[0] if "/" in key
    }
    medians = {cell: statistics.median(values) for cell, values in cells.items()}
    for label in JOBS[name.removeprefix("interfaces-")][1]:
        for (who, of_input, interface), values in sorted(cells.items()):
            if of_input != label:
                continue
            median = medians[who, label, interface]
            rivals = [other for other in LANGUAGES if LANGUAGES[other] == LANGUAGES[interface] and (who, label, other) in medians]
            best = min(rivals, key=lambda other: medians[who, label, other])
            bases = {best: (who, label, best), "etcdctl": ("etcd", label, "etcdctl"), "other": ("other", label, interface)}
            ratios = [f"{median / medians[cell]:.2f} of {base}" for base, cell in bases.items() if cell in medians and cell != (who, label, interface)]
            spread = f"({min(values):.1f}..{max(values):.1f})"
            print(f"{name} {label:19} {who:7} {interface:7} {median:7.1f} ms {spread:17} {', '.join(ratios)}".rstrip(), flush=True)


SCENARIOS = {f"interfaces-{job}": (1, partial(run, job)) for job in JOBS}
