"""The places into which release files are installed. Neither can see the checkout."""

import json
import shutil
from pathlib import Path

from member import Command, run


class System:
    """A new minimal Debian or Ubuntu system in the current directory."""

    def __init__(self, archive: Path) -> None:
        self.root = Path("system").absolute()
        self.root.mkdir()
        run("tar", "-xf", archive, "-C", self.root)
        run("mount", "-t", "proc", "proc", self.root / "proc")
        self.enter: Command = ["chroot", self.root, "/usr/bin/env", "-i", "PATH=/usr/sbin:/usr/bin"]
        self.config = self.root / "etc/metcd/metcd.toml"

    def install(self, package: Path) -> None:
        shutil.copy(package, self.root / "metcd.deb")
        run(*self.enter, "dpkg", "--install", "/metcd.deb")

    def service(self, unit_directory: str) -> Command:
        """Returns the command of the installed unit, with its user and directory. `scripts/package --boot` also tests its sandbox."""
        lines = (self.root / unit_directory / "metcd.service").read_text().splitlines()
        unit = dict(line.split("=", 1) for line in lines if "=" in line)
        user = ["setpriv", "--reuid", unit["User"], "--regid", unit["Group"], "--clear-groups"]
        return [*self.enter, *user, "env", "--chdir", unit["WorkingDirectory"], *unit["ExecStart"].split()]


class Image:
    """An image from a file. Its containers share one volume, at the path `data`."""

    def __init__(self, file: Path, data: str) -> None:
        self.id = run("buildah", "pull", "--quiet", f"docker-archive:{file}")
        self.config = json.loads(run("buildah", "inspect", "--type", "image", self.id))["Docker"]["config"]
        self.root = Path(run("buildah", "mount", self.container()))
        # As in Docker, a new volume gets the owner and the mode of the image's directory.
        volume = Path("volume").absolute()
        run("cp", "-a", f"{self.root}{data}", volume)
        self.volume = f"{volume}:{data}"

    def container(self) -> str:
        name = run("buildah", "from", "--pull-never", self.id)
        # buildah 1.28 would prefer an anonymous volume to the given one.
        for path in self.config.get("Volumes") or []:
            run("buildah", "config", "--volume", f"{path}-", name)
        return name

    def command(self, *words: str) -> Command:
        """Returns a command for a new container, with the user, the variables and the directory of the image."""
        return ["buildah", "run", "--volume", self.volume, self.container(), "--", *words]

    def start(self, *arguments: str) -> Command:
        """Returns the equivalent of `docker run IMAGE ARGUMENTS`."""
        return self.command(*(self.config.get("Entrypoint") or []), *(arguments or self.config["Cmd"]))
