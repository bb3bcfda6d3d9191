"""Tells the operator how to move a network to another subnet, and what has yet to move."""

from collections.abc import Iterable
from ipaddress import ip_network

import msgspec

from meshd import shell
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state.addresses.layout import AddressLayout, Prefix
from meshd.core.state.networks import pools
from meshd.core.state.networks.prefixes import UsedPrefix, UsedPrefixSet
from meshd.core.state.networks.request import taken_prefixes
from meshd.core.state.networks.retired import is_retired
from meshd.model import Endpoint, Kind, NetworkId, Service, Subnet, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

# Subnets are suggested from here if the pools are full, as they are on a host with a route to 10.0.0.0/8.
SPARE_POOLS = ("172.24.0.0/13", "192.168.128.0/17", "10.0.0.0/9")


class RemainingShape(msgspec.Struct, frozen=True):
    """Something that still has an address in a retired subnet.

    ``kind`` is "service", "client", "container", "guest" or "host". ``action`` says how to move it. That must
    be done on ``host``, or on any host if that is empty.
    """

    kind: str
    name: str
    address: str
    host: str
    action: str


def move_command(cluster: Cluster, id_: NetworkId, old: Prefix, added: Iterable[Prefix] = ()) -> str:
    """Return the command that replaces a subnet by a free one and by ``added``, or "" if none is free.

    An IPv6 subnet is replaced together with the IPv4 subnets that are paired with it.
    """
    network = cluster.networks[id_]
    spaces = [each for each in AddressLayout.build(id_, network).active_spaces if old in each.prefixes]
    leaving = [old]
    if old.version == 6 or any(each.version == 6 for each in map(_prefix_of, network.retired)):
        leaving = [*dict.fromkeys(prefix for space in spaces for prefix in space.prefixes)]
    settings = cluster.settings.pools
    ranges = [*map(ip_network, (*settings.v4, *settings.v6, *SPARE_POOLS))]
    ranges.append(pools.cluster_ula_prefix(cluster.secret))
    taken = taken_prefixes(cluster.claims, cluster.hosts.values())
    taken.append(UsedPrefixSet(UsedPrefix(_prefix_of(each), "") for each in network.retired))
    words = ["network", "update", cluster.network_name(id_)]
    for each in {prefix.version: prefix for prefix in leaving}.values():
        if (free := pools.suggest_replacement(id_, network.driver, each, ranges, taken)) is None:
            return ""
        words += ["--add-subnet", str(free)]
    words += (word for each in added for word in ("--add-subnet", str(each)))
    words += (word for each in leaving for word in ("--retire-subnet", str(each)))
    return shell.meshctl(*words)


def _prefix_of(subnet: Subnet) -> Prefix:
    return ip_network(subnet.cidr)


def remaining(tables: Tables, id_: NetworkId) -> list[RemainingShape]:
    """List what still has an address in a network's retired subnets, in the best order for moving it."""
    network = tables.networks[id_]
    shown = tables.network_name(id_)
    found = []
    for user in tables.retired_users[id_].ids() if network.retired else ():
        body = tables.endpoints.get(user) or tables.store.body(Kind.SERVICE, user)
        body = body or tables.store.body(Kind.LOCAL_SERVICE, user)
        if isinstance(body, Service):
            kind, action = "service", shell.meshctl("service", "move", f"{shown}/{body.name}")
            host = ""
        elif isinstance(body, Endpoint):
            kind, action = _how_to_move(body, shown, host_access=network.host_access)
            host = tables.host_name(body.host)
        else:
            continue
        address = next(text_ip(ip) for ip in body.ips if is_retired(network, ip))
        found.append(RemainingShape(kind, body.name, address, host, action))
    order = ("client", "service", "container", "guest", "host")
    return sorted(found, key=lambda each: (order.index(each.kind), each.host, each.name))


def _how_to_move(endpoint: Endpoint, network: str, *, host_access: bool) -> tuple[str, str]:
    """Return an endpoint's kind, and the command or the words that tell how to move it."""
    attach = shell.meshctl("attach", network, "--host", *(["--clients"] if endpoint.admits_clients else []))
    match kind_of(endpoint):
        case EndpointKind.DOCKER if endpoint.labels_pending:  # the container's name is unknown
            return "container", "restart the container that has this address"
        case EndpointKind.DOCKER:
            return "container", shell.quote_command("docker", "restart", endpoint.name)
        case EndpointKind.CONTAINER:
            return "container", "restart it, or detach and attach it"
        case EndpointKind.GUEST:
            return "guest", "shut it down, and start it again"
        case EndpointKind.CLIENT:
            return "client", shell.meshctl("client", "move", network, endpoint.name)
        case EndpointKind.HOST if not host_access:
            return "host", attach
        case EndpointKind.HOST:
            return "host", f"follows the host's containers; if you have attached it: {attach}"
        case EndpointKind.LAN_HOST:
            return "host", "follows the host's containers"
