"""A TCP balancer that can also inject the faults of a network or a proxy."""

import itertools
import socket
import threading
from contextlib import suppress

PAGE = b"HTTP/1.1 %d Gateway\r\nContent-Length: 6\r\nConnection: close\r\n\r\n<html>"


class Relay:
    """Passes each new connection to the next of `ports`, without health checks."""

    def __init__(self, *ports: int) -> None:
        self.ports = ports
        self.is_closed = False
        self.page_status: int | None = None
        self._sockets: set[socket.socket] = set()
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=512)
        self.port: int = self._listener.getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}"
        threading.Thread(target=self._accept, daemon=True).start()

    def disconnect(self) -> None:
        for connection in self._sockets.copy():
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.disconnect()

    def _accept(self) -> None:
        with suppress(OSError):
            for number in itertools.count():
                near, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(near, self.ports[number % len(self.ports)]), daemon=True).start()

    def _serve(self, near: socket.socket, port: int) -> None:
        self._sockets.add(near)
        with suppress(OSError), near:
            if status := self.page_status:
                near.recv(65536)
                near.sendall(PAGE % status)
                near.shutdown(socket.SHUT_WR)
                # Unread bytes would turn the close into a reset.
                while near.recv(65536):
                    pass
            elif not self.is_closed:
                with socket.create_connection(("127.0.0.1", port)) as far:
                    back = threading.Thread(target=_copy, args=(far, near), daemon=True)
                    back.start()
                    _copy(near, far)
                    back.join()
        self._sockets.discard(near)


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(65536):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
