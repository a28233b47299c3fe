"""Sends the default requests of common HTTP libraries to each route that takes a key or a name.

A driver in `libraries/` reads one request per line, and prints the status and the text of the response. It escapes a name in a path as
the manual says, and leaves the query, the headers and the decoding to its library. Of a stream, it prints the first line with events.
"""

import json
import re
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from clusters import Metcd  # type: ignore[import-not-found]

from deployment import BINARY, HERE, ROOT, TOOLS, Missing

DRIVERS = HERE / "libraries"
# A wrong encoding of one name gives another name, so a response with the wrong key is detected.
NAMES = ("a b", "a+b", "a%20b", "a%2Bb", "100%", "größe Å", "a/../b", "x&y=#?")
NAMING_PARAMETERS = {"key", "prefix", "start", "end", "lock", "delimiter", "name"}


class Library:
    def __init__(self, driver: "subprocess.Popen[str]", url: str) -> None:
        self.driver, self.url = driver, url
        self.covered: set[tuple[str, str]] = set()

    def __call__(self, method: str, route: str, name: str = "", body: object = None, **query: str) -> Any:
        """Returns the parsed JSON of a successful response, or else its text."""
        self.covered.add((method.lower(), route))
        text = body if body is None or isinstance(body, str) else json.dumps(body)
        request = {"method": method, "url": self.url + re.sub(r"\{.*", "", route), "name": name, "query": query, "body": text}
        assert self.driver.stdin and self.driver.stdout
        print(json.dumps({**request, "stream": route == "/v1/watch"}), file=self.driver.stdin, flush=True)
        status, text = json.loads(self.driver.stdout.readline())
        assert status < 300, f"{request}: {status} {text}"
        return json.loads(text.removeprefix("data: ")) if text.startswith(("{", "data: ")) else text


def keys_of(page: dict[str, Any]) -> list[str]:
    return [kv["key"] for kv in page["kvs"]]


def check_keys(send: Library) -> None:
    for route in ("/{key}", "/v1/kv/{key}"):
        for name in NAMES:
            send("PUT", route, name, f"value of {name}")
        assert keys_of(send("GET", "/v1/kv")) == sorted(NAMES)
        for name in NAMES:
            assert send("GET", route, name) == f"value of {name}"
            send("DELETE", route, name)
    for name in NAMES:
        send("PUT", "/v1/kv/{key}", name, name)
    for name in NAMES:
        for selection in ({"prefix": name}, {"start": name, "end": f"{name} "}, {"key": name}):
            if "key" not in selection:
                assert keys_of(send("GET", "/v1/kv", **selection)) == [name]
            assert send("GET", "/v1/changes", **selection)["changes"][0]["events"][0]["kv"]["value"] == name
            assert send("GET", "/v1/watch", from_revision="2", **selection)["events"][0]["kv"]["value"] == f"value of {name}"
        assert [entry["key"] for entry in send("GET", "/v1/usage", prefix=name)["entries"]][:1] == [name]
        assert {entry["key"] for entry in send("GET", "/v1/top", prefix=name, wait="100ms")["keys"]} <= {name}
        send("PUT", "/v1/quotas", body={"max_bytes": 1 << 20}, prefix=name)
        assert [quota["prefix"] for quota in send("GET", "/v1/quotas")["quotas"]] == [name]
        send("DELETE", "/v1/quotas", prefix=name)
    assert [folder["key"] for folder in send("GET", "/v1/kv", delimiter=" ")["folders"]] == ["a ", "größe "]
    for count, name in enumerate(NAMES, 1):
        send("DELETE", "/v1/kv", **({"prefix": name} if count % 2 else {"start": name, "end": f"{name} "}))
        assert keys_of(send("GET", "/v1/kv")) == sorted(NAMES[count:])


def check_locks(send: Library) -> None:
    for route in ("/v1/locks/{name}", "/v1/elections/{name}"):
        tokens = {name: str(send("POST", route, name, name, ttl="1h")["fencing_token"]) for name in NAMES}
        for name, token in tokens.items():
            assert send("GET", route, name)["name"] == send("PUT", route, name, fencing_token=token)["name"] == name
            assert [lock["name"] for lock in send("GET", "/v1/locks", prefix=name)["locks"]] == [name]
            send("POST", "/v1/txn", body={"then": [{"put": {"key": "fenced", "value": name}}]}, lock=name, fencing_token=token)
            send("DELETE", "/{key}", "fenced", lock=name, fencing_token=token)
            send("DELETE", route, name, fencing_token=token)


def check_accounts(send: Library) -> None:
    role, user = "/v1/auth/roles/{name}", "/v1/auth/users/{name}"
    for name in NAMES:
        send("PUT", role, name, {"permissions": []})
        send("PUT", user, name, {"roles": []})
        send("PATCH", user, name, {"roles": [name]})
    for name in NAMES:
        assert send("GET", user, name)["roles"] == [send("GET", role, name)["name"]] == [name]
        send("DELETE", user, name)
        send("DELETE", role, name)


def operations_with_names() -> set[tuple[str, str]]:
    document = json.loads((ROOT / "src/server/api/http/openapi.json").read_text())
    shared = {f"#/components/parameters/{id_}": parameter for id_, parameter in document["components"]["parameters"].items()}
    return {
        (method, route)
        for route, item in document["paths"].items()
        for method in item.keys() - {"head", "parameters"}
        for parameter in [*item.get("parameters", []), *item[method].get("parameters", [])]
        if shared.get(parameter.get("$ref"), parameter)["name"] in NAMING_PARAMETERS
    }


def run(directory: Path) -> None:
    axios = TOOLS.parent / "axios.d/node_modules/axios"
    if not (axios.exists() and (TOOLS / "requirements.txt").exists() and shutil.which("go")):
        raise Missing("Install Python, Node.js and Go, and run scripts/test-tools")
    subprocess.run(["go", "build", "-o", directory / "driver", "."], cwd=DRIVERS, check=True)
    commands: dict[str, list[str | Path]] = {
        "requests": [TOOLS / "bin/python", DRIVERS / "driver.py", "requests"],
        "httpx": [TOOLS / "bin/python", DRIVERS / "driver.py", "httpx"],
        "axios": ["node", DRIVERS / "driver.mjs", axios],
        "fetch": ["node", DRIVERS / "driver.mjs"],
        "go": [directory / "driver"],
    }
    for library, command in commands.items():
        with (
            Metcd(1, directory / library, SimpleNamespace(bin=BINARY, wal="sled", store="memory")) as server,
            subprocess.Popen(["timeout", "300", *command], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as driver,
        ):
            send = Library(driver, server.url(0))
            try:
                for check in (check_keys, check_locks, check_accounts):
                    check(send)
            except AssertionError as error:
                error.add_note(f"with {library}")
                raise
        assert operations_with_names() <= send.covered, operations_with_names() - send.covered
