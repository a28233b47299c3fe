"""Latency against the offered rate, with a round trip of 2 ms between the members, TLS and authentication.

Both servers get the same flags of etcd. tests/compat/latency generates the load and delays the links.
"""

import json
import os
import statistics
import subprocess

import generator
from clusters import Cluster, Etcd, Metcd, free_ports
from generator import Result

NEW_CERTIFICATE = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1"
CERTIFICATES = [
    # Python rejects a CA without a key usage.
    "-subj /CN=ca -keyout ca.key -out ca.pem -addext keyUsage=keyCertSign",
    "-subj /CN=member -keyout key.pem -out cert.pem -CA ca.pem -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE",
]
TLS = "--cert-file=cert.pem --key-file=key.pem --peer-cert-file=cert.pem --peer-key-file=key.pem --peer-trusted-ca-file=ca.pem --peer-client-cert-auth"


class SecureEtcd(Etcd):
    program = "etcd"

    def prepare(self) -> None:
        for arguments in CERTIFICATES:
            subprocess.run(f"{NEW_CERTIFICATE} {arguments}".split(), cwd=self.directory, check=True, capture_output=True)
        # urllib and the generator read it.
        os.environ["SSL_CERT_FILE"] = os.path.join(self.directory, "ca.pem")
        self.own_ports = free_ports(self.nodes)

    def start(self, index: int) -> None:
        if index == 0:
            self.prepare()
        peers = ",".join(f"n{number}=https://127.0.0.1:{port}" for number, port in enumerate(self.peer_ports))
        self.run(index, [
            self.program, f"--name=n{index}", f"--data-dir=data{index}", f"--initial-cluster={peers}", "--log-level=error", *TLS.split(),
            f"--listen-client-urls={self.url(index)}", f"--advertise-client-urls={self.url(index)}",
            f"--listen-peer-urls=https://127.0.0.1:{self.own_ports[index]}", f"--initial-advertise-peer-urls=https://127.0.0.1:{self.peer_ports[index]}",
        ])
        if index == self.nodes - 1:
            pairs = ",".join(f"127.0.0.1:{public}=127.0.0.1:{own}" for public, own in zip(self.peer_ports, self.own_ports, strict=True))
            # As a further process of the cluster, the relay stops with it.
            self.run(self.nodes, [generator.build("latency"), f"-relay={pairs}"])

    def url(self, index: int) -> str:
        return f"https://127.0.0.1:{self.client_ports[index]}"

    def __exit__(self, *error: object) -> None:
        del os.environ["SSL_CERT_FILE"]
        super().__exit__(*error)


class SecureMetcd(SecureEtcd):
    name = "metcd"
    program = "./etcd"

    def prepare(self) -> None:
        super().prepare()
        os.symlink(os.path.abspath(self.options.bin), os.path.join(self.directory, "etcd"))


def run(cluster: Cluster, seconds: int) -> Result:
    endpoints = ",".join(cluster.url(index) for index in range(cluster.nodes))
    done = subprocess.run([generator.build("latency"), f"-endpoints={endpoints}", f"-duration={seconds}s"], stdout=subprocess.PIPE, check=False)
    if done.returncode:
        raise SystemExit(f"{cluster.name}: the load generator exited with status {done.returncode}")
    return {"steps": json.loads(done.stdout)}


def medians(rounds: list[Result]) -> list[dict[str, float]]:
    """Returns the medians of each rate that all rounds have reached."""
    rates = zip(*(result["steps"] for result in rounds), strict=False)
    return [{key: statistics.median(step[key] for step in steps) for key in steps[0]} for steps in rates]


def report(results: dict[str, list[Result]]) -> None:
    for who, rounds in results.items():
        for step in medians(rounds):
            print(f"latency {who:5}", *(f" {key} {round(value, 2):7}" for key, value in step.items()), flush=True)


CLASSES = {Metcd: SecureMetcd, Etcd: SecureEtcd}
