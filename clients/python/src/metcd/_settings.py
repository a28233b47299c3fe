"""The arguments of a client, with the environment variables of the command line as defaults."""

import codecs
import ipaddress
import os
import re
import ssl
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path

from yarl import URL

from ._token import TokenFunction, checked

type File = str | os.PathLike[str]

_DEFAULT_PORT = 3379
# Half of the default of `idempotency.retain`. A later retry could apply a write twice.
_MAX_TIMEOUT = 300


@dataclass(frozen=True)
class Settings:
    endpoints: tuple[str, ...]
    token: str | TokenFunction | None = field(repr=False)
    tls: ssl.SSLContext | None
    timeout: float


def read_settings(
    endpoints: str | Iterable[str] | None,
    token: str | TokenFunction | None,
    cacert: File | ssl.SSLContext | None,
    cert: File | None,
    key: File | None,
    timeout: float,
) -> Settings:
    if not 0 < timeout <= _MAX_TIMEOUT:
        raise ValueError(f"timeout must be above 0 and at most {_MAX_TIMEOUT} seconds, not {timeout}")
    if token is None:
        token = _token_of_environment()
    if not callable(token):
        token = checked(token)
    if isinstance(cacert, ssl.SSLContext):
        if cert or key:
            raise ValueError("cert and key cannot be combined with an SSLContext: call its load_cert_chain()")
        tls: ssl.SSLContext | None = cacert
    else:
        if not cert:
            cert, key = os.environ.get("METCD_CLIENT_CERT"), key or os.environ.get("METCD_CLIENT_KEY")
        tls = _tls(cacert or os.environ.get("METCD_CACERT"), cert, key)
    if endpoints is None:
        endpoints = os.environ.get("METCD_ENDPOINTS") or _default_endpoint()
    addresses = (endpoints if isinstance(endpoints, str) else ",".join(endpoints)).replace(",", " ").split()
    if not addresses:
        raise ValueError("endpoints is empty: pass the client URL of each member")
    urls = dict.fromkeys(_url(address, has_tls=tls is not None, has_token=bool(token)) for address in addresses)
    if tls is None and any(url.startswith("https://") for url in urls):
        tls = _system_trust()
    return Settings(tuple(urls), token or None, tls, timeout)


def _default_endpoint() -> str:
    """Fails if a misspelled variable names another cluster, because the program would change the wrong keys."""
    default = f"http://127.0.0.1:{_DEFAULT_PORT}"
    is_default = re.compile(rf"((https?://)?(127\.0\.0\.1|0\.0\.0\.0|localhost|\[::1?\])?(:{_DEFAULT_PORT})?/?)").fullmatch
    for name in ("METCD_ENDPOINT", "METCD_URL", "METCD_ADDR", "METCD_HOST", "METCD_SERVER"):
        if not is_default(os.environ.get(name, "").strip()):
            raise ValueError(f"{name} is not read, and differs from the default {default}: rename it to METCD_ENDPOINTS, or pass endpoints")
    return default


def _token_of_environment() -> str | TokenFunction:
    token = os.environ.get("METCD_TOKEN", "").strip()
    file = os.environ.get("METCD_TOKEN_FILE")
    if token or not file:
        return token
    # A daemon can change its working directory before the file is read again.
    return partial(_read_text, Path(file).absolute(), "utf-8-sig")


def _read_text(file: Path, encoding: str) -> str:
    """`encoding` applies without a byte-order mark of UTF-16."""
    data = file.read_bytes()
    return data.decode("utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else encoding)


def _read_pem(file: File) -> str:
    """Removes byte-order marks, empty lines and indentation, as the command line does. An empty result would trust the system."""
    text = _read_text(Path(os.path.expanduser(file)), "latin-1")
    return "\n".join(line.strip() for line in text.encode("ascii", "ignore").decode().splitlines() if line.strip()) + "\n"


def _trust(certificates: str | None) -> ssl.SSLContext:
    context = ssl.create_default_context(cadata=certificates)
    # The defaults differ between Python releases. The command line accepts a CA without a key usage, and an intermediate CA.
    context.verify_flags = context.verify_flags & ~ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


@cache
def _system_trust() -> ssl.SSLContext:
    return _trust(None)


def _tls(cacert: File | None, cert: File | None, key: File | None) -> ssl.SSLContext | None:
    if key and not cert:
        raise ValueError("key needs cert, the client certificate")
    if not (cacert or cert):
        return None
    try:
        context = _trust(_read_pem(cacert) if cacert else None)
    except OSError as error:
        raise ValueError(f"cannot load the CA certificate {cacert}: {error}") from error
    if cert:
        try:
            context.load_cert_chain(os.path.expanduser(cert), os.path.expanduser(key) if key else None)
        except OSError as error:
            raise ValueError(f"cannot load the client certificate {cert} with the key in {key or cert}: {error}") from error
    return context


def _url(address: str, *, has_tls: bool, has_token: bool) -> str:
    """Completes an address like the command line does. Only an explicit `http://` sends a token to another host in plaintext."""
    if address.startswith("unix://") and not address.endswith("/"):
        return address
    if "@" in address:
        raise ValueError("an endpoint cannot contain credentials: pass token")
    with suppress(ValueError):
        address = f"[{ipaddress.IPv6Address(address)}]"
    try:
        if "://" in address:
            url = URL(address)
        else:
            url = URL(f"//{address}")
            is_secure = has_tls or (has_token and not _is_loopback(url.host or ""))
            url = url.with_port(url.explicit_port or _DEFAULT_PORT).with_scheme("https" if is_secure else "http")
    except ValueError as error:
        raise ValueError(f"invalid endpoint {address!r}: {error}") from error
    if url.scheme not in ("http", "https") or not url.host or url.query_string or url.fragment:
        raise ValueError(f"invalid endpoint {address!r}: expected a URL such as https://host:{_DEFAULT_PORT} or unix:///run/metcd.sock")
    return str(url).rstrip("/")


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
