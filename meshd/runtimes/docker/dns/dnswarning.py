"""The alarm for Docker containers that cannot resolve the cluster's names.

A container with a DNS proxy is tested with a real query (dnsproxies.py). meshd cannot send one in a container
without a proxy, so it goes by where Docker forwards that container's queries.
"""

from collections.abc import Sequence
from ipaddress import ip_address
from typing import NamedTuple

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan.names import DOCKER_RESOLVER, NAME_SERVERS
from meshd.features.dns.resolvconf import parse_server_addresses
from meshd.features.dns.server import Resolver
from meshd.features.dns.zone import DOMAIN
from meshd.model import text_first, text_ip

ALARM = AlarmKind("docker-dns", check="names")


class FailingContainer(NamedTuple):
    """A container that cannot resolve the cluster's names."""

    name: str
    has_proxy: bool
    error: str  # why the helper unit could not set up a proxy; "" if the unit is not running
    bypass: str = ""  # the name server in the container's resolv.conf, if meshd does not get its queries
    is_internal_on_old_docker: bool = False  # whether Docker may forward none of its queries, even with --dns


def bypassing_name_server(resolver: Resolver, name_servers: Sequence[str]) -> str:
    """Return the first name server of a container's resolv.conf if its queries miss meshd, or else "".

    A name server inside the container or on a meshd network may forward to meshd, so it does not count.
    """
    first = parse_server_addresses(name_servers[:1])  # this omits meshd's own addresses
    if not first or first[0] in resolver.redirected or ip_address(first[0].partition("%")[0]).is_loopback:
        return ""
    return "" if resolver.directory.is_on_network(first[0]) else first[0]


def forwarders_reach_meshd(
    resolver: Resolver, forwarders: Sequence[str] | None, ips: Sequence[bytes], *, internal: bool
) -> bool:
    """Return whether the queries that Docker forwards for a container reach meshd's name server.

    ``forwarders`` comes from ``sandboxes.read_upstream_resolvers``, and ``ips`` are the container's
    addresses.
    """
    if forwarders is None:  # Docker uses the host's resolvers, unless its own settings name others
        if not resolver.directory.askers.isdisjoint(map(text_ip, ips)):
            return True
        forwarders = resolver.own_resolvers
    if internal:  # all other resolvers are unreachable, so Docker skips them at once
        return any(each in NAME_SERVERS for each in forwarders)
    return any(each in (*NAME_SERVERS, *resolver.redirected) for each in forwarders[:1])


def dns_failure_alarm(failing: Sequence[FailingContainer]) -> Alarm | None:
    """Return the alarm for these containers, or None if there are none."""
    # The groups need different remedies, so the alarm names one group at a time.
    bypassing = [each for each in failing if each.bypass]
    without_proxy = [each for each in failing if not each.has_proxy]
    forwardable = [each for each in without_proxy if not each.is_internal_on_old_docker]
    group = sorted(forwardable or without_proxy or bypassing or failing)
    if not group:
        return None
    names = text_first([each.name for each in group])
    symptom = f"Docker containers cannot resolve the cluster's names ({names})"
    first = group[0]
    if first.bypass:
        return ALARM(
            f"{symptom}: the /etc/resolv.conf of {first.name} names {first.bypass}, which bypasses meshd",
            f"put `nameserver {DOCKER_RESOLVER}` first in that file, or recreate the container without "
            f"its own resolv.conf and with --dns {first.bypass} (Compose: dns)",
        )
    if first.has_proxy:
        return ALARM(
            f"{symptom}: a query to {DOCKER_RESOLVER} gets no answer from meshd",
            "look for the cause, such as a firewall in the container",
            remedy=shell.quote_command("meshctl", "trace", first.name, f"{first.name}.{DOMAIN}"),
        )
    cause = f"failed: {first.error}" if first.error else "is not running"
    restore_unit = "under systemd, reinstall meshd's units and restart meshd-docker-names.socket"
    if first.is_internal_on_old_docker:
        return ALARM(
            f"{symptom}: they are only on internal networks, where Docker before version 26 may forward no "
            f"queries, and the unit meshd-docker-names {cause}",
            f"{restore_unit}; otherwise upgrade to Docker 26 or later, or also connect the containers to a "
            "meshd network that is not internal",
        )
    return ALARM(
        f"{symptom}: Docker does not forward their queries to meshd, and the unit meshd-docker-names {cause}",
        f"{restore_unit}; otherwise recreate the containers with --dns {NAME_SERVERS[0]}, or change Docker's "
        "settings",
        remedy="meshctl docker dns",
    )
