"""The driver of ../libraries.py for Requests and httpx."""

import json
import sys
from collections.abc import Iterable
from importlib import import_module
from urllib.parse import quote

library = import_module(sys.argv[1])


def first_change(lines: Iterable[str]) -> str:
    return next(line for line in lines if '"events"' in line)


with library.Session() if sys.argv[1] == "requests" else library.Client() as session:
    for line in sys.stdin:
        request = json.loads(line)
        url, query = request["url"] + quote(request["name"], safe=""), request["query"]
        if not request["stream"]:
            body = {"data" if sys.argv[1] == "requests" else "content": request["body"] and request["body"].encode()}
            response = session.request(request["method"], url, params=query, **body)
            text = response.text
        elif sys.argv[1] == "requests":
            with session.get(url, params=query, stream=True) as response:
                text = first_change(response.iter_lines(chunk_size=None, decode_unicode=True))
        else:
            with session.stream("GET", url, params=query) as response:
                text = first_change(response.iter_lines())
        # A value is bytes, for which the libraries would guess an encoding.
        if response.headers.get("content-type") == "application/octet-stream":
            text = response.content.decode()
        print(json.dumps([response.status_code, text]), flush=True)
