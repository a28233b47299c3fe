"""Overhead of TLS and authentication, and the effect of password and handshake floods on other clients."""

import collections
import http.client
import itertools
import json
import os
import shutil
import socket
import ssl
import struct
import subprocess
import threading
import time

from clusters import Metcd, get

# Attempts of each kind per second, for the entire cluster.
FLOOD = 1000
# Connections that guess passwords, each with one request in flight.
GUESSERS = 32
# Incomplete handshakes that stay open on each port.
HELD = 100
# Delay of the flood in seconds, so that the measured load uses established connections.
BEGINS_AFTER = 1


class Secure(Metcd):
    """metcd with `options.parts`: "tls" for clients, "peertls" between the members, and "token" for authentication."""

    def __enter__(self):
        self.files = self.directory + "-files"
        members = [f"--member={index + 1}=https://127.0.0.1:{port}" for index, port in enumerate(self.peer_ports)]
        subprocess.run([self.options.bin, "cert", "new", self.files, *members], check=True, stdout=subprocess.DEVNULL)
        # urllib and common.lua read both settings from the environment.
        os.environ["SSL_CERT_FILE"] = os.path.join(self.files, "ca.pem")
        if "token" in self.options.parts:
            with open(os.path.join(self.files, "root.token")) as token:
                os.environ["METCD_TOKEN"] = token.read().strip()
        super().__enter__()
        if "token" in self.options.parts:
            os.environ["METCD_TOKEN"] = self.token_with_rights()
        return self

    def __exit__(self, *error):
        os.environ.pop("SSL_CERT_FILE", None)
        os.environ.pop("METCD_TOKEN", None)
        super().__exit__(*error)
        shutil.rmtree(self.files, ignore_errors=True)

    def settings(self, index):
        def file(name):
            return os.path.join(self.files, f"member{index + 1}", name)

        settings = {
            "tls": {"tls.client.cert": file("cert.pem"), "tls.client.key": file("key.pem")},
            "peertls": {"tls.peer.secret_file": file("peer.secret")},
            "token": {"auth.root_token_file": file("root.token")},
        }
        return [f"--set={key}={value}" for part in self.options.parts for key, value in settings[part].items()]

    def url(self, index):
        url = super().url(index)
        return url.replace("http:", "https:") if "tls" in self.options.parts else url

    def token_with_rights(self):
        """Returns the token of a user with permissions for the benchmark keys and for additional ranges."""
        prefixes = ["k", "f", "w", *(f"team{number}/" for number in range(20))]
        permissions = [{"access": "readwrite", "prefix": prefix} for prefix in prefixes]
        for method, path, body in (
            ("PUT", "roles/load", {"permissions": permissions}),
            ("PUT", "users/load", {"roles": ["load"]}),
            ("POST", "tokens", {"user": "load"}),
        ):
            response = get(f"{self.leader()}/v1/auth/{path}", timeout=10, data=json.dumps(body).encode(), method=method)
        return json.loads(response)["token"]


def client_hello():
    """Returns a TLS ClientHello."""
    sent = ssl.MemoryBIO()
    client = ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), sent, server_hostname="localhost")
    try:
        client.do_handshake()
    except ssl.SSLWantReadError:
        pass
    return sent.read()


class Flood:
    """Context manager that sends wrong passwords and incomplete handshakes to the ports of this cluster."""

    def __init__(self, cluster):
        self.cluster, self.over, self.hello = cluster, threading.Event(), client_hello()
        self.guesses = self.hellos = 0
        self.threads = [threading.Thread(target=self.guess, args=(number,)) for number in range(GUESSERS)]
        self.threads += [threading.Thread(target=self.greet, args=(ports,)) for ports in (cluster.client_ports, cluster.peer_ports)]

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.over.set()
        for thread in self.threads:
            thread.join()

    def paced(self, rate):
        """Yields numbers at a fixed rate, without bursts after a delay."""
        self.over.wait(BEGINS_AFTER)
        due = time.monotonic()
        for number in itertools.count():
            due = max(due + 1 / rate, time.monotonic() - 0.1)
            if self.over.wait(max(0, due - time.monotonic())):
                return
            yield number

    def guess(self, guesser):
        port = self.cluster.client_ports[guesser % self.cluster.nodes]
        connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=10)
        for number in self.paced(FLOOD / GUESSERS):
            try:
                connection.request("POST", "/v1/auth/login", json.dumps({"user": "load", "password": f"guess {guesser} {number}"}))
                response = connection.getresponse()
                response.read()
            except (OSError, http.client.HTTPException):
                connection.close()
                continue
            if response.status not in (401, 429):
                raise SystemExit(f"a wrong password returned {response.status}")
            self.guesses += 1

    def greet(self, ports):
        held = collections.deque()
        for number in self.paced(FLOOD):
            sock = socket.socket()
            # Close with a reset, because sockets in TIME_WAIT would exhaust the ephemeral ports.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            sock.settimeout(1)
            held.append(sock)
            try:
                sock.connect(("127.0.0.1", ports[number % len(ports)]))
                sock.sendall(self.hello)
                self.hellos += 1
            except OSError:
                pass
            if len(held) > HELD:
                held.popleft().close()
        while held:
            held.popleft().close()


def terms(cluster):
    return [json.loads(get(cluster.url(index) + "/status", timeout=60))["term"] for index in range(cluster.nodes)]


def flooded(load):
    """Measures the same load before and during the flood."""

    def run(cluster, seconds):
        quiet, before = load(cluster, seconds), max(terms(cluster))
        begun = time.monotonic()
        with Flood(cluster) as flood:
            result = load(cluster, seconds)
            took = time.monotonic() - begun - BEGINS_AFTER
        return {
            **result,
            "of_quiet": result["rate"] / quiet["rate"],
            "p99_of_quiet": result["p99_ms"] / quiet["p99_ms"],
            "elections": max(terms(cluster)) - before,
            "guesses_s": flood.guesses / took,
            "hellos_s": flood.hellos / took,
        }

    return run
