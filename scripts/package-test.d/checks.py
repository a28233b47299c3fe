"""Installs and starts each release file. The changed setting is the client port, so a successful read also shows its effect."""

import argparse
import filecmp
import os
import re
import sys
import traceback
from contextlib import chdir
from dataclasses import dataclass
from pathlib import Path
from subprocess import TimeoutExpired

from member import Command, get, run, serving
from places import Image, System

DEFAULT_PORT = 3379
CHANGED_PORT = 4379
CHANGED_ADDRESS = f"127.0.0.1:{CHANGED_PORT}"
NOTICES = "THIRD-PARTY-NOTICES"
DOCUMENTS = "usr/share/doc/metcd"
UNITS = "usr/lib/systemd/system"


@dataclass
class Release:
    directory: Path
    system: Path
    wheels: Path
    previous: Path | None
    # The unpacked Debian package, with which all files are compared.
    reference: Path

    def file(self, pattern: str) -> Path:
        found = list(self.directory.glob(pattern))
        assert len(found) == 1, f"{self.directory} must have one file {pattern}, but has {len(found)}"
        return found[0]

    def check_content(self, program: Path, documents: Path) -> None:
        assert filecmp.cmp(program, self.reference / "usr/bin/metcd", shallow=False), f"{program} differs from the Debian package"
        notices = (documents / NOTICES).read_bytes()
        for text in (b"Redistributions in binary form", b"Mozilla Public License", b"LevelDB Authors"):
            assert text in notices, f"{documents / NOTICES} lacks {text!r}"


def write_key(metcd: Command) -> None:
    run(*metcd, "--timeout", "60s", "put", "orders", "4711")


def read_key_after_restart(serve: Command) -> None:
    with serving(serve, CHANGED_PORT):
        assert get(CHANGED_PORT, "/orders") == "4711", "the key has another value"


def write_key_and_change_port(system: System, service: Command) -> None:
    with serving(service, DEFAULT_PORT):
        write_key([*system.enter, "metcd"])
    with system.config.open("a") as config:
        config.write(f'[listen]\nclient = "{CHANGED_ADDRESS}"\n')


def archive(release: Release) -> None:
    system = System(release.system)
    unpacked = system.root / "opt"
    run("tar", "-xf", release.file("metcd-*-linux-*.tar.gz"), "--strip-components=1", "-C", unpacked)
    readme = (unpacked / "README.md").read_text()
    for link in re.findall(r"\]\(([^)#]+)", readme):
        assert (unpacked / link).exists(), f"the README links to {link}, which the archive lacks"
    [installation] = re.findall(r"```sh\n(.*?)```", readme, re.DOTALL)
    run(*system.enter, "sh", "-ec", f"cd /opt\n{installation}")
    release.check_content(system.root / "usr/bin/metcd", unpacked)
    # systemd would create the StateDirectory.
    run(*system.enter, "install", "-d", "-o", "metcd", "/var/lib/metcd")
    service = system.service("etc/systemd/system")
    write_key_and_change_port(system, service)
    read_key_after_restart(service)


def debian_package(release: Release) -> None:
    system = System(release.system)
    system.install(release.file("*.deb"))
    program = system.root / "usr/bin/metcd"
    release.check_content(program, system.root / DOCUMENTS)
    assert ".symtab" not in run("readelf", "--sections", program), "the program is not stripped"
    write_key_and_change_port(system, system.service(UNITS))
    run(*system.enter, "dpkg", "--remove", "metcd")
    system.install(release.file("*.deb"))
    read_key_after_restart(system.service(UNITS))

    key = system.config.with_name("backup.key")
    key.write_text("secret")
    run(*system.enter, "dpkg", "--purge", "metcd")
    assert key.exists(), "the purge deleted the backup key"
    run(*system.enter, "id", "metcd")
    for path in (program, system.config, system.root / "var/lib/metcd"):
        assert not path.exists(), f"the purge left {path}"


def debian_upgrade(release: Release) -> None:
    assert release.previous
    system = System(release.system)
    system.install(release.previous)
    write_key_and_change_port(system, system.service(UNITS))
    # Without a terminal, this fails if dpkg has a question about the changed configuration.
    system.install(release.file("*.deb"))
    release.check_content(system.root / "usr/bin/metcd", system.root / DOCUMENTS)
    read_key_after_restart(system.service(UNITS))
    run(*system.enter, "dpkg", "--purge", "metcd")
    assert not system.config.parent.exists(), "the purge left /etc/metcd"
    assert "metcd" not in (system.root / "etc/passwd").read_text(), "the purge left the user metcd"


def wheels(release: Release) -> None:
    run(sys.executable, "-m", "venv", "venv")
    install: Command = ["venv/bin/pip", "install", "--no-index", "--no-compile", "--find-links", release.wheels]
    python = ["venv/bin/python", "-I", "-c"]
    program = Path("venv/bin/metcd")
    run(*install, release.file("*manylinux*.whl"))
    [licenses] = Path("venv").glob("lib/*/site-packages/metcd-*.dist-info/licenses")
    release.check_content(program, licenses)
    with serving([program, "serve"], DEFAULT_PORT):
        run(*python, "import metcd\nwith metcd.Client(timeout=60) as client: client.put('orders', '4711')")
    read_key_after_restart([program, "serve", "--listen-client", CHANGED_ADDRESS])

    run(*install, "--force-reinstall", "--no-deps", release.file("*-any.whl"))
    assert not program.exists(), "the pure Python package contains the program"
    with serving([release.reference / "usr/bin/metcd", "serve"], DEFAULT_PORT):
        run(*python, "import metcd\nwith metcd.Client(timeout=60) as client: assert client.get('orders').value == b'4711'")


def metcd_image(release: Release) -> None:
    image = Image(release.file("metcd-[0-9]*-image-*.tar"), "/data")
    release.check_content(image.root / "usr/bin/metcd", image.root / DOCUMENTS)
    with serving(image.start(), DEFAULT_PORT):
        write_key(image.command("metcd"))
        # A busy machine can exceed the timeout of the health check, so it is repeated until the limit of `run`.
        run(*image.command("sh", "-c", 'until "$@"; do sleep 1; done', "sh", *image.config["Healthcheck"]["Test"][1:]))
    read_key_after_restart(image.start("serve", "--listen-client", CHANGED_ADDRESS))


def etcd_image(release: Release) -> None:
    image = Image(release.file("metcd-etcd-*-image-*.tar"), "/var/lib/etcd")
    release.check_content(image.root / "usr/local/bin/metcd", image.root / DOCUMENTS)
    etcdctl = ["etcdctl", "--dial-timeout=60s", "--command-timeout=60s"]
    with serving(image.start(), 2379):
        run(*image.command(*etcdctl, "put", "orders", "4711"))
    url = f"http://{CHANGED_ADDRESS}"
    with serving(image.start("etcd", "--listen-client-urls", url, "--advertise-client-urls", url), CHANGED_PORT):
        value = run(*image.command(*etcdctl, "--endpoints", url, "get", "orders", "--print-value-only"))
        assert value == "4711", f"the key has the value {value!r}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="the release files")
    parser.add_argument("--system", type=Path, required=True, help="tar file of a minimal system")
    parser.add_argument("--wheels", type=Path, required=True, help="directory with the dependencies of the Python package")
    parser.add_argument("--previous", type=Path, help="Debian package of the previous release")
    release = Release(**vars(parser.parse_args()), reference=Path("reference").absolute())
    # The files must work with their own defaults.
    for name in list(os.environ):
        if name.startswith(("METCD", "ETCD", "PYTHONPATH")) or name.lower().endswith("_proxy"):
            del os.environ[name]
    run("dpkg-deb", "--extract", release.file("*.deb"), release.reference)

    checks = [archive, debian_package, wheels, metcd_image, etcd_image]
    if release.previous:
        checks.append(debian_upgrade)
    status = 0
    for check in checks:
        os.mkdir(check.__name__)
        try:
            with chdir(check.__name__):
                check(release)
            print(f"ok      {check.__name__}", flush=True)
        except (AssertionError, OSError, TimeoutExpired):
            print(f"FAILED  {check.__name__}\n{traceback.format_exc()}", flush=True)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
