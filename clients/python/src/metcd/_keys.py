"""Reads of keys: one key, a prefix at one revision, and the changes after a revision."""

from ._errors import Compacted, Error
from ._model import Event, KeyValue, read_event, read_kv, to_key
from ._stream import Stream
from ._transport import Request, Transport, escape

_LIST_ATTEMPTS = 3


def key_path(key: str | bytes) -> str:
    if not (escaped := escape(key)):
        raise ValueError("the key is empty")
    return f"/v1/kv/{escaped}"


async def get_key(transport: Transport, key: str | bytes, revision: int | None) -> KeyValue | None:
    try:
        return read_kv((await transport.send(Request("GET", key_path(key), {"revision": revision}))).json())
    except Error as error:
        if error.code == "not_found":
            return None
        raise


async def list_keys(transport: Transport, prefix: str | bytes, revision: int | None = None) -> tuple[dict[str, KeyValue], int]:
    """Returns the keys of all pages and their revision. Starts again if that revision is compacted between two pages."""
    kvs: dict[str, KeyValue] = {}
    after, attempts = None, 1
    while True:
        try:
            page = (await transport.send(Request("GET", "/v1/kv", {"prefix": prefix, "revision": revision, "after": after}))).json()
        except Compacted:
            if revision is not None or attempts == _LIST_ATTEMPTS:
                raise
            kvs, after, attempts = {}, None, attempts + 1
            continue
        kvs.update((kv.key, kv) for kv in map(read_kv, page["kvs"]))
        if not page["more"]:
            return kvs, page["revision"]
        after = page["next"]


class Changes:
    """The events of a key or prefix, in order and exactly once across reconnects."""

    def __init__(self, transport: Transport, key: str | bytes, *, prefix: bool, from_revision: int | None, prev: bool = False) -> None:
        self._params = {"prefix" if prefix else "key": key, "prev": "true" if prev else None}
        self._from_revision = from_revision
        self.stream = Stream(transport, self._request, f"the watch of {to_key(key)!r}")

    async def connect(self) -> None:
        self._from_revision = (await self.stream.connect()).revision + 1

    async def next(self) -> list[Event]:
        """Returns all events of the next revision."""
        while True:
            message = await self.stream.next()
            # Progress notifications count too. Otherwise, a quiet watch could not resume after a compaction.
            self._from_revision = message["revision"] + 1
            if message.get("events"):
                return [read_event(event) for event in message["events"]]

    def _request(self) -> Request:
        return Request("GET", "/v1/watch", {**self._params, "from_revision": self._from_revision}, stream=True, urgent=True)
