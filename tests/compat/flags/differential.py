#!/usr/bin/env python3
"""Starts etcd and metcd with the same generated flags, variables and files. They must agree on whether they start, on the addresses that
respond, on the accepted client certificates and on the advertised URLs. The table of differences in docs/etcd.md has the exceptions.

The programs run in a network namespace without a connection to other machines. Needs unshare, ip and openssl.
"""

import argparse
import collections
import functools
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile

import generate
import observe

MANUAL = pathlib.Path(__file__).resolve().parents[3] / "docs/etcd.md"
# Both ends of the link are in the namespace.
NETWORK = f"""ip link add near type veth peer name far; for link in lo near far; do ip link set $link up; done
              ip address add {generate.HOST}/24 dev near; ip route add default via 10.9.0.254"""


def documented_rows():
    section = MANUAL.read_text().split("\n## Differences from etcd\n")[1].split("\n## ")[0]
    cells = re.findall(r"(?m)^\| (.+?) \|", section)
    return {re.sub(r"\[(.*)\]\(.*\)", r"\1", cell) for cell in cells}


def enter_namespace():
    if os.environ.get("DIFFERENTIAL_HAS_NAMESPACE"):
        return
    unshare = ["unshare", "--net", "--mount", "--map-root-user"]
    if not all(map(shutil.which, ("unshare", "ip", "openssl"))) or subprocess.run([*unshare, "true"], check=False).returncode:
        print("!!! NOT TESTED: the flags of etcd. They need network namespaces, ip and openssl", file=sys.stderr)
        sys.exit(0)
    os.environ["DIFFERENTIAL_HAS_NAMESPACE"] = "1"
    os.execvp("unshare", [*unshare, "sh", "-ec", NETWORK + '; exec "$@"', "sh", sys.executable, "-B", *sys.argv])


def differences(of_etcd, of_metcd):
    if of_etcd is None or of_metcd is None:
        return [] if of_etcd == of_metcd else ["only etcd starts" if of_metcd is None else "only metcd starts"]
    # etcd's gateway can be disabled or unable to connect.
    names = sorted(name for name in {*of_etcd, *of_metcd} if name != "member" or name in of_etcd)
    return [f"{name}: etcd {of_etcd.get(name)}, metcd {of_metcd.get(name)}" for name in names if of_etcd.get(name) != of_metcd.get(name)]


def run_trial(name, launches, rows, programs, work, contexts, is_verbose):
    """Returns the kind of the result, and prints an undocumented difference."""
    for side in programs:
        shutil.rmtree(work / side, ignore_errors=True)
        (work / side).mkdir()
    for number, launch in enumerate(launches, 1):
        of_etcd, of_metcd = (observe.observe(program, launch, work / side, contexts) for side, program in programs.items())
        found = differences(of_etcd, of_metcd)
        if found and (rows - {generate.LENIENT} or rows and of_etcd is None):
            if is_verbose:
                print(f"documented in {sorted(rows)}: {name}: {found[0]}")
            return "documented difference"
        if found:
            print(f"DIFFERENT {name}, start {number}: {launch}", *found, sep="\n  ")
            for side, result in zip(programs, (of_etcd, of_metcd)):
                if result is None:
                    lines = (work / f"{side}.log").read_text(errors="replace").splitlines()
                    print(f"  {side}: {next((x for x in lines[::-1] if re.search('error|invalid|panic', x)), ''.join(lines[-1:]))[:400]}")
            return "undocumented difference"
        if of_etcd is None:
            return "both exit"
    return "both start"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("etcd", type=os.path.abspath)
    parser.add_argument("metcd", type=os.path.abspath)
    parser.add_argument("--seeds", metavar="FIRST-LAST", help="the seeds of the random combinations (without options: 1-100)")
    parser.add_argument("--each", nargs="?", const="", metavar="PATTERN", help="try each matching value by itself")
    parser.add_argument("--verbose", action="store_true", help="also print the documented differences")
    options = parser.parse_args()
    enter_namespace()
    sys.stdout.reconfigure(line_buffering=True)
    documented, results = documented_rows(), collections.Counter()
    with tempfile.TemporaryDirectory() as path:
        work = pathlib.Path(path)
        for name, text in (("hosts", "127.0.0.1 localhost alias\n"), ("resolv.conf", "nameserver 127.0.0.1\n")):
            (work / name).write_text(text)
            subprocess.run(["mount", "--bind", work / name, "/etc/" + name], check=True)
        (work / "link").mkdir()
        (work / "link/etcd").symlink_to(options.metcd)
        programs = {"etcd": options.etcd, "metcd": str(work / "link/etcd")}
        observe.create_certificates(work)
        contexts, generator = observe.tls_clients(work), generate.Generator(*programs.values())
        trials = [trial for trial in generator.each_trial() if re.search(options.each, trial[0])] if options.each is not None else []
        if options.seeds or options.each is None:
            first, _, last = (options.seeds or "1-100").partition("-")
            seeds = range(int(first), int(last or first) + 1)
            trials += [(f"seed {seed}", functools.partial(generator.random_trial, seed)) for seed in seeds]
        for name, make in trials:
            launches, rows = make()
            results[run_trial(name, launches, rows & documented, programs, work, contexts, options.verbose)] += 1
    print(", ".join(f"{kind}: {count}" for kind, count in sorted(results.items())))
    return bool(results["undocumented difference"]) or not results


if __name__ == "__main__":
    sys.exit(main())
