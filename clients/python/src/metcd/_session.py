"""Client sessions, which let a cluster store one idempotency record per concurrent write instead of one per write.

A session has one write at a time, and numbers its writes. All clients of a process share the idle sessions, so that short-lived clients
leave no records of their own.
"""

import os
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

# Seconds after which an idle session is discarded. Copies of a suspended virtual machine must not continue the same session.
_MAX_IDLE = 10


@dataclass
class _Session:
    id: str = field(default_factory=lambda: uuid.uuid4().hex)
    # The number of the last write.
    number: int = 0
    used_at: float = 0
    # A forked process must not continue the sessions of its parent.
    process: int = field(default_factory=os.getpid)


# The most recently used session is last. `pop` and `append` are atomic, so no lock is needed, which a fork could copy while it is held.
_idle: list[_Session] = []


def _take() -> _Session:
    try:
        session = _idle.pop()
    except IndexError:
        return _Session()
    if session.process != os.getpid() or time.time() - session.used_at > _MAX_IDLE:
        return _Session()
    return session


@contextmanager
def idempotency_key() -> Iterator[str]:
    """Provides the key for one write. The block must contain all its attempts."""
    session = _take()
    session.number += 1
    session.used_at = time.time()
    try:
        yield f"metcd-session:{session.id}:{session.number}"
    finally:
        _idle.append(session)
