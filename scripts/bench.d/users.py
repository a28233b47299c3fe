"""Duration of the two commands whose cost grows with the number of users and tokens."""

import http.client
import json
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

USERS = int(os.environ.get("USERS", "50000"))


def removal(cluster: Any, _seconds: int) -> dict[str, float]:
    """Each user has one token and the same role."""
    local = threading.local()
    headers: dict[str, str] = {}

    def call(method: str, path: str, body: object = None) -> Any:
        if not hasattr(local, "connection"):
            local.connection = http.client.HTTPConnection("127.0.0.1", cluster.client_ports[cluster.leader_index], timeout=60)
        local.connection.request(method, "/v1/auth" + path, None if body is None else json.dumps(body), headers)
        response = local.connection.getresponse()
        text = response.read()
        if response.status >= 300:
            raise SystemExit(f"{method} {path} failed with {response.status}: {text!r}")
        return json.loads(text or "null")

    def add(name: str, role: str = "app") -> str:
        call("PUT", f"/users/{name}", {"roles": [role]})
        return str(call("POST", "/tokens", {"user": name})["token"])

    def milliseconds(method: str, path: str, body: object = None) -> float:
        begun = time.monotonic()
        call(method, path, body)
        return 1000 * (time.monotonic() - begun)

    with ThreadPoolExecutor(16) as pool:
        pool.submit(call, "PUT", "/roles/app", {"permissions": [{"access": "read", "prefix": "app/"}]}).result()
        list(pool.map(add, (f"user{number}" for number in range(USERS))))
    token = add("root", "root")
    call("PUT", "", {"enabled": True})
    headers["Authorization"] = f"Bearer {token}"
    return {"role_ms": milliseconds("DELETE", "/roles/app"), "disable_ms": milliseconds("PUT", "", {"enabled": False})}
