"""The comparisons, operations and results of transactions."""

from collections.abc import Iterable, Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Literal, Protocol

from ._model import Json, KeyValue, read_kv, write_field

# The maximum of the HTTP API.
_GET_LIMIT = 10_000


class HasId(Protocol):
    """A `Lease` or an `AsyncLease`."""

    @property
    def id(self) -> int: ...


def lease_id(lease: HasId | int | None) -> int | None:
    return lease if lease is None or isinstance(lease, int) else lease.id


@dataclass(frozen=True, slots=True)
class Compare:
    """A condition on a key, or with `prefix` on all keys that start with it.

    For a missing key, the numeric targets are 0, and every comparison of `value` is false.
    """

    key: str | bytes
    target: Literal["value", "version", "create_revision", "mod_revision", "lease"]
    op: Literal["=", "!=", "<", ">"]
    value: str | bytes | int
    _: KW_ONLY
    prefix: bool = False


@dataclass(frozen=True, slots=True)
class Put:
    """Writes a key in a transaction."""

    key: str | bytes
    value: str | bytes
    _: KW_ONLY
    lease: HasId | int | None = None


@dataclass(frozen=True, slots=True)
class Get:
    """Reads a key in a transaction, or with `prefix` the first 10,000 keys that start with it."""

    key: str | bytes
    _: KW_ONLY
    prefix: bool = False


@dataclass(frozen=True, slots=True)
class Delete:
    """Deletes a key in a transaction, or with `prefix` all keys that start with it."""

    key: str | bytes
    _: KW_ONLY
    prefix: bool = False


# A `type` statement would not work with `isinstance`.
Operation = Put | Get | Delete


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a transaction. It is true if all comparisons were true."""

    succeeded: bool
    revision: int
    kvs: Mapping[str, KeyValue]
    """The keys that the `Get` operations found."""
    truncated: bool
    """Whether a `Get` matched more keys than it returned."""
    deleted: int
    """The number of keys that the `Delete` operations deleted."""

    def __bool__(self) -> bool:
        return self.succeeded


def write_txn(compare: Iterable[Compare], then: Iterable[Operation], otherwise: Iterable[Operation]) -> Json:
    return {"compare": [*map(_comparison, compare)], "then": [*map(_operation, then)], "else": [*map(_operation, otherwise)]}


def read_txn(source: Json) -> TxnResult:
    gets = [response["get"] for response in source["responses"] if "get" in response]
    return TxnResult(
        succeeded=source["succeeded"],
        revision=source["revision"],
        kvs={kv.key: kv for get in gets for kv in map(read_kv, get["kvs"])},
        truncated=any(get["more"] for get in gets),
        deleted=sum(response["delete"]["deleted"] for response in source["responses"] if "delete" in response),
    )


def _range(operand: Compare | Get | Delete) -> Json:
    return write_field("prefix" if operand.prefix else "key", operand.key)


def _comparison(compare: Compare) -> Json:
    if not isinstance(compare, Compare):
        raise TypeError(f"compare must contain Compare objects, not {type(compare).__name__}: pass operations in then or otherwise")
    value = {"value": compare.value} if isinstance(compare.value, int) else write_field("value", compare.value)
    return {**_range(compare), "target": compare.target, "op": compare.op, **value}


def _operation(operation: Operation) -> Json:
    match operation:
        case Put():
            return {
                "put": {**write_field("key", operation.key), **write_field("value", operation.value), "lease": lease_id(operation.lease)}
            }
        case Get():
            return {"get": {**_range(operation), "limit": _GET_LIMIT}}
        case Delete():
            return {"delete": _range(operation)}
    raise TypeError(f"an operation must be Put, Get or Delete, not {type(operation).__name__}")
