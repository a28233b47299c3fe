"""Client for metcd, a replicated key-value server.

    with metcd.Client("http://127.0.0.1:3379") as db:
        db.put("greeting", "hello")
        with db.lock("nightly") as lock:
            db.put("report", "done", fence=lock)

`AsyncClient` has the same methods for asyncio.
"""

from ._claim import AsyncMutex
from ._client import AsyncClient
from ._errors import (
    Closed,
    Compacted,
    Conflict,
    Error,
    LeaseLost,
    LockBusy,
    LockLost,
    OutcomeUnknown,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from ._lease import AsyncLease
from ._lock import AsyncLock, Fence, Leader
from ._mirror import AsyncMirror
from ._model import Event, KeyValue, Member, Snapshot
from ._registration import AsyncRegistration
from ._stream import AsyncFeed
from ._sync import Client, Feed, Lease, Lock, Mirror, Mutex, Registration
from ._txn import Compare, Delete, Get, Operation, Put, TxnResult

__all__ = [
    "AsyncClient",
    "AsyncFeed",
    "AsyncLease",
    "AsyncLock",
    "AsyncMirror",
    "AsyncMutex",
    "AsyncRegistration",
    "Client",
    "Closed",
    "Compacted",
    "Compare",
    "Conflict",
    "Delete",
    "Error",
    "Event",
    "Feed",
    "Fence",
    "Get",
    "KeyValue",
    "Leader",
    "Lease",
    "LeaseLost",
    "Lock",
    "LockBusy",
    "LockLost",
    "Member",
    "Mirror",
    "Mutex",
    "Operation",
    "OutcomeUnknown",
    "PermissionDenied",
    "Put",
    "Registration",
    "Snapshot",
    "TxnResult",
    "Unauthenticated",
    "Unavailable",
]
