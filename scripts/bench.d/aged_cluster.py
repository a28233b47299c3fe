"""The cluster of aged_members.py. Its first member has a memory limit, a small volume and a disk with chosen sync times."""

import argparse
import base64
import json
import os
import random
import re
import signal
import subprocess
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

from clusters import get
from disks import Disk
from heavy_writes import TIMEOUT_S, MixedStores
from launcher import wait_until

MIB = 1 << 20
# The overwrites between two compactions.
ROUND_MIB = 4
# The rebuild of a sled store takes minutes on a busy machine.
MAX_START_S = 600
# The kernel does not enforce this limit, so the same check works with both versions of control groups.
SHOW_LIMIT = 'mount --bind groups /sys/fs/cgroup; exec "$@"'
# The peers retain this many entries, so that small writes can take a stopped member beyond their logs.
PEER_ENTRIES = 400
PEER_SETTINGS = ["wal.sync=false", f"raft.snapshot_entries={PEER_ENTRIES}", f"raft.keep_entries={PEER_ENTRIES}"]


class Peak:
    """The most memory that a process has used. The kernel can reclaim the pages of its files, so they do not count."""

    def __init__(self, pid: int) -> None:
        self.mib = 0
        threading.Thread(target=self.sample, args=[pid], daemon=True).start()

    def sample(self, pid: int) -> None:
        with suppress(OSError):
            while found := re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{pid}/status").read_text()):
                self.mib = max(self.mib, int(found[1]) >> 10)
                time.sleep(0.01)


class AgedCluster(MixedStores):
    def __init__(self, directory: str, options: argparse.Namespace, disk: Disk) -> None:
        super().__init__(3, directory, options)
        self.disk = disk
        self.store: str = options.store
        self.own_settings: list[str] = []
        self.data_dir = Path(directory, "data0")

    def __exit__(self, *error: object) -> None:
        self.disk.cure()
        if error[0]:
            print(*self.log().splitlines()[-25:], sep="\n")
        subprocess.run(["umount", "--lazy", self.data_dir], check=False)
        super().__exit__(*error)

    def store_of(self, index: int) -> str:
        return self.store if index == 0 else "memory"

    def settings(self, index: int) -> list[str]:
        return [f"--set={setting}" for setting in (self.own_settings if index == 0 else PEER_SETTINGS)]

    def limit(self, memory_mib: int, volume_mib: int) -> None:
        for name in ["memory.max", "memory/memory.limit_in_bytes"]:
            file = Path(self.directory, "groups", name)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(str(memory_mib * MIB))
        self.data_dir.mkdir(exist_ok=True)
        remount = "remount," if self.data_dir.is_mount() else ""
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"{remount}size={volume_mib}m", "tmpfs", self.data_dir], check=True)

    def run(self, index: int, command: list[str]) -> None:
        if index > 0:
            super().run(index, command)
            return
        if not self.data_dir.exists():
            self.limit(self.options.memory_mib, self.options.volume_mib)
        limited = ["unshare", "--mount", "--cgroup", "sh", "-ec", SHOW_LIMIT, "sh", *command]
        self.processes[:1] = [self.disk.start(limited, Path(self.directory), Path(self.directory, "node0.log"))]
        self.peak = Peak(self.processes[0].pid)

    def log(self) -> str:
        return Path(self.directory, "node0.log").read_text()

    def newest_snapshot(self) -> str:
        """Returns the index of the newest snapshot, even if it is incomplete, or an empty text."""
        return max((file.name.split(".")[0] for file in self.data_dir.glob("snapshots/*")), default="")

    def used_mib(self) -> int:
        volume = os.statvfs(self.data_dir)
        return (volume.f_blocks - volume.f_bfree) * volume.f_frsize // MIB

    def stop(self) -> None:
        self.kill(0, signal.SIGTERM)
        if self.processes[0].returncode:
            raise SystemExit(f"the graceful shutdown has exited with {self.processes[0].returncode}")

    def request(self, index: int, path: str, body: bytes | None = None, seconds: float = TIMEOUT_S) -> Any:
        """Repeats a request during a start, an election or a checkpoint on a full disk."""

        def attempt() -> bytes:
            if self.processes[index].poll() is not None:
                raise SystemExit(f"member {index + 1} has exited with {self.processes[index].returncode}")
            try:
                return get(self.url(index) + path, TIMEOUT_S, body)
            except HTTPError as error:
                if error.code not in {429, 503, 504, 507}:
                    raise SystemExit(f"{path}: {error.code} {error.read().decode()}") from None
            except OSError:
                pass
            return b""

        return json.loads(wait_until(f"{path} on member {index + 1}", attempt, seconds))


class Keys:
    """Writes incompressible values, and knows the current value of each key."""

    def __init__(self, cluster: AgedCluster, choices: random.Random, data_mib: int, value_bytes: int) -> None:
        self.cluster = cluster
        self.choices = choices
        self.value_bytes = value_bytes
        self.count = data_mib * MIB // value_bytes
        self.per_txn = max(1, min(128, MIB // value_bytes))
        self.text = base64.b64encode(choices.randbytes(8 * MIB))
        self.offsets: dict[int, int] = {}

    def value(self, key: int) -> bytes:
        return self.text[self.offsets[key] : self.offsets[key] + self.value_bytes]

    def put(self, index: int, keys: list[int]) -> None:
        for first in range(0, len(keys), self.per_txn):
            part = keys[first : first + self.per_txn]
            self.offsets |= {key: self.choices.randrange(len(self.text) - self.value_bytes) for key in part}
            puts = b",".join(b'{"put":{"key":"k/%07d","value":"%s"}}' % (key, self.value(key)) for key in part)
            self.cluster.request(index, f"/v1/txn?timeout={TIMEOUT_S}s", b'{"then":[%s]}' % puts)

    def age(self, index: int, mebibytes: int) -> None:
        """Overwrites random keys, and compacts after each round."""
        for _ in range(mebibytes // ROUND_MIB):
            self.put(index, self.choices.sample(range(self.count), ROUND_MIB * MIB // self.value_bytes))
            revision = self.cluster.request(index, "/v1/kv?prefix=none")["revision"]
            self.cluster.request(index, f"/v1/compact?timeout={TIMEOUT_S}s", b'{"revision":%d}' % revision)

    def verify(self) -> None:
        """Compares the first member with a peer, and some of its values with those that were written."""
        hashes = [self.cluster.request(index, f"/v1/hash?timeout={TIMEOUT_S}s", seconds=MAX_START_S) for index in (0, 1)]
        if hashes[0] != hashes[1]:
            raise SystemExit(f"the hashes differ: {hashes}")
        for key in self.choices.sample(range(self.count), 50):
            if get(f"{self.cluster.url(0)}/k/{key:07}", TIMEOUT_S) != self.value(key):
                raise SystemExit(f"k/{key:07} has a wrong value")
