"""Starts a program in the current network namespace, and reports whether it starts and where it responds."""

import contextlib
import http.client
import json
import os
import socket
import ssl
import subprocess
from pathlib import Path

from generate import CLIENT_PORTS, HOST, PEER_PORTS
from launcher import Process, WaitFailed, wait_until

HOSTS = ("127.0.0.1", HOST, "::1")
# Only a hung program reaches these limits.
START_SECONDS, RESPONSE_SECONDS = 120, 30
# Time for the exit of a program that serves no client.
EXIT_SECONDS = 5
NAMES = f"subjectAltName=DNS:localhost,{','.join('IP:' + host for host in HOSTS)}\n"
P256 = "ec -pkeyopt ec_paramgen_curve:prime256v1"
# The name, the key, the issuer and the extensions of each certificate. Without extensions, OpenSSL before 3.2 writes version 1.
CERTIFICATES = [
    ("member", P256, "ca", NAMES + "extendedKeyUsage=serverAuth,clientAuth"),
    ("server", P256, "ca", NAMES + "extendedKeyUsage=serverAuth"),
    ("client", P256, "ca", "extendedKeyUsage=clientAuth"),
    ("v1", P256, "ca", ""),
    ("ca-flag", P256, "ca", NAMES + "basicConstraints=critical,CA:TRUE"),
    ("any-usage", P256, "ca", "extendedKeyUsage=anyExtendedKeyUsage\ncertificatePolicies=critical,1.2.3.4"),
    ("unknown-extension", P256, "ca", "1.2.3.4=critical,ASN1:NULL"),
    ("v1-below-ca", P256, "ca-flag", ""),
    ("v1-below-leaf", P256, "member", ""),
    ("v1-of-stranger", P256, "self", ""),
    ("rsa", "rsa:2048", "ca", NAMES),
    ("rsa1024", "rsa:1024", "ca", NAMES),
    ("p521", "ec -pkeyopt ec_paramgen_curve:secp521r1", "ca", NAMES),
]
CLIENTS = ("member", "server", "client", "self", "v1", "ca-flag", "any-usage", "unknown-extension", "v1-below-ca", "v1-below-leaf",
           "v1-of-stranger")
PEERS = ("no certificate", "member", "self")


def create_certificates(directory):
    script = [f"openssl req -x509 -newkey {P256} -nodes -subj /CN={name} -addext {NAMES.strip()} -keyout {name}.key -out {name}.pem"
              for name in ("ca", "self")]
    for name, key, issuer, extensions in CERTIFICATES:
        (directory / f"{name}.ext").write_text(extensions)
        script.append(f"openssl req -newkey {key} -nodes -subj /CN={name} -keyout {name}.key | openssl x509 -req -CA {issuer}.pem "
                      f"-CAkey {issuer}.key -CAcreateserial -days 90 -out {name}.pem {f'-extfile {name}.ext' if extensions else ''}")
        script += [f"cat {issuer}.pem >>{name}.pem"] * (issuer not in ("ca", "self"))
    subprocess.run(["sh", "-ec", "\n".join(script)], cwd=directory, check=True, capture_output=True)


def tls_clients(directory):
    """Returns the TLS configurations by name."""
    def context(certificate=None, version=None):
        made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        made.check_hostname, made.verify_mode = False, ssl.CERT_NONE
        made.set_ciphers("DEFAULT:@SECLEVEL=0")
        if certificate:
            made.load_cert_chain(directory / f"{certificate}.pem", directory / f"{certificate}.key")
        if version:
            made.minimum_version = made.maximum_version = version
        return made
    versions = {"TLS 1.2": context("member", ssl.TLSVersion.TLSv1_2), "TLS 1.3": context("member", ssl.TLSVersion.TLSv1_3),
                "v1 with TLS 1.2": context("v1", ssl.TLSVersion.TLSv1_2)}
    return {"no certificate": context(), **versions, **{name: context(name) for name in CLIENTS}}


def connect(address):
    """An address is a pair of host and port, or the path of a socket."""
    if isinstance(address, tuple):
        return socket.create_connection(address, RESPONSE_SECONDS)
    unix = socket.socket(socket.AF_UNIX)
    unix.settimeout(RESPONSE_SECONDS)
    unix.connect(address)
    return unix


def request(address, context, method, path):
    """Returns the status and the body, or 0 if the connection is rejected."""
    connection = http.client.HTTPConnection("localhost")
    try:
        connection.sock = context.wrap_socket(connect(address)) if context else connect(address)
        connection.request(method, path, "{}" if method == "POST" else None)
        response = connection.getresponse()
        return response.status, response.read()
    except TimeoutError:
        raise
    except (OSError, http.client.HTTPException):
        return 0, b""
    finally:
        connection.close()


def has_tls(address, context):
    """A plaintext server would wait for the end of a line in an ordinary handshake, so one is appended."""
    hello = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), hello).do_handshake()
    with contextlib.suppress(ConnectionError), connect(address) as connection:
        connection.sendall(hello.read() + b"\r\n\r\n")
        # An alert or a handshake record.
        return connection.recv(1) in (b"\x15", b"\x16")
    return False


def responses(directory, contexts):
    """Returns the clients that each address serves, and the member's URLs if the JSON gateway reports them."""
    seen = {}
    addresses = [(host, port) for host in HOSTS for port in CLIENT_PORTS + PEER_PORTS] + [str(directory / "s.sock:0")]
    for address in addresses:
        try:
            connect(address).close()
        except OSError:
            continue
        name = f"{address[0]} port {address[1]}" if isinstance(address, tuple) else "socket"
        is_secure = has_tls(address, contexts["member"])
        if address[1] in PEER_PORTS:
            # The peer protocols differ, so any response counts.
            clients = {client: contexts[client] for client in PEERS} if is_secure else {"plaintext": None}
            seen[name] = [client for client, context in clients.items() if request(address, context, "GET", "/version")[0]]
            continue
        clients = {"plaintext": None, **(contexts if is_secure else {})}
        seen[name] = [client for client, context in clients.items() if request(address, context, "GET", "/livez")[0] == 200]
        for client in seen[name][:1]:
            status, body = request(address, clients[client], "POST", "/v3/cluster/member/list")
            if status == 200:
                member = json.loads(body)["members"][0]
                seen["member"] = [member.get(field) for field in ("name", "peerURLs", "clientURLs")]
    return seen


def observe(program, launch, directory, contexts):
    """Returns None if the program exits before it reports its readiness to the service manager."""
    (directory / "etcd.yml").write_text(launch.file)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        name = f"{directory}-{os.getpid()}"
        manager.bind("\0" + name)
        manager.settimeout(0.02)
        # The system's CAs are replaced, so that the result does not depend on the machine.
        fixed = {"NOTIFY_SOCKET": "@" + name, "HOME": str(directory / "home"), "SSL_CERT_FILE": "../ca.pem", "SSL_CERT_DIR": "../absent"}
        log = Path(f"{directory}.log")
        log.unlink(missing_ok=True)
        process = Process([program, *launch.arguments], log, cwd=directory, env={**launch.variables, **fixed})
        try:
            wait_until("the readiness", lambda: manager.recv(256), START_SECONDS, interval=0, ignore=(TimeoutError,), process=process)
            seen = responses(directory, contexts)
            # etcd loads the certificate for clients after it has reported its readiness.
            if not any(clients for name, clients in seen.items() if not name.endswith("380")):
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(EXIT_SECONDS)
            return seen if process.poll() is None else None
        except WaitFailed:
            return {"state": ["hangs"]} if process.poll() is None else None
        finally:
            process.terminate()
            try:
                process.wait(RESPONSE_SECONDS)
            finally:
                process.kill()
