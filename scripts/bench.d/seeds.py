"""Runs the seeded trials of `scripts/bench --scenario impaired --seeds`, and prints their verdicts."""

import argparse
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path

import trial
from hosts import PROGRAMS, isolated, require
from schedules import schedule_of
from verdict import BUILD, ETCD, PREVIOUS, WRONG_RESULTS, Report, Tally, Verdict, judge

# Above this mean wait for a processor, the machine itself causes losses. A round of 120 renewals then misses its TTL.
OVERLOAD_DELAY_MS = 10


class IncompleteTrial(Exception):
    pass


def parse(text: str) -> list[int]:
    seeds: list[int] = []
    for part in text.split(","):
        bounds = re.fullmatch(r"(\d+)(?:-(\d+))?", part)
        if not bounds or int(bounds[1]) > int(bounds[2] or bounds[1]):
            raise argparse.ArgumentTypeError(f"{part!r} is neither a number nor a range such as 1-30")
        seeds += range(int(bounds[1]), int(bounds[2] or bounds[1]) + 1)
    return list(dict.fromkeys(seeds))


def listing(seeds: list[int]) -> str:
    return "\n".join(str(schedule_of(seed)) for seed in seeds)


def say(text: str) -> None:
    """Keeps the lines of concurrent seeds apart."""
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


class Comparison:
    def __init__(self, options: argparse.Namespace, bystanders: str) -> None:
        self.options, self.bystanders = options, bystanders
        self.programs = {BUILD: options.bin, PREVIOUS: options.other_bin}
        self.overloaded_seeds: set[int] = set()
        # The previous release is first, because its runs are cheaper.
        self.controls = [*([PREVIOUS] if options.other_bin else []), ETCD]
        self.has_rocksdb = all(b"rocksdb" in subprocess.check_output([os.path.realpath(path), "version"]) for path in self.programs.values() if path)
        if not self.has_rocksdb and not options.store:
            say("!!! NOT TESTED: the RocksDB store, which a program lacks. Its seeds use the sled store")

    def store_of(self, seed: int) -> str:
        drawn = schedule_of(seed).store
        return self.options.store or ("sled" if drawn == "rocksdb" and not self.has_rocksdb else drawn)

    def run_once(self, seed: int, server: str, logs: Path) -> Report:
        flags = []
        if server != ETCD:
            flags = [f"--metcd={os.path.realpath(self.programs[server])}", f"--store={self.store_of(seed)}", f"--wal={self.options.wal}"]
        # A busy host can exceed a timeout of the setup.
        for _ in range(2):
            begun = time.monotonic()
            directory = Path(tempfile.mkdtemp(prefix=f"{server}-{time.strftime('%H%M%S')}-", dir=logs))
            output = isolated(trial.__file__, [str(seed), str(directory), self.bystanders, *flags])
            remove_data(directory)
            if output:
                break
            say(f"       seed {seed} on {server}: the run did not complete")
        else:
            raise IncompleteTrial(f"the run on {server} did not complete")
        report = {kind: Tally(**tally, is_request=part == "requests") for part in ("holdings", "requests") for kind, tally in output[part].items()}
        failures = ", ".join(f"{tally.failed} of {tally.total} {kind}" for kind, tally in report.items() if tally.failed)
        cost = f"{time.monotonic() - begun:.0f} s, CPU {output['cpu_seconds']:.0f} s, delay {output['delay_ms']:.0f} ms"
        say(f"       seed {seed} on {server} ({cost}): {failures or 'no failures'}")
        if output["delay_ms"] > OVERLOAD_DELAY_MS:
            self.overloaded_seeds.add(seed)
        return report

    def run_seed(self, seed: int) -> Verdict | None:
        """Returns None if the runs permit no verdict."""
        logs = Path(tempfile.mkdtemp(prefix=f"metcd-seed-{seed}-", dir=self.options.dir)).resolve()
        try:
            verdict = judge(schedule_of(seed), self.controls, self.options.rounds, lambda server: self.run_once(seed, server, logs))
            # A control that the machine has harmed can hide a fault. A build that needs no control has passed in spite of the overload.
            if not verdict.findings and len(verdict.reports) > 1 and seed in self.overloaded_seeds:
                say(f"UNSURE seed {seed}: the machine was overloaded. Repeat it with fewer jobs or less other work")
                shutil.rmtree(logs)
                return None
            for control in self.controls:
                if self.options.all_controls and control not in verdict.reports:
                    verdict.reports[control] = [self.run_once(seed, control, logs)]
        except IncompleteTrial as error:
            self.report_failure(seed, [str(error)], logs)
            return None
        if verdict.findings:
            self.report_failure(seed, explain(verdict), logs)
        else:
            say(f"ok     seed {seed}")
            shutil.rmtree(logs)
        return verdict

    def report_failure(self, seed: int, reasons: list[str], logs: Path) -> None:
        options = self.options
        command = ["scripts/bench", "--scenario", "impaired", "--seeds", str(seed), "--bin", options.bin]
        command += ["--other-bin", options.other_bin] if options.other_bin else []
        command += ["--store", self.store_of(seed), "--wal", options.wal, "--rounds", str(options.rounds)]
        say("\n  ".join([f"FAILED {schedule_of(seed)}", *reasons, f"The logs are in {logs}. To repeat: {shlex.join(command)}"]))


def remove_data(directory: Path) -> None:
    for path in directory.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        elif path.suffix != ".log":
            path.unlink()


def explain(verdict: Verdict) -> list[str]:
    if verdict.has_wrong_result():
        return [f"{tally.failed} {WRONG_RESULTS}. First error: {tally.error}" for tally in verdict.tallies(BUILD, WRONG_RESULTS) if tally.failed]
    lines = []
    for finding in verdict.findings:
        own, other = (verdict.tallies(server, finding.kind) for server in (BUILD, finding.control))
        counts = f"{[tally.failed for tally in own]} of {own[0].total} failed, on {finding.control} {[tally.failed for tally in other]}"
        lines.append(f"{finding.kind}: {counts}. First error: {own[0].error}")
    return lines


def run(options: argparse.Namespace, bystanders: str) -> int:
    """Returns the exit code."""
    require([*PROGRAMS, "etcd", "etcdctl"])
    if os.geteuid():
        raise SystemExit("the trials require root, because they create namespaces")
    if options.other_bin and not os.path.exists(options.other_bin):
        raise SystemExit(f"{options.other_bin} does not exist: --other-bin is the program of the previous release")
    if not options.other_bin:
        say("!!! NOT TESTED: the comparison with the previous release. Pass its program in --other-bin")
    if options.dir:
        os.makedirs(options.dir, exist_ok=True)
    with ThreadPoolExecutor(options.jobs) as jobs:
        verdicts = dict(zip(options.seeds, jobs.map(Comparison(options, bystanders).run_seed, options.seeds), strict=True))
    if options.json:
        results = {seed: verdict and asdict(verdict) for seed, verdict in verdicts.items()}
        Path(options.json).write_text(json.dumps({"options": vars(options), "seeds": results}, indent=1))
    failed = [str(seed) for seed, verdict in verdicts.items() if not verdict or verdict.findings]
    say(f"{len(verdicts) - len(failed)} of {len(verdicts)} seeds passed" + (f". Failed or unsure: {','.join(failed)}" if failed else ""))
    return 1 if failed else 0
