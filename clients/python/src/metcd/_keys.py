"""Reads of keys: one key, a prefix at one revision, and the changes after a revision."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain

from ._errors import Compacted, Error
from ._model import Event, Json, KeyValue, read_event, read_kv, to_key
from ._stream import Stream
from ._transport import Request, Response, Transport, escape

_LIST_ATTEMPTS = 3
_PAGE_KEYS = 1000


def key_path(key: str | bytes) -> str:
    if not (escaped := escape(key)):
        raise ValueError("the key is empty")
    return f"/v1/kv/{escaped}"


def _read_params(revision: int | None, serializable: bool) -> dict[str, str | int | None]:
    return {"revision": revision, "consistency": "serializable" if serializable else None}


async def get_key(transport: Transport, key: str | bytes, revision: int | None, serializable: bool = False) -> KeyValue | None:
    try:
        return read_kv((await transport.send(Request("GET", key_path(key), _read_params(revision, serializable)))).json())
    except Error as error:
        if error.code == "not_found":
            return None
        raise


@dataclass(frozen=True)
class Listing:
    kvs: dict[str, KeyValue]
    revision: int
    cluster: str | None
    # The limit has omitted keys.
    more: bool


def _require_cluster(expected: str | None, response: Response) -> None:
    if expected and response.cluster and response.cluster != expected:
        raise Compacted(f"{response.member.url} now belongs to another cluster: read the keys again", "compacted", 410)


async def list_keys(
    transport: Transport, prefix: str | bytes, revision: int | None = None, limit: int | None = None, serializable: bool = False
) -> Listing:
    """Returns the keys of all pages. Starts again if their revision is compacted between two pages."""
    if limit is not None and limit < 1:
        raise ValueError(f"limit must be None or at least 1, not {limit}")
    kvs: dict[str, KeyValue] = {}
    after = cluster = None
    attempts = 1
    while True:
        page_keys = None if limit is None else min(limit - len(kvs), _PAGE_KEYS)
        params = {"prefix": prefix, "after": after, "limit": page_keys, **_read_params(revision, serializable)}
        try:
            response = await transport.send(Request("GET", "/v1/kv", params))
            _require_cluster(cluster, response)
        except Compacted:
            if revision is not None or attempts == _LIST_ATTEMPTS:
                raise
            kvs.clear()
            after = cluster = None
            attempts += 1
            continue
        page = response.json()
        cluster = cluster or response.cluster
        kvs.update((kv.key, kv) for kv in map(read_kv, page["kvs"]))
        if not page["more"] or len(kvs) == limit:
            return Listing(kvs, page["revision"], cluster, page["more"])
        after = page["next"]


class Changes:
    """The events of a key or prefix, in order and exactly once across reconnects."""

    def __init__(
        self,
        transport: Transport,
        key: str | bytes,
        *,
        prefix: bool,
        from_revision: int | None,
        prev: bool = False,
        cluster: str | None = None,
    ) -> None:
        self._params = {"prefix" if prefix else "key": key, "prev": "true" if prev else None}
        self._from_revision = from_revision
        self._cluster = cluster
        self.stream = Stream(transport, self._request, f"the watch of {to_key(key)!r}", self._accept)

    async def connect(self) -> None:
        self._from_revision = (await self.stream.connect()).revision + 1

    async def next(self) -> list[Event]:
        """Returns all events of the next revision."""
        while not (events := self._events(await self.stream.next())):
            pass
        return events

    async def received(self) -> Iterator[Event]:
        """Returns the events of the next revision, and of all later ones that have arrived with it. The caller must read all of them."""
        first = await self.next()
        return chain(first, chain.from_iterable(map(self._events, iter(self.stream.next_received, None))))

    def _events(self, message: Json) -> list[Event]:
        # Progress notifications count too. Otherwise, a quiet watch could not resume after a compaction.
        self._from_revision = message["revision"] + 1
        return [read_event(event) for event in message.get("events", ())]

    def _request(self) -> Request:
        return Request("GET", "/v1/watch", {**self._params, "from_revision": self._from_revision}, stream=True, urgent=True)

    def _accept(self, response: Response) -> None:
        if not response.cluster:
            raise Error(
                f"the watch response of {response.member.url} has no header Metcd-Cluster, so a replaced cluster would not be detected: "
                "let the proxy pass the headers Metcd-* on, or upgrade the member",
                status=response.raw.status,
            )
        _require_cluster(self._cluster, response)
        self._cluster = response.cluster


async def wait_while(transport: Transport, key: str | bytes, condition: Callable[[KeyValue], bool]) -> None:
    """Returns when a key is missing, or no longer meets the condition."""
    changes = Changes(transport, key, prefix=False, from_revision=None)
    try:
        # The watch starts before the read, so that no change falls between them.
        await changes.connect()
        kv = await get_key(transport, key, None)
        while kv and condition(kv):
            (event,) = await changes.next()
            kv = event.kv if event.type == "put" else None
    finally:
        changes.stream.disconnect()
