"""Starts the clusters that the scripts of this directory test."""

import os
import pathlib
import select
import subprocess

from launcher import Process

START_S = 60


class Cluster(Process):
    """The members that a script such as server or server-etcd starts. `endpoints` is empty if the script reports none."""

    def __init__(self, program: str, folder: pathlib.Path, members: int = 3, log: pathlib.Path | None = None, **variables: str) -> None:
        folder.mkdir()
        self.folder = folder
        environment = os.environ | {"DATA_DIR": str(folder), "MEMBERS": str(members)} | variables
        super().__init__([program], log, is_group=True, env=environment, stdout=subprocess.PIPE)
        has_output = select.select([self.stdout], [], [], START_S)[0]
        self.endpoints = self.stdout.readline().decode().strip() if has_output else ""

    def member_pid(self, member: int) -> int:
        return int((self.folder / f"{member}.pid").read_text())

    def signal(self, what: int, *members: int) -> None:
        """The script restarts a member that exits."""
        for member in members:
            os.kill(self.member_pid(member), what)
