"""Combines a setup, procedures from the manual and one mistake for each seed, while clients write to every member.

The seed determines the steps, but not their timing. METCD_BIN is the program under test, and METCD_OLD the previous release.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
import time
import traceback
from collections import Counter
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from api import run
from migration import Migration
from operator_steps import Options
from oracles import Fault
from plan import CONVERSION, all_pairs, missing_pairs, plan_of

ALL_SEEDS = range(1, 151)
LOG_LINES = 15


@dataclass
class Result:
    seed: int
    oracles: set[str]
    report: str


def perform(options: Options, is_verbose: bool, seed: int) -> Result:
    plan, work = plan_of(seed), Path(os.environ["WORK"]) / f"seed{seed}"
    work.mkdir()
    manual = Migration(plan, options, work)
    faults, states = [], []
    try:
        for procedure in ["create", *plan.procedures]:
            manual.perform(procedure)
        manual.stop(*manual.machines)
    except Fault as fault:
        faults.append(fault)
    except Exception:  # noqa: BLE001
        faults.append(Fault("the test has failed", traceback.format_exc()))
    for machine in manual.machines:
        if machine.process:
            states.append(f"{machine}: {machine.request('GET', '/readyz?verbose', timeout=3).text.strip()}")
    for machine in manual.machines:
        if machine.process:
            machine.process.kill()
            machine.process.wait()
    faults = list({str(fault): fault for fault in manual.minor_faults + faults}.values())
    lines = [f"{'FAILED' if faults else 'ok'} {seed} in {time.monotonic() - manual.begun:.0f} s: {plan}"]
    if manual.stray_writes:
        lines.append(f"  note: a single member acknowledged {manual.stray_writes} writes before its cluster reached it")
    lines += [f"  fault: {fault}" for fault in faults]
    if faults or is_verbose:
        lines += [f"    {line}" for line in manual.journal[-100:] + states]
    if faults:
        for machine in manual.machines:
            shutil.rmtree(machine.home / "old-disk", ignore_errors=True)
            if machine.log.exists():
                lines += [f"  {machine.log}:", *(f"    {line[:400]}" for line in machine.output().splitlines()[-LOG_LINES:])]
        programs = f"METCD_BIN={options.program}" + (f" METCD_OLD={options.previous}" if options.previous else "")
        lines.append(f"  repeat with: {programs} scripts/kubernetes procedures {seed}")
    else:
        shutil.rmtree(work)
    return Result(seed, {fault.oracle for fault in faults}, "\n".join(lines))


def seed_range(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def has_rocksdb(program: str) -> bool:
    return "rocksdb" in run(program, "version")


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/kubernetes procedures", description=__doc__)
    parser.add_argument("seeds", nargs="*", type=seed_range, default=[ALL_SEEDS], help="seeds or ranges (default: 1-150)")
    parser.add_argument("--jobs", type=int, default=3, help="seeds that run at the same time")
    parser.add_argument("--deadline", type=float, default=90, help="limit of each wait, in seconds")
    parser.add_argument("--list", action="store_true", help="print the plans without running them")
    parser.add_argument("--verbose", action="store_true", help="also print the steps of the seeds that pass")
    arguments = parser.parse_args()
    seeds = sorted({seed for seeds in arguments.seeds for seed in seeds})
    if missing := missing_pairs(ALL_SEEDS):
        sys.exit(f"the seeds 1-150 lack pairs of features: change plan.py: {sorted(missing)}")
    total = len(all_pairs())
    print(f"{len(seeds)} seeds contain {total - len(missing_pairs(seeds))} of {total} pairs of features", flush=True)
    if arguments.list:
        print("\n".join(f"{seed}: {plan_of(seed)}" for seed in seeds))
        return 0

    program, previous = (os.environ.get(name) and os.path.realpath(os.environ[name]) or None for name in ["METCD_BIN", "METCD_OLD"])
    assert program
    results = []
    if not previous and any("previous-release" in plan_of(seed).options for seed in seeds):
        print("!!! NOT TESTED: procedures with the previous release. Set METCD_OLD to its program", file=sys.stderr)
    can_use_rocksdb = all(map(has_rocksdb, filter(None, [program, previous])))
    if not can_use_rocksdb and any(plan_of(seed).engine == "rocksdb" for seed in seeds):
        print("!!! NOT TESTED: procedures with RocksDB. A program lacks it, so these seeds use raft-engine and memory", file=sys.stderr)
    if not shutil.which("etcd") and any(CONVERSION in plan_of(seed).procedures for seed in seeds):
        print("!!! NOT TESTED: procedures with a conversion. etcd is not installed", file=sys.stderr)
    # The first process of a namespace ignores a signal without a handler. Its exit ends all members.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(1))
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    options = Options(program, previous, can_use_rocksdb, arguments.deadline)
    with multiprocessing.Pool(arguments.jobs, maxtasksperchild=1) as pool:
        for result in pool.imap_unordered(partial(perform, options, arguments.verbose), seeds):
            print(result.report, flush=True)
            results.append(result)
        # The end of the block sends SIGTERM. A worker that has just been forked loses that signal, and would wait forever.
        pool.close()
        pool.join()
    failed = sorted(result.seed for result in results if result.oracles)
    for oracle, count in Counter(oracle for result in results for oracle in result.oracles).most_common():
        print(f"{oracle}: {count} seeds: {' '.join(str(result.seed) for result in results if oracle in result.oracles)}")
    print(f"{len(results) - len(failed)} of {len(results)} seeds passed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
