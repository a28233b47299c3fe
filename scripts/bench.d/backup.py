"""Overhead of the continuous backup. The destination is in memory, so that it does not share the disk with the log."""

import os
import shutil
import subprocess
import tempfile

from clusters import Metcd

# Settings of each scenario suffix. With `fullbackup`, a full backup or a verification runs nearly all the time.
SETTINGS = {"backup": [], "fullbackup": ["backup.full_interval=1s"]}


class BackedUp(Metcd):
    """metcd with an encrypted backup and the settings of `options.backup`."""

    def __enter__(self) -> "BackedUp":
        self.destination = tempfile.mkdtemp(prefix="metcd-bench-", dir="/dev/shm")
        self.key = os.path.join(self.destination, "backup.key")
        subprocess.run([self.options.bin, "cert", "secret", self.key], check=True)
        return super().__enter__()

    def __exit__(self, *error: object) -> None:
        super().__exit__(*error)
        shutil.rmtree(self.destination, ignore_errors=True)

    def settings(self, index: int) -> list[str]:
        settings = [f"backup.url={self.destination}", f"backup.key_file={self.key}", *self.options.backup]
        return [f"--set={setting}" for setting in settings]
