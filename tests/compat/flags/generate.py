"""Generates the flags, variables and files of a trial from etcd's `--help` and from the spellings that people use."""

import dataclasses
import functools
import json
import random
import re
import subprocess

# The address of the default route in the network namespace.
HOST = "10.9.0.1"
CLIENT_PORTS, PEER_PORTS = (2379, 2381, 12379, 12382), (2380, 12380)
# The row for input that only metcd accepts. It never permits that metcd exits.
LENIENT = "Accepted input"
DURATION = re.compile(r"[-+]?([\d.]+(ns|us|µs|ms|s|m|h))+")


@dataclasses.dataclass(frozen=True)
class Choice:
    """Flags as `name=value`, separated by spaces. `row` is the row of the manual's table that permits a difference."""

    text: str
    row: str = ""

    def settings(self):
        return dict(item.split("=", 1) for item in self.text.split())


def clients(listen, advertise=None, more="", row=""):
    return Choice(f"listen-client-urls={listen} advertise-client-urls={advertise or listen.split(',')[0]} {more}", row)


def peers(listen, advertise=None, more="", row=""):
    advertise = advertise or listen.split(",")[0]
    listed = ",".join("m=" + url for url in advertise.split(","))
    return Choice(f"name=m listen-peer-urls={listen} initial-advertise-peer-urls={advertise} initial-cluster={listed} {more}", row)


def files(name, prefix=""):
    return f"{prefix}cert-file=../{name}.pem {prefix}key-file=../{name}.key"


PLAIN, SECURE, SECURE_PEER = "http://127.0.0.1:12379", "https://127.0.0.1:12379", "https://127.0.0.1:12380"
CA, PEER_CA = "trusted-ca-file=../ca.pem", "peer-trusted-ca-file=../ca.pem"
TLS, PEER_TLS = files("member"), files("member", "peer-")

CLIENTS = [
    Choice(""),
    clients(PLAIN),
    clients("http://localhost:12379"),
    clients("http://[::1]:12379"),
    clients("HTTP://127.0.0.1:12379", PLAIN),
    clients("http://0.0.0.0:2379"),
    clients("http://[::]:2379"),
    clients("http://0.0.0.0:12379", "http://localhost:2379"),
    clients("http://0.0.0.0:2379", "http://etcd_1.invalid:80"),
    clients(PLAIN, "http://0.0.0.0:0"),
    clients("http://127.0.0.1:0"),
    clients(f"{PLAIN},http://{HOST}:12379,{PLAIN}"),
    clients(f"{PLAIN},http://127.0.0.1:2379", f"{PLAIN},http://127.0.0.1:2379", row="Advertised URLs"),
    clients(f"{PLAIN},http://0.0.0.0:12379"),
    clients(f"{PLAIN},http://0.0.0.0:12379", more="socket-reuse-port=true", row="Flags without effect"),
    clients(f"{PLAIN},unix://s.sock:0"),
    clients("unix://s.sock:0"),
    clients("http://10.9.9.9:2379"),
    clients("http://etcd.invalid:2379"),
    clients("http://:2379"),
    clients("127.0.0.1:2379"),
    clients(PLAIN + "/", row=LENIENT),
    clients(PLAIN, "http://etcd.invalid", row=LENIENT),
    Choice("listen-client-urls=http://0.0.0.0:12379"),
    Choice("listen-client-urls=http://127.0.0.1:12379 advertise-client-urls="),
    Choice("advertise-client-urls=http://etcd.invalid:2379"),
    clients(PLAIN, more="listen-client-http-urls=http://127.0.0.1:12382", row="Listeners"),
    clients(PLAIN, more="listen-metrics-urls=http://0.0.0.0:2381"),
    clients(PLAIN, more="listen-metrics-urls=https://127.0.0.1:2381"),
    clients(PLAIN, more=f"listen-metrics-urls=https://127.0.0.1:2381 {TLS}"),
    clients(PLAIN, more=f"{TLS} {CA} client-cert-auth=true"),
    clients(PLAIN, more="auto-tls=true"),
    clients(SECURE),
    clients(SECURE, more="cert-file=../member.pem"),
    clients(SECURE, more="cert-file=../member.pem key-file=../client.key"),
    clients(SECURE, more=files("absent")),
    *(clients(SECURE, more=files(name)) for name in ("member", "self", "v1", "rsa", "p521", "ca-flag")),
    clients(SECURE, more=files("rsa1024"), row="Certificates"),
    clients(SECURE, more="auto-tls=true"),
    clients(SECURE, more=f"auto-tls=true {CA} client-cert-auth=true"),
    clients(SECURE, more=f"auto-tls=true {TLS} {CA}"),
    clients(SECURE, more=f"{TLS} {CA} client-cert-auth=true listen-metrics-urls=http://127.0.0.1:2381"),
    clients(SECURE, more=f"{TLS} {CA} listen-metrics-urls=https://127.0.0.1:2381"),
    clients(SECURE, more=f"{TLS} client-cert-auth=true"),
    clients(SECURE, more=f"{TLS} client-cert-allowed-hostname=localhost"),
    clients(SECURE, more=f"{TLS} {CA} client-cert-allowed-hostname=localhost"),
    clients(SECURE, more=f"{files('self')} trusted-ca-file=../self.pem"),
    clients(SECURE, more=f"{TLS} tls-min-version=TLS1.3"),
    clients(SECURE, more=f"{TLS} tls-max-version=TLS1.2"),
    clients(SECURE, more=f"{TLS} cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,TLS_RSA_WITH_AES_128_CBC_SHA"),
    clients(f"{SECURE},http://127.0.0.1:2379", more=f"{TLS} {CA}"),
    clients(f"{SECURE},{PLAIN}", more=TLS),
    clients(f"{PLAIN},{SECURE},https://{HOST}:12379", more=f"{TLS} {CA} client-cert-auth=true"),
]

PEERS = [
    Choice(""),
    Choice("name=m"),
    Choice("name=m initial-cluster=default=http://localhost:2380"),
    Choice("name=m listen-peer-urls=http://0.0.0.0:12380"),
    Choice(f"name=m listen-peer-urls=http://0.0.0.0:2380 initial-cluster=m=http://{HOST}:2380"),
    Choice("listen-peer-urls=http://0.0.0.0:2380", LENIENT),
    Choice("initial-advertise-peer-urls=http://127.0.0.1:2380", LENIENT),
    Choice("name=m initial-advertise-peer-urls=http://127.0.0.1:2380 initial-cluster=m=http://localhost:2380", LENIENT),
    Choice("name=m initial-advertise-peer-urls=http://127.0.0.1:2380 initial-cluster=m=http://alias:2380"),
    Choice("name=m initial-advertise-peer-urls=http://alias:2380 initial-cluster=m=http://127.0.0.1:2380"),
    Choice("name=m initial-cluster=other=http://localhost:2380"),
    Choice("name=m initial-cluster=m=http://localhost:12380"),
    Choice("name=m initial-cluster=m=http://localhost:2380,"),
    Choice("name=m initial-cluster=m"),
    Choice("initial-cluster-state=existing"),
    Choice("discovery-srv=cluster.invalid"),
    peers("http://127.0.0.1:12380"),
    peers("http://0.0.0.0:2380"),
    peers("http://0.0.0.0:0"),
    peers("http://[::]:2380", "http://[::1]:2380"),
    peers("http://0.0.0.0:2380", "http://etcd-0.etcd.invalid:2380"),
    peers(f"http://127.0.0.1:2380,http://{HOST}:2380"),
    peers(f"http://127.0.0.1:2380,http://{HOST}:2380", f"http://127.0.0.1:2380,http://{HOST}:2380", row="Advertised URLs"),
    peers("unix://peer.sock:0", row="Peer URLs"),
    peers(f"{SECURE_PEER},http://127.0.0.1:2380", more=f"{PEER_TLS} {PEER_CA}", row="Peer URLs"),
    peers("http://127.0.0.1:12380", more=f"{PEER_TLS} {PEER_CA} peer-client-cert-auth=true"),
    peers("http://127.0.0.1:12380", more="peer-auto-tls=true"),
    peers(SECURE_PEER),
    peers(SECURE_PEER, more="peer-auto-tls=true"),
    peers(SECURE_PEER, more=f"peer-auto-tls=true {PEER_CA} peer-client-cert-auth=true"),
    peers(SECURE_PEER, more=f"peer-auto-tls=true {PEER_TLS} {PEER_CA}"),
    peers(SECURE_PEER, more=PEER_TLS),
    peers(SECURE_PEER, more=f"{PEER_TLS} peer-client-cert-auth=true"),
    peers(SECURE_PEER, more=f"{PEER_TLS} {PEER_CA} peer-cert-allowed-cn=member"),
    peers(SECURE_PEER, more=f"{PEER_TLS} {PEER_CA} peer-cert-allowed-cn=other"),
    peers(SECURE_PEER, more=f"{PEER_TLS} {PEER_CA} peer-cert-allowed-cn=a peer-cert-allowed-hostname=a"),
    peers(SECURE_PEER, more=f"{files('server', 'peer-')} {PEER_CA}"),
    peers(SECURE_PEER, more=f"{files('server', 'peer-')} {files('client', 'peer-client-')} {PEER_CA}"),
    peers(SECURE_PEER, more=f"{PEER_TLS} peer-client-cert-file=../client.pem {PEER_CA}"),
    peers(SECURE_PEER, more=f"{files('self', 'peer-')} peer-trusted-ca-file=../self.pem"),
]

# Changes for the second start of a member.
RESTARTS = [
    Choice(""),
    Choice("initial-cluster-state=existing"),
    Choice("initial-cluster-token=other"),
    Choice("initial-cluster=malformed"),
    Choice("initial-cluster= discovery-srv=cluster.invalid"),
    Choice("initial-cluster= discovery-token=t discovery-endpoints=http://127.0.0.1:9"),
]

# The values of text flags, in addition to the default. A row follows `|`.
TEXTS = {
    "auth-token": ["jwt,priv-key=../rsa.key,sign-method=RS256,ttl=10m", "jwt,pub-key=../rsa.pem,sign-method=RS256|Tokens", "oauth"],
    "auto-compaction-mode": ["revision", "hourly"],
    "auto-compaction-retention": ["1", "1000", "5m", "1h30m", "0.5h", "", "1d", "-1"],
    "cipher-suites": ["TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384|" + LENIENT, "NONE|" + LENIENT],
    "cors": ["http://ui.invalid:80", "https://UI.invalid:8443,http://localhost:3000"],
    "data-dir": ["data", "a/b/", "~/data", "with space", "."],
    "feature-gates": ["InitialCorruptCheck=true,LeaseCheckpoint=true"],
    "host-whitelist": ["localhost,127.0.0.1,::1," + HOST],
    "initial-cluster-state": ["NEW"],
    "initial-cluster-token": ["etcd-cluster-1", "", "t" * 200 + "|Ranges of flags"],
    "log-format": ["console", "text"],
    "log-level": ["debug", "warn", "error", "panic", "fatal", "INFO", "verbose"],
    "log-outputs": ["stderr", "stdout", "stderr,etcd.log"],
    "metrics": ["extensive"],
    "tls-max-version": ["TLS1.2|Peer TLS", "TLS1.3", "TLS1.1"],
    "tls-min-version": ["TLS1.3", "", "1.2"],
    "wal-dir": ["separate-wal"],
}
VALUES = {
    "boolean": ["true", "false", "1", "0", "True", "F", "maybe"],
    "integer": ["0", "10", "5000", "16384", "104857600", "8589934592", "0x400", "1_000", "+64|" + LENIENT, "8G", "1.5"],
    "duration": ["0", "5s", "1m30s", "0.5h", "1500µs", "+10m", "-1s", "10", "1d"],
}
# Flags that the lists above set, and flags that make etcd wait for a service or for input.
COMBINED = re.compile(r"config-file|name|initial-cluster|listen-.*|.*advertise.*|.*-file|.*-allowed-.*|discovery-(srv|token|endpoints)"
                      r"|enable-distributed-tracing")

SECTIONS = {
    **{flag: ("client-transport-security", flag) for flag in
       ("cert-file", "key-file", "client-cert-file", "client-key-file", "client-cert-auth", "trusted-ca-file", "auto-tls")},
    **{"peer-" + key: ("peer-transport-security", key) for key in
       ("cert-file", "key-file", "client-cert-file", "client-key-file", "client-cert-auth", "trusted-ca-file", "auto-tls",
        "skip-client-san-verification")},
    "client-cert-allowed-hostname": ("client-transport-security", "allowed-hostname"),
    "peer-cert-allowed-hostname": ("peer-transport-security", "allowed-hostname"),
    "peer-cert-allowed-cn": ("peer-transport-security", "allowed-cn"),
    "socket-reuse-port": ("socket-options", "reuse-port"),
    "socket-reuse-address": ("socket-options", "reuse-address"),
}
LISTS = {"allowed-cn", "allowed-hostname", "cipher-suites", "log-outputs"}
# Lines of old installation guides.
LEFTOVERS = ["discovery:", "proxy: 'off'", "enable-v2: true", "log-package-levels:", "debug: false", "wal-dir:", "unknown-key: 1"]


@dataclasses.dataclass
class Launch:
    arguments: list
    variables: dict
    file: str = ""

    def __str__(self):
        line = " ".join([*(f"{name}={value!r}" for name, value in self.variables.items()), "etcd", *map(repr, self.arguments)])
        return line + "".join("\n    " + line for line in self.file.splitlines())


class Generator:
    def __init__(self, etcd, metcd):
        self.etcd, self.kind = etcd, functools.cache(self.ask_kind)
        listed = re.findall(r"(?m)^  --([a-z0-9-]+)(?: '(.*)'| (\d+))?$", self.output(etcd, "--help"))
        self.defaults = {name: quoted or bare for name, quoted, bare in listed}
        assert len(self.defaults) > 100, "the format of etcd's --help has changed"
        self.single = [name for name in self.defaults if not COMBINED.fullmatch(name)]
        groups = self.output(metcd, "--help").split("\n\n")
        self.without_effect = {name for group in groups if group.startswith("No effect") for name in re.findall(r"(?m)^  --(\S+)", group)}

    @staticmethod
    def output(*command):
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    def ask_kind(self, flag):
        """The help has no types, so etcd's parser is asked."""
        for kind, value in (("text", "x"), ("boolean", "true"), ("integer", "7"), ("duration", "1s")):
            if subprocess.run([self.etcd, f"--{flag}={value}", "--version"], capture_output=True, check=False).returncode == 0:
                return kind
        return "text"

    def values(self, flag):
        """Returns pairs of a value and a row."""
        default = self.defaults[flag]
        # These defaults are not valid values.
        has_default = "${" not in default and flag != "cipher-suites"
        values = [*[default] * has_default, *TEXTS.get(flag, VALUES.get(self.kind(flag), []))]
        is_lenient = flag in self.without_effect or flag.startswith("discovery")
        return [(value, row or LENIENT * is_lenient) for value, _, row in (value.partition("|") for value in values)]

    def random_trial(self, seed):
        """Returns the launches on one data directory, and the rows that permit a difference."""
        rng = random.Random(seed)
        client, peer = rng.choice(CLIENTS), rng.choice(PEERS)
        settings, rows = {**client.settings(), **peer.settings()}, {client.row, peer.row}
        for flag in rng.sample(self.single, rng.randrange(4)):
            settings[flag], row = rng.choice(self.values(flag))
            rows.add(row)
        restart = rng.choice(RESTARTS) if rng.random() < 0.25 else None
        return self.trial(rng, settings, rows, restart)

    def each_trial(self):
        """Yields a name and a function for each choice and each value by itself."""
        def alone(name, settings, row, restart=None):
            return name, lambda: self.trial(random.Random(name), settings, {row}, restart)
        for choice in CLIENTS + PEERS:
            yield alone(choice.text.strip(), choice.settings(), choice.row)
        for choice in RESTARTS:
            yield alone("restart " + choice.text, {"name": "m"}, choice.row, choice)
        for flag in self.single:
            for value, row in self.values(flag):
                yield alone(f"{flag}={value}", {flag: value}, row)

    def trial(self, rng, settings, rows, restart):
        rows, starts = set(rows), [settings, *([{**settings, **restart.settings()}] if restart else [])]
        source = rng.choice(["flags", "flags", "variables", "both", "file", "file"])
        launches = [self.as_file(rng, one, rows) if source == "file" else self.as_flags(rng, one, source) for one in starts]
        return launches, rows - {""}

    def as_flags(self, rng, settings, source):
        launch = Launch([], {})
        for flag, value in settings.items():
            dashes = rng.choice(["--", "--", "--", "-"])
            # An empty variable counts as unset.
            if value and (source == "variables" or source == "both" and rng.random() < 0.5):
                launch.variables["ETCD_" + flag.upper().replace("-", "_")] = value
            elif self.kind(flag) == "boolean":
                launch.arguments.append(dashes + flag if value == "true" and rng.random() < 0.5 else f"{dashes}{flag}={value}")
            else:
                launch.arguments += rng.choice([[f"{dashes}{flag}={value}"], [dashes + flag, value]])
        if rng.random() < 0.2:
            # Kubernetes sets these for a Service named etcd.
            launch.variables.update(ETCD_PORT="tcp://10.9.0.2:2379", ETCD_SERVICE_HOST="10.9.0.2", ETCD_VERSION="3.5.0")
        return launch

    def as_file(self, rng, settings, rows):
        document = {}
        for flag, value in settings.items():
            section, key = SECTIONS.get(flag, ("", flag))
            typed = self.typed(flag, key, value)
            if isinstance(typed, str) and self.kind(flag) != "text":
                rows.add(LENIENT)
            (document.setdefault(section, {}) if section else document)[key] = typed
        if rng.random() < 0.2:
            text = json.dumps(document, indent=rng.choice([None, 2]))
        else:
            lines = [line for line in rng.sample(LEFTOVERS, rng.randrange(3))]
            if "name" in document and rng.random() < 0.3:
                lines.append("name: replaced-below")
            for key, value in document.items():
                if isinstance(value, dict):
                    lines += [key + ":", *(f"  {inner}: {self.spelled(rng, item)}" for inner, item in value.items())]
                    lines += ["  ca-file: ../ca.pem"] * ("security" in key and rng.random() < 0.3)
                else:
                    lines.append(f"{key}: {self.spelled(rng, value)}")
            text = rng.choice(["", "---\n", "# comment\n"]) + rng.choice(["\n", "\r\n"]).join(lines) + "\n"
        by_variable = rng.random() < 0.3
        return Launch([] if by_variable else ["--config-file", "etcd.yml"], {"ETCD_CONFIG_FILE": "etcd.yml"} if by_variable else {}, text)

    def typed(self, flag, key, value):
        """Returns the value as the file needs it. A value that has no such form stays a string."""
        kind = self.kind(flag)
        if key in LISTS:
            return value.split(",") if value else []
        if kind == "boolean" and value.lower() in ("true", "1", "false", "0", "f"):
            return value.lower() in ("true", "1")
        if kind == "integer" and re.fullmatch(r"\+?[\d_]+|0x\d+", value):
            return int(value, 0)
        if kind == "duration" and (value == "0" or DURATION.fullmatch(value)):
            units = {"ns": 1, "us": 1e3, "µs": 1e3, "ms": 1e6, "s": 1e9, "m": 60e9, "h": 3600e9}
            size = sum(float(number) * units[unit] for number, unit in re.findall(r"([\d.]+)(ns|us|µs|ms|s|m|h)", value))
            return int(-size if value.startswith("-") else size)
        return value

    @staticmethod
    def spelled(rng, value):
        if isinstance(value, bool):
            return rng.choice(["true", "True", "yes", "on"] if value else ["false", "False", "no", "off"])
        if isinstance(value, int):
            # Helm writes large integers with an exponent.
            return f"{value:.12e}" if value >= 1e6 and rng.random() < 0.5 else str(value)
        if isinstance(value, str) and re.fullmatch(r"[a-z][\w./:,=-]*[\w/]|[1-9]\d{0,3}", value) and rng.random() < 0.7:
            return value
        return json.dumps(value, ensure_ascii=False)
