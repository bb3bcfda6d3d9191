"""Routes between the hosts of an ipvlan network in mode l3 or l3s.

In these modes an endpoint answers no ARP, and its packets follow the host's routing table. So each host needs
a route to every remote endpoint. Its next hop is the address of the parent interface on the endpoint's host.
Hosts whose parents share no subnet get no such route: the routers between them need routes from the operator.
"""

import contextlib
import functools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface

from meshd.core.plan.objects import Route
from meshd.core.plan.view import View
from meshd.model import Endpoint, EndpointId


def routes_to_remote_endpoints(view: View, members: Mapping[EndpointId, Endpoint]) -> Iterable[Route]:
    """Return this host's routes to a network's remote endpoints."""
    local = sorted(id_ for id_ in members if members[id_].host == view.me and id_ in view.attachments)
    if not local:
        return ()
    parent = view.attachments[local[0]].parent
    own_hops = members[local[0]].next_hops
    taken = {ip for id_ in local for ip in members[id_].ips}
    found: dict[bytes, Route] = {}
    for _, endpoint in sorted(members.items()):
        # Another site's LAN may have the same subnet as this one.
        on_lan = endpoint.host != view.me and endpoint.host not in view.topology.indirect
        gateways = _on_link_next_hops(own_hops, endpoint.next_hops) if on_lan else {}
        for ip in endpoint.ips:
            if len(ip) in gateways and ip not in taken:
                found[ip] = Route(parent, ip, b"", via=gateways[len(ip)], metric=view.vxlan_port)
    return found.values()


def lan_routing_advice(parent: str, next_hops: Sequence[str], ips: Iterable[bytes]) -> Iterator[str]:
    """Yield messages that tell the operator how other machines can route to a new endpoint."""
    for ip in map(ip_address, ips):
        hop = next(
            (each.ip for each in _parse_interface_addresses(next_hops) if each.version == ip.version), None
        )
        if hop is None:
            yield f"no other host can route to {ip}: give {parent} an IPv{ip.version} address on its LAN"
        else:
            yield f"machines outside this network need a route to the endpoint: ip route add {ip} via {hop}"


@functools.lru_cache(1024)
def _on_link_next_hops(own_hops: tuple[str, ...], their_hops: tuple[str, ...]) -> dict[int, bytes]:
    """Return, per IP family, the first address in ``their_hops`` that is on a subnet of ``own_hops``.

    The arguments are the addresses of the parent interface on another host and on this one. The result maps
    address lengths to packed addresses.
    """
    own = _parse_interface_addresses(own_hops)
    on_link = [
        hop.ip.packed
        for hop in _parse_interface_addresses(their_hops)
        if any(hop.ip in each.network for each in own) and all(hop.ip != each.ip for each in own)
    ]
    return {len(ip): ip for ip in reversed(on_link)}


def _parse_interface_addresses(texts: Iterable[str]) -> list[IPv4Interface | IPv6Interface]:
    found = []
    for text in texts:
        with contextlib.suppress(ValueError):  # one peer's bad record must not stop the reconciler
            found.append(ip_interface(text))
    return found
