"""Duration of the deletion of a role that all users have."""

import http.client
import json
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

USERS = int(os.environ.get("USERS", "50000"))


def removal(cluster: Any, _seconds: int) -> dict[str, float]:
    local = threading.local()

    def call(method: str, path: str, body: object = None) -> None:
        if not hasattr(local, "connection"):
            local.connection = http.client.HTTPConnection("127.0.0.1", cluster.client_ports[cluster.leader_index], timeout=60)
        local.connection.request(method, "/v1/auth" + path, None if body is None else json.dumps(body))
        response = local.connection.getresponse()
        text = response.read()
        if response.status >= 300:
            raise SystemExit(f"{method} {path} failed with {response.status}: {text!r}")

    with ThreadPoolExecutor(16) as pool:
        pool.submit(call, "PUT", "/roles/app", {"permissions": [{"access": "read", "prefix": "app/"}]}).result()
        list(pool.map(lambda number: call("PUT", f"/users/user{number}", {"roles": ["app"]}), range(USERS)))
    begun = time.monotonic()
    call("DELETE", "/roles/app")
    return {"role_ms": 1000 * (time.monotonic() - begun)}
