"""The WSGI application of soak.py. Each worker serves the configuration, and campaigns in a thread."""

import json
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress

import metcd  # type: ignore[import-not-found]

db = metcd.Client()
config = db.mirror("config/").open()
election = db.elect("app/leader", "worker")


def campaign() -> None:
    with open(os.environ["JOURNAL"], "a", buffering=1) as journal:
        while True:
            with suppress(metcd.Error), election as leadership:
                while True:
                    # The time precedes the check, so the worker was the leader at that time.
                    now = time.monotonic()
                    leadership.check()
                    journal.write(f"{now} {leadership.token} {os.getpid()}\n")
                    time.sleep(0.02)
            time.sleep(0.2)


os.register_at_fork(after_in_child=lambda: threading.Thread(target=campaign, daemon=True).start())


def app(_environment: object, respond: Callable[[str, list[tuple[str, str]]], object]) -> list[bytes]:
    body = json.dumps({"worker": os.getpid(), "value": config["config/web"].text})
    respond("200 OK", [])
    return [body.encode()]
