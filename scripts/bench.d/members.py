"""The command lines of metcd and etcd on the hosts of hosts.py, and the start of a cluster."""

from hosts import Host
from launcher import wait_until


def etcd_command(program: list[str], host: Host, hosts: list[Host]) -> list[str]:
    members = ",".join(f"{other.name}={other.peer_url}" for other in hosts)
    flags = (
        f"--name {host.name} --data-dir {host.name} --listen-client-urls {host.client_url} --advertise-client-urls {host.client_url} "
        f"--listen-peer-urls {host.peer_url} --initial-advertise-peer-urls {host.peer_url} --initial-cluster {members}"
    )
    return [*program, *flags.split()]


def serve_command(program: str, host: Host, hosts: list[Host]) -> list[str]:
    flags = f"--id {host.number} --data-dir {host.name} --listen-client {host.address}:2379 --listen-peer {host.address}:2380"
    return [program, "serve", *flags.split(), *(f"--member={other.number}={other.peer_url}" for other in hosts)]


def start_cluster(hosts: list[Host], serving: list[Host]) -> list[str]:
    """Makes the first member the leader. Returns the member IDs of `serving`, which omits a witness."""
    for host in hosts:
        host.start()
    wait_until("the start", lambda: all(host.put("start", b"", 2) for host in serving))
    ids = [wait_until("the status", host.status)["header"]["member_id"] for host in serving]

    def move_leader() -> bool:
        for host in serving:
            host.request("/v3/maintenance/transfer-leadership", {"targetID": ids[0]})
        return all(host.status().get("leader") == ids[0] for host in serving)

    wait_until("the first member to lead", move_leader)
    return ids
