"""Starts the clusters that the scripts of this directory test."""

import os
import pathlib
import signal
import subprocess


class Cluster:
    """The members that a script such as server or server-etcd starts."""

    def __init__(self, program: str, folder: pathlib.Path, members: int = 3) -> None:
        folder.mkdir()
        self.folder = folder
        environment = os.environ | {"DATA_DIR": str(folder), "MEMBERS": str(members)}
        self.process = subprocess.Popen([program], env=environment, stdout=subprocess.PIPE, text=True, start_new_session=True)
        self.endpoints = self.process.stdout.readline().strip()

    def pid(self, member: int) -> int:
        return int((self.folder / f"{member}.pid").read_text())

    def signal(self, what: int, *members: int) -> None:
        """The script restarts a member that exits."""
        for member in members:
            os.kill(self.pid(member), what)

    def stop(self) -> None:
        os.killpg(self.process.pid, signal.SIGKILL)
