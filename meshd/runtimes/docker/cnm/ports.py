"""Docker's calls that publish a container's ports, and that withdraw them.

Docker makes these calls only for the network that provides the container's default gateway. From version 28
on, one network can provide it for IPv4 and another for IPv6. Docker then asks both networks for all ports,
and each publishes them in its own IP family.
"""

from collections.abc import Iterable

import msgspec

from meshd.core.plan.publish import PublishedPortRange, check_port_count_limit, parse_skipping_unknown
from meshd.errors import BadRequest
from meshd.features.endpoints import amend, publish
from meshd.model import EndpointId
from meshd.runtimes.docker import binding as docker
from meshd.runtimes.docker.cnm import protocol as cnm
from meshd.runtimes.docker.cnm.driver import require_endpoint_id
from meshd.runtimes.docker.context import DockerContext
from meshd.system.agent.tables import Tables
from meshd.system.http.body import convert_to_type

PORTS = (49153, 65535)  # Docker's own range of host ports for -P and -p PORT


async def publish_container_ports(ctx: DockerContext, ask: cnm.ExternalConnectivityRequest) -> cnm.EmptyBody:
    """Publish a container's ports."""
    cluster = ctx.cluster
    options = ask.Options or {}
    bindings = convert_to_type(options.get(cnm.PORTMAP) or [], list[cnm.PortBinding], "-p")
    check_port_count_limit(len(bindings))
    if not bindings:
        return cnm.UNCHANGED
    id_ = require_endpoint_id(cluster, ask.NetworkID, ask.EndpointID)
    if cluster.endpoints[id_].published:
        return cnm.UNCHANGED
    if (other := _other_publishing_endpoint(cluster, id_)) is not None:
        mine, its = (4, 6) if options.get(cnm.IPV4_GATEWAY_ONLY) else (6, 4)
        ports = _published_ports(cluster, other)
        await amend.replace_container_ports(
            cluster, {other: _restrict_to_family(ports, its), id_: _restrict_to_family(ports, mine)}
        )
        return cnm.EmptyBody()
    default = "" if all(one.HostIP for one in bindings) else await ctx.default_address.get()
    fixed = [_port(one, default).wanted for one in bindings if 0 < one.HostPort >= one.HostPortEnd]
    others = [_port(one, default) for one in bindings if not 0 < one.HostPort >= one.HostPortEnd]
    served = ctx.endpoint_ctx.address_ctx.served
    await amend.replace_published_ports(
        cluster, served, id_, await publish.choose_host_ports(cluster, served, others, fixed)
    )
    return cnm.EmptyBody()


async def unpublish_ports(ctx: DockerContext, ask: cnm.EndpointIdRequest) -> cnm.EmptyBody:
    """Unpublish an endpoint's ports.

    If another endpoint of the container publishes the ports in the other IP family, it takes over both
    families.
    """
    cluster = ctx.cluster
    id_ = docker.endpoint_of(cluster, ask.NetworkID, ask.EndpointID)
    if id_ is None or id_ not in cluster.endpoints or not cluster.endpoints[id_].published:
        return cnm.UNCHANGED
    if (other := _other_publishing_endpoint(cluster, id_)) is not None:
        ports = [*_published_ports(cluster, other), *_published_ports(cluster, id_)]
        await amend.replace_container_ports(cluster, {id_: [], other: ports})
    await amend.replace_published_ports(cluster, ctx.endpoint_ctx.address_ctx.served, id_, ())
    return cnm.EmptyBody()


def _other_publishing_endpoint(tables: Tables, id_: EndpointId) -> EndpointId | None:
    """Return another endpoint of the container that has published ports and is on a different network."""
    network = tables.endpoints[id_].network
    for sibling in tables.attachments.in_same_namespace(tables.attachments[id_]):
        endpoint = tables.endpoints.get(sibling)
        if endpoint is not None and endpoint.network != network and endpoint.published:
            return sibling
    return None


def _published_ports(tables: Tables, id_: EndpointId) -> list[PublishedPortRange]:
    return [*parse_skipping_unknown(tables.endpoints[id_].published)]


def _restrict_to_family(ports: Iterable[PublishedPortRange], family: int) -> list[PublishedPortRange]:
    return [msgspec.structs.replace(one, family=family) for one in ports if family in one.families()]


def _port(said: cnm.PortBinding, default_address: str) -> publish.DynamicPortRequest:
    """Parse one -p (--publish) option. Raises BadRequest."""
    protocol = publish.PROTOCOL_NAMES.get(said.Proto)
    if protocol is None:
        raise BadRequest(f"-p: protocol {said.Proto} is not one of tcp, udp, sctp")
    first, last = PORTS
    if said.HostPort:
        first = said.HostPort
        last = max(said.HostPort, said.HostPortEnd)
    address = said.HostIP or default_address
    where = f"[{address}]:" if ":" in address else f"{address}:" if address else ""
    one = PublishedPortRange.parse(f"{where}{first}:{said.Port}/{protocol}")
    return publish.DynamicPortRequest(one, last, anywhere=not said.HostPort)
