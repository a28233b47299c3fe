"""Impairments of a cluster. Each gets the hosts with its victim first, and lasts until `Host.cure`."""

from collections.abc import Callable

from hosts import Host

LINK_MEGABITS = 100
# Longer than any trial.
HUNG_SECONDS = 300


def each(hosts: list[Host], action: Callable[[Host], None]) -> None:
    for host in hosts:
        action(host)


def lose(hosts: list[Host], condition: str, both_ways: bool = True) -> None:
    """Drops packets between the first host and its peers."""
    hosts[0].discard([f"ip saddr {peer.address} {condition}" for peer in hosts[1:]])
    for peer in hosts[1:] if both_ways else []:
        peer.discard([f"ip saddr {hosts[0].address} {condition}"])


def hung_disk(hosts: list[Host]) -> None:
    hosts[0].delay_syncs(HUNG_SECONDS)


def slow_disk(hosts: list[Host]) -> None:
    hosts[0].delay_syncs(0.5)


def throttled(hosts: list[Host]) -> None:
    hosts[0].throttle()


def frozen(hosts: list[Host]) -> None:
    hosts[0].freeze()


def partition(hosts: list[Host]) -> None:
    lose(hosts, "")


def large_packets(hosts: list[Host]) -> None:
    lose(hosts, "meta length > 1400")


def large_packets_in(hosts: list[Host]) -> None:
    lose(hosts, "meta length > 1400", both_ways=False)


def packet_loss(hosts: list[Host]) -> None:
    lose(hosts, "numgen random mod 100 < 30")


def hung_disks(hosts: list[Host]) -> None:
    each(hosts, lambda host: host.delay_syncs(HUNG_SECONDS))


def slow_disks(hosts: list[Host]) -> None:
    each(hosts, lambda host: host.delay_syncs(0.8))


def dropped_connections(hosts: list[Host]) -> None:
    each(hosts, Host.forget_connections)


def narrow_links(hosts: list[Host]) -> None:
    each(hosts, lambda host: host.limit_bandwidth(LINK_MEGABITS))


OF_ONE_MEMBER = {
    "hung-disk": hung_disk,
    "slow-disk": slow_disk,
    "throttled": throttled,
    "frozen": frozen,
    "partition": partition,
    "large-packets": large_packets,
    "large-packets-in": large_packets_in,
    "packet-loss": packet_loss,
}
OF_ALL_MEMBERS = {"hung-disks": hung_disks, "slow-disks": slow_disks, "dropped-connections": dropped_connections, "narrow-links": narrow_links}
