"""Exceptions, and their relation to the error codes of the HTTP API."""

from collections.abc import Mapping
from typing import Any


class Error(Exception):
    """Base class of all errors. `code` and `status` are set if a member reported the error."""

    # Tracebacks show the public names.
    __module__ = "metcd"

    def __init_subclass__(cls) -> None:
        if cls.__module__ == __name__:
            cls.__module__ = "metcd"

    def __init__(self, message: str, code: str | None = None, status: int | None = None) -> None:
        super().__init__(message)
        self.code = code
        self.status = status


class Unavailable(Error):
    """No member completed the request within the timeout. The request had no effect."""


class OutcomeUnknown(Error):
    """A write was not confirmed. It may have been applied, or may be applied later, at most once."""


class Unauthenticated(Error):
    """The credentials are missing, wrong, expired or revoked."""


class PermissionDenied(Error):
    """The user lacks the permission that the message names."""


class Conflict(Error):
    """The key does not have the revision of `if_revision`."""


class Compacted(Error):
    """The requested revision is no longer in the history."""


class LeaseLost(Error):
    """The lease expired, was revoked, or could not be renewed in time."""


class LockLost(LeaseLost):
    """The lock or the leadership has ended. Another client may hold it."""


class LockBusy(Error):
    """Another client held the lock or the leadership until the end of `wait`."""


class Closed(Error):
    """The client was closed, or the `with` block of the object has ended."""


_CLASSES: Mapping[str, type[Error]] = {
    "unauthenticated": Unauthenticated,
    "permission_denied": PermissionDenied,
    "precondition_failed": Conflict,
    "compacted": Compacted,
    "lease_not_found": LeaseLost,
    "lock_lost": LockLost,
    "lock_held": LockBusy,
}
# The advice of a member is for HTTP.
_ARGUMENTS: Mapping[str, str] = {
    "unauthenticated": ". In Python, pass token= to the client, or set METCD_TOKEN",
    "lock_held": ". In Python, pass wait= in seconds, or wait=None",
}


def from_problem(problem: Mapping[str, Any], status: int | None = None) -> Error:
    """Converts the body of an error response, or the `error` message of a stream."""
    code = problem["code"]
    return _CLASSES.get(code, Error)(f"{problem.get('detail', '')} ({code}){_ARGUMENTS.get(code, '')}", code, status)
