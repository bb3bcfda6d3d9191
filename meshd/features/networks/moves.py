"""Tells the operator how to move a network to another subnet, and what has yet to move."""

from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_network

import msgspec

from meshd import shell
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state.addresses.layout import AddressLayout, Prefix
from meshd.core.state.networks import pools, routed
from meshd.core.state.networks.kubernetes import is_kubernetes
from meshd.core.state.networks.prefixes import UsedPrefix, UsedPrefixSet
from meshd.core.state.networks.request import taken_prefixes
from meshd.core.state.networks.retired import is_retired
from meshd.core.state.networks.vips import vips_of
from meshd.model import Endpoint, Kind, NetworkId, Rule, Service, text_ip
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
    """Return the command that replaces a subnet by a free one and by ``added``, or "" if there is none.

    The subnets that are paired with it are replaced too.
    """
    network = cluster.networks[id_]
    options = network.options
    if is_kubernetes(network) or vips_of(options) or routed.routed_address_lengths(options):
        return ""  # these cannot move, or only to a subnet that the routers know
    pairs = [space.prefixes for space in AddressLayout.build(id_, network).active_spaces]
    last = next((pair[-1] for pair in pairs if old in pair), None)  # several pairs may share an IPv6 subnet
    if last is None:
        return ""
    leaving = [*dict.fromkeys(prefix for pair in pairs if last in pair for prefix in pair)]
    settings = cluster.settings.pools
    ranges = [*map(ip_network, (*settings.v4, *settings.v6, *SPARE_POOLS))]
    ranges.append(pools.cluster_ula_prefix(cluster.secret))
    taken = taken_prefixes(cluster.claims, cluster.hosts.values())
    avoided = [ip_network(each.cidr) for each in network.retired]
    avoided += (each for each in prefixes_in_rules(cluster, id_) if not any(map(each.overlaps, leaving)))
    taken.append(UsedPrefixSet(UsedPrefix(each, "") for each in avoided))
    words = ["network", "update", cluster.network_name(id_)]
    for _, each in sorted({prefix.version: prefix for prefix in leaving}.items()):
        if (free := pools.suggest_replacement(id_, network.driver, each, ranges, taken)) is None:
            return ""
        words += ["--add-subnet", str(free)]
    words += (word for each in added for word in ("--add-subnet", str(each)))
    words += (word for each in leaving for word in ("--retire-subnet", str(each)))
    return shell.meshctl(*words)


def prefixes_in_rules(tables: Tables, id_: NetworkId) -> list[Prefix]:
    """Return the addresses and prefixes that a network's policy rules name."""
    rules = (item.body for kind in (Kind.RULE, Kind.LOCAL_RULE) for item in tables.store.live(kind))
    own = [rule for rule in rules if isinstance(rule, Rule) and rule.network == id_]
    found = []
    for selector in sorted({each for rule in own for each in (rule.source, rule.destination)}):
        with suppress(ValueError):
            found.append(ip_network(selector))
    return found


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
            kind, action = how_to_move(body, shown, host_access=network.host_access)
            host = tables.host_name(body.host)
        else:
            continue
        address = next(text_ip(ip) for ip in body.ips if is_retired(network, ip))
        found.append(RemainingShape(kind, body.name, address, host, action))
    order = ("client", "service", "container", "guest", "host")
    return sorted(found, key=lambda each: (order.index(each.kind), each.host, each.name))


def how_to_move(endpoint: Endpoint, network: str, *, host_access: bool) -> tuple[str, str]:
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
