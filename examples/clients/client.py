"""Puts and gets a key, increments a counter, acquires a lock, then lists and watches a prefix. See docs/clients.md."""

from __future__ import annotations

import itertools
import json
import sys
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from email.message import Message
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError
from urllib.parse import quote
from urllib.request import Request, urlopen

ENDPOINTS = sys.argv[1:] or ["http://127.0.0.1:3379"]
RETRYABLE = {408, 429, 500, 502, 503, 504}


def key_path(key: str) -> str:
    return "/v1/kv/" + quote(key, safe="")


def request(method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> tuple[int, Message, str]:
    """Returns the status, headers and body. Raises for errors other than 404 and 412."""
    headers = {**(headers or {}), "Idempotency-Key": str(uuid.uuid4())}
    failure: Exception
    for attempt in range(10):
        time.sleep(0.2 * attempt)
        url = ENDPOINTS[attempt % len(ENDPOINTS)] + path
        try:
            with urlopen(Request(url, body, headers, method=method), timeout=10) as response:
                return response.status, response.headers, response.read().decode()
        except HTTPError as error:
            if error.code in (404, 412):
                return error.code, error.headers, ""
            if error.code not in RETRYABLE:
                raise
            failure = error
        except (OSError, HTTPException) as error:
            failure = error
    raise failure


def increment(key: str) -> int:
    """Compare-and-swap: repeats the update until no other writer interferes."""
    while True:
        status, headers, body = request("GET", key_path(key))
        condition = {"If-Match": headers["ETag"]} if status == 200 else {"If-None-Match": "*"}
        value = int(body or 0) + 1
        status, _, _ = request("PUT", key_path(key), str(value).encode(), condition)
        if status != 412:
            return value


@contextmanager
def lock(key: str) -> Iterator[int]:
    """Holds a lock for at most 60 s and yields the fencing token."""
    while True:
        status, headers, _ = request("PUT", key_path(key) + "?ttl=60s", b"", {"If-None-Match": "*"})
        if status == 201:
            break
        time.sleep(0.5)
    try:
        yield int(headers["Metcd-Revision"])
    finally:
        request("DELETE", key_path(key), headers={"If-Match": headers["ETag"]})


def list_keys(prefix: str) -> int:
    """Prints the keys of all pages and returns the revision of the list."""
    after = ""
    while True:
        _, _, body = request("GET", f"/v1/kv?prefix={quote(prefix)}&limit=100{after}")
        page = json.loads(body)
        for kv in page["kvs"]:
            print("list", kv["key"])
        if not page["more"]:
            return int(page["revision"])
        after = "&after=" + page["next"]


def watch(prefix: str, revision: int) -> Iterator[dict[str, Any]]:
    """Yields the events after a revision. Returns if they were compacted."""
    for endpoint in itertools.cycle(ENDPOINTS):
        url = f"{endpoint}/v1/watch?prefix={quote(prefix)}&from_revision={revision + 1}"
        try:
            with urlopen(Request(url, headers={"Accept": "application/x-ndjson"}), timeout=30) as lines:
                for message in map(json.loads, lines):
                    if message["type"] == "error":
                        break
                    yield from message.get("events", [])
                    revision = message["revision"]
        except HTTPError as error:
            if error.code == 410:
                return
            if error.code not in RETRYABLE:
                raise
        except (OSError, HTTPException, ValueError) as error:
            print("resuming the watch:", error, file=sys.stderr)
        time.sleep(0.5)


def main() -> None:
    request("PUT", key_path("my app/greeting"), b"hello")
    _, _, greeting = request("GET", key_path("my app/greeting"))
    print("get", greeting)
    print("counter", increment("counter"))
    with lock("job-lock") as token:
        print("lock", token)
    while True:
        for event in watch("my app/", list_keys("my app/")):
            print(event["type"], event["kv"]["key"])


if __name__ == "__main__":
    main()
