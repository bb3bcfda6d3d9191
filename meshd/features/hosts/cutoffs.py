"""Predicts which networks in use a change of the settings would cut off, so that a reload can warn first."""

from collections.abc import Iterable, Iterator
from ipaddress import ip_address

from meshd.config import Settings, is_interface_name
from meshd.core.state.internet import is_public
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.core.swim.members import Member
from meshd.model import text_first
from meshd.system.agent.cluster import Cluster


def connectivity_loss_warnings(cluster: Cluster, wanted: Settings) -> list[str]:
    """Return a warning for each setting in ``wanted`` that endangers a network in use."""
    peers = [cluster.members[host] for host in cluster.alive() if host != cluster.me]
    checks = (
        _advertise_change_warnings,
        _relay_change_warnings,
        _ip_version_change_warnings,
        _vxlan_port_change_warnings,
    )
    return [warning for check in checks for warning in check(cluster, wanted, peers)]


def _advertise_change_warnings(cluster: Cluster, wanted: Settings, peers: list[Member]) -> Iterator[str]:
    new = wanted.gossip.advertise
    own = cluster.members[cluster.me].address.host
    if new == cluster.settings.gossip.advertise or (new or cluster.bound.host) == own:
        return
    direct = [peer for peer in peers if peer.id not in cluster.node.routes.topology.indirect]
    if new is None:
        outside = [peer for peer in direct if is_public(peer.facts.address)]
        if cut := _describe_shared_overlays(cluster, outside, only_plain=True):
            yield f"removing gossip.advertise may cut off {cut}: only encrypted networks cross NAT without it"
    elif cut := _describe_shared_overlays(cluster, direct, only_plain=True):
        yield (
            f"gossip.advertise may cut off {cut}, because all hosts then send to {new} instead of {own}; to "
            f"let a host at another site join, undo the setting and run: meshctl token --address {new}"
        )


def _relay_change_warnings(cluster: Cluster, wanted: Settings, peers: list[Member]) -> Iterator[str]:
    if wanted.wireguard.relay or not cluster.settings.wireguard.relay:
        return
    users = {peer.id for peer in peers if cluster.me in peer.facts.relays}
    # A peer that does not use this relay reaches all hosts without it, so it can take over.
    spare = any(peer.id not in users and not peer.facts.no_relay for peer in peers)
    names = sorted(
        network.name
        for id_, network in cluster.networks.items()
        if is_encrypted(network) and len(users & cluster.endpoints.hosts_on_network(id_)) > 1
    )
    if names and not spare:
        yield (
            f"wireguard.relay may cut off {_format_network_names(names)} between "
            f"{cluster.host_names(users)}, because no "
            "other relay is known; keep relay = true until another host that they all reach has joined"
        )


def _ip_version_change_warnings(cluster: Cluster, wanted: Settings, peers: list[Member]) -> Iterator[str]:
    def versions(settings: Settings) -> set[int]:
        bind = settings.gossip.bind
        second = settings.gossip.second_bind
        main = cluster.bound.host if bind is None or is_interface_name(bind) else bind
        return {ip_address(each).version for each in (main, second) if each}

    for lost in versions(cluster.settings) - versions(wanted):
        if cut := _describe_shared_overlays(
            cluster, (peer for peer in peers if ip_address(peer.facts.address).version == lost)
        ):
            yield (
                f"a restart may cut off {cut}, because this host then has no IPv{lost} address for gossip; "
                "keep one in gossip.bind or gossip.second_bind"
            )


def _vxlan_port_change_warnings(cluster: Cluster, wanted: Settings, peers: list[Member]) -> Iterator[str]:
    port = wanted.vxlan.port
    others = (
        peer for peer in peers if peer.id in cluster.hosts and cluster.hosts[peer.id].vxlan_port != port
    )
    if port != cluster.settings.vxlan.port and (cut := _describe_shared_overlays(cluster, others)):
        yield f"a restart will cut off {cut}, because vxlan.port differs there; use one port on all hosts"


def _describe_shared_overlays(cluster: Cluster, peers: Iterable[Member], *, only_plain: bool = False) -> str:
    """Name the overlays that this host shares with any of ``peers``, and those peers. Return "" for none."""
    ids = {peer.id for peer in peers}
    names = []
    hosts = set()
    for id_ in cluster.networks_in_use():
        network = cluster.networks.get(id_)
        if network is None or network.driver != "overlay" or (only_plain and is_encrypted(network)):
            continue
        if there := ids & cluster.endpoints.hosts_on_network(id_):
            names.append(network.name)
            hosts |= there
    return (
        f"{_format_network_names(sorted(names))} between this host and {cluster.host_names(hosts)}"
        if names
        else ""
    )


def _format_network_names(names: list[str]) -> str:
    return f"{'networks' if names[1:] else 'network'} {text_first(names)}"
