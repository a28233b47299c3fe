"""The view that the acts have of the pods, whether a simulated or a real kubelet runs them."""

from __future__ import annotations

import contextlib
import os
import subprocess
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from pathlib import Path

from api import Object


class Pod(ABC):
    """A pod with one container."""

    def __init__(self, manifest: Object) -> None:
        self.manifest = manifest
        self.name: str = manifest["metadata"]["name"]
        self.uid: str = manifest["metadata"]["uid"]
        self.spec: Object = manifest["spec"]
        self.ip = ""
        self.data: Path | None = None
        # The number of containers that have started.
        self.starts = 0
        self.is_ready = False
        # The node has lost contact with the control plane. The container keeps running, but is not restarted.
        self.is_orphan = False
        self.terminating = threading.Event()

    @abstractmethod
    def is_alive(self) -> bool:
        """Returns False after the last container has exited."""

    @abstractmethod
    def pid(self) -> int | None:
        """Returns the first process of the container."""

    @abstractmethod
    def output(self) -> str:
        """Returns the log of the containers of this pod."""

    @abstractmethod
    def execute(self, command: list[str]) -> subprocess.CompletedProcess[str]: ...

    @abstractmethod
    def connect(self, is_connected: bool) -> None: ...

    def signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            if pid := self.pid():
                os.kill(pid, number)


class Kubelet(ABC):
    # Multiplies the deadlines of the acts, and the interval of the writes.
    slowness = 1
    pods: Mapping[str, Pod]

    def __init__(self, work: Path) -> None:
        self.work = work
        self.pods = {}
        self.failure: BaseException | None = None
        threading.Thread(target=self.guarded, args=[self.synchronize], daemon=True).start()

    @abstractmethod
    def synchronize(self) -> None:
        """Keeps `pods` up to date, and does not return."""

    def guarded(self, task: Callable[[], None]) -> None:
        try:
            task()
        except Exception as error:
            self.failure = self.failure or error
            raise

    def members(self) -> list[Pod]:
        """Returns the pods of the StatefulSet that the control plane knows."""
        return sorted((pod for pod in self.pods.values() if "hostname" in pod.spec and not pod.is_orphan), key=lambda pod: pod.name)
