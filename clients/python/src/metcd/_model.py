"""Keys, values, events and members, and their JSON representation."""

import base64
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal

type Json = dict[str, Any]


def to_bytes(data: str | bytes) -> bytes:
    """Encodes a key or value. As in file names, a lone surrogate represents a byte that is not UTF-8."""
    if isinstance(data, str):
        return data.encode("utf-8", "surrogateescape")
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    raise TypeError(f"keys and values must be str or bytes, not {type(data).__name__}: use str() or json.dumps()")


def to_key(data: str | bytes) -> str:
    """Returns the only `str` that results use for these bytes."""
    return to_bytes(data).decode("utf-8", "surrogateescape")


def write_field(name: str, data: str | bytes) -> Json:
    raw = to_bytes(data)
    try:
        return {name: raw.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(raw).decode()}


def read_field(source: Json, name: str) -> bytes:
    text: str | None = source.get(name)
    return text.encode() if text is not None else base64.b64decode(source.get(f"{name}_base64", ""))


@dataclass(frozen=True, slots=True)
class KeyValue:
    """One version of a key."""

    key: str
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int | None

    @property
    def text(self) -> str:
        """The value, decoded as UTF-8."""
        return self.value.decode()

    def json(self) -> Any:
        """Parses the value as JSON."""
        return json.loads(self.value)


def read_kv(source: Json) -> KeyValue:
    return KeyValue(
        source.get("key") or to_key(read_field(source, "key")),
        read_field(source, "value"),
        source.get("create_revision", 0),
        source["mod_revision"],
        source.get("version", 0),
        int(source["lease"]) if source.get("lease") else None,
    )


@dataclass(frozen=True, slots=True)
class Event:
    """A change of one key. For a deletion, `kv` has only the key and `mod_revision`."""

    type: Literal["put", "delete"]
    kv: KeyValue
    prev: KeyValue | None

    @property
    def revision(self) -> int:
        """The revision of the change. The events of one transaction share it."""
        return self.kv.mod_revision


def read_event(source: Json) -> Event:
    return Event(source["type"], read_kv(source["kv"]), read_kv(source["prev"]) if source.get("prev") else None)


class Snapshot(Mapping[str, KeyValue]):
    """An immutable mapping with the keys of a prefix at one revision, in byte order. `more` is true if a limit has omitted keys."""

    __slots__ = ("_kvs", "more", "revision")

    def __init__(self, kvs: Mapping[str, KeyValue], revision: int, more: bool = False) -> None:
        self._kvs = kvs
        self.more = more
        self.revision = revision

    def __getitem__(self, key: str | bytes) -> KeyValue:
        return self._kvs[to_key(key)]

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._kvs, key=to_bytes))

    def __len__(self) -> int:
        return len(self._kvs)

    def __repr__(self) -> str:
        values = {key: kv.value for key, kv in self.items()}
        return f"Snapshot({values}, revision={self.revision})"


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """A member of the cluster. A `witness` votes, but stores no keys. `client_url` is empty until the member has advertised it."""

    id: int
    name: str
    peer_url: str
    client_url: str
    role: Literal["voter", "learner"]
    witness: bool
    # Whether the member responds to the leader. A serializable read can leave this unknown.
    healthy: bool | None


def read_member(source: Json) -> Member:
    return Member(
        id=source["id"],
        name=source["name"],
        peer_url=source["peer_url"],
        client_url=source["client_url"],
        role=source["role"],
        witness=source.get("witness", False),
        healthy=source.get("healthy"),
    )
