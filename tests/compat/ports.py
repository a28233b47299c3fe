"""Loopback ports for the servers of all Python and shell scripts. As a command, it prints the given number of ports.

The ports are below the ephemeral range, so no outgoing connection takes one before its server starts. tests/README.md has all ranges."""

import fcntl
import os
import socket
import sys
import tempfile

PORTS = range(10_000, 13_000)


def is_free(port: int) -> bool:
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True


def free_ports(count: int) -> list[int]:
    """The processes of a user share one position in the range, because a port also looks free while its server starts or restarts."""
    path = os.path.join(tempfile.gettempdir(), f"metcd-test-ports-{os.getuid()}")
    with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        position = int.from_bytes(file.read(2) or os.urandom(2), "big")
        ports: list[int] = []
        for _ in PORTS:
            if len(ports) == count:
                file.seek(0)
                file.write(position.to_bytes(2, "big"))
                return ports
            position = (position + 1) % len(PORTS)
            if is_free(PORTS[position]):
                ports.append(PORTS[position])
    raise OSError(f"fewer than {count} of the ports {PORTS[0]} to {PORTS[-1]} are free: stop the servers of earlier runs")


if __name__ == "__main__":
    print(*free_ports(int(sys.argv[1])), sep="\n")
