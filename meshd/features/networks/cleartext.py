"""Keeps clear text off the internet, unless the user has chosen it.

A new overlay is encrypted if its packets could cross the internet. If a public host joins later, it is
excluded from the overlays that are plain only by default (state/networks/encrypted.py).
"""

from collections.abc import Iterator

from meshd.alarms import Alarm, AlarmKind
from meshd.core.state.internet import is_on_internet
from meshd.core.state.networks import encrypted
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Conflict
from meshd.model import HostFacts, HostId, Kind, Network, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

CLEAR_TEXT = AlarmKind("clear-text", check="encryption")
EXCLUDED = AlarmKind("public-host-excluded", check="encryption", fatal=True)
UNCONFIRMED = AlarmKind("encryption-unconfirmed", check="encryption")

CHOOSE = "accept clear text with `network update --no-encrypted`, or encrypt the network"


def reason_to_encrypt(cluster: Cluster, request: NetworkRequest) -> str:
    """Return why a new network is encrypted although its request does not say so, or "" if it is not."""
    if request.driver != "overlay" or encrypted.OPTION in request.options:
        return ""
    seen_at = cluster.node.routes.topology.seen_at
    for host in (cluster.me, *sorted(cluster.remaining())):
        facts = cluster.members[host].facts
        if facts.hidden:
            return f"{cluster.host_name(host)} is behind NAT"
        for address in filter(None, (facts.address, seen_at.get(host))):
            if is_on_internet(address):
                return f"{cluster.host_name(host)} has the public address {text_ip(address)}"
    return ""


def creation_warnings(cluster: Cluster, network: Network, request: NetworkRequest) -> Iterator[str]:
    """Say why a new network is encrypted without being asked, and whether its MTU suits that."""
    if encrypted.is_encrypted(network) and (reason := reason_to_encrypt(cluster, request)):
        port = cluster.settings.wireguard.port
        yield (
            f"network {network.name} is encrypted, because {reason}; its traffic uses UDP port {port} "
            "between the hosts"
        )
    if network.oversized:
        yield (
            f"the MTU {network.mtu} of network {network.name} leaves no room for WireGuard: TCP is clamped "
            "to fit, and other large packets are fragmented"
        )


def check_host_allowed(tables: Tables, network: Network) -> None:
    """Raise Conflict if this host must not send a network's clear text, because its address is public."""
    facts = _published_facts(tables, tables.me)
    if facts is not None and encrypted.excludes_host(network, facts):
        raise Conflict(
            f"network {network.name} is not encrypted, and {facts.name} has the public address "
            f"{text_ip(facts.vtep)}, so its traffic would cross the internet in clear text",
            f"{CHOOSE}: {encrypted.update_command(network)}",
            unchanged=True,
        )


def excluded_hosts(tables: Tables, network: Network) -> set[HostId]:
    """Return the members that must stay off a network, because their addresses are public."""
    hosts = tables.remaining() if encrypted.is_plain_by_default(network) else ()
    known = ((host, _published_facts(tables, host)) for host in hosts)
    return {host for host, facts in known if facts and encrypted.excludes_host(network, facts)}


def _published_facts(tables: Tables, host: HostId) -> HostFacts | None:
    """Return a host's record. Unlike ``tables.hosts``, it has this host's advertised address."""
    facts = tables.store.body(Kind.HOST, host)
    return facts if isinstance(facts, HostFacts) else None


def health(cluster: Cluster) -> Iterator[Alarm]:
    """Yield the problems that `status` shows about clear text."""
    plain = {}
    for id_, network in cluster.networks.items():
        if network.clear_text == encrypted.ENDING:
            yield UNCONFIRMED(
                f"not all hosts have confirmed that they encrypt network {network.name}",
                "once they are running, repeat",
                remedy=encrypted.update_command(network),
                subject=network.name,
            )
        elif encrypted.is_plain_by_default(network):
            plain[id_] = network
    # Plain overlays send nothing through NAT or a relay, and relays/reachability.py reports that.
    reached = cluster.remaining() - cluster.node.routes.topology.indirect if plain else set()
    known = {host: facts for host in reached if (facts := _published_facts(cluster, host))}
    public = {host: facts for host, facts in known.items() if is_on_internet(facts.vtep)}
    in_use = cluster.networks_in_use()
    for id_, network in plain.items() if public and len(known) > 1 else ():
        excluded = {host for host, facts in public.items() if encrypted.excludes_host(network, facts)}
        users = {cluster.me, *cluster.endpoints.hosts_on_network(id_)} if id_ in in_use else set()
        remedy = encrypted.update_command(network)
        if cut_off := excluded & users:
            summary = (
                f"network {network.name} is not encrypted, so it carries no traffic to or from the public "
                f"address of {cluster.host_names(cut_off)}"
            )
            yield EXCLUDED(summary, CHOOSE, remedy=remedy, subject=network.name)
        if exposed := public.keys() - excluded:
            summary = (
                f"network {network.name} is not encrypted, so its traffic crosses the internet in clear "
                f"text, to and from the public address of {cluster.host_names(exposed)}"
            )
            yield CLEAR_TEXT(summary, CHOOSE, remedy=remedy, subject=network.name)
