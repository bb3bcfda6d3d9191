"""Finds what Docker cannot move to a network's new subnet.

A Docker network never changes its subnets. That is usually harmless, because Docker accepts any address from
meshd's IPAM driver. But a fixed address must be in those subnets, and Docker asks for each of their families.
"""

from collections.abc import Iterable, Iterator, Sequence
from ipaddress import ip_address, ip_network

from meshd import shell
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.networks.docker import SHORT_ID
from meshd.errors import BadRequest
from meshd.features.addresses import former
from meshd.features.endpoints.context import EndpointContext
from meshd.features.networks.obstacles import Obstacle
from meshd.model import DockerNetwork, Item, NetworkId, text_first
from meshd.runtimes.docker import binding
from meshd.system.agent.tables import Tables


def _replacement_advice(tables: Tables, network: NetworkId) -> str:
    """Say how to give containers a Docker network that has a network's present subnets."""
    name = tables.network_name(network)
    create = shell.meshctl("docker", "create", name, "--name", f"{name}-new")
    return f"run `{create}` on that host, and create the containers with --network {name}-new"


def check_not_newly_retired(ctx: EndpointContext, network: Item, ips: Sequence[bytes]) -> None:
    """Like the function in former.py, but with advice that works: Docker would refuse a new address."""
    layout = AddressLayout.of(network)
    try:
        former.check_not_newly_retired(ctx.cluster, ctx.former_addresses, layout, ips)
    except BadRequest as error:
        hint = f"for an address in {layout.text}, {_replacement_advice(ctx.cluster, network.id)}"
        raise BadRequest(error.what, hint) from None


def _why_unusable(docker_network: DockerNetwork, cidrs: Iterable[str]) -> str:
    """Say why a Docker network cannot get addresses from the subnets ``cidrs``, or return ""."""
    own = {ip_network(each.cidr) for each in docker_network.subnets}
    active = {*map(ip_network, cidrs)}
    subject = f"Docker's network {docker_network.docker_id[:SHORT_ID]}"
    if not docker_network.ours and not own <= active:
        return f"{subject} uses Docker's own IPAM, which cannot move to another subnet"
    if lost := {each.version for each in own} - {each.version for each in active}:
        return f"{subject} needs an IPv{min(lost)} subnet"
    return ""


async def list_obstacles(tables: Tables, request: tuple[NetworkId, list[str]]) -> list[Obstacle]:
    """List this host's Docker networks and containers that cannot move to these subnets by a restart."""
    network, cidrs = request
    found = []
    for each in binding.bindings_to(tables, network, settled=True):
        if why := _why_unusable(each, cidrs):
            hint = (
                f"{_replacement_advice(tables, network)}; then run `docker network rm "
                f"{each.docker_id[:SHORT_ID]}`, and repeat the command"
            )
            found.append(Obstacle(why, hint, blocks=True))
    if names := sorted(_containers_fixed_outside(tables, network, cidrs)):
        what = f"a restart does not move the containers with a fixed address: {text_first(names)}"
        found.append(Obstacle(what, "give each a new one (see docs/runtimes/docker.md)", blocks=False))
    return found


def _containers_fixed_outside(tables: Tables, network: NetworkId, cidrs: list[str]) -> Iterator[str]:
    for id_ in tables.endpoints.at(network, tables.me) & tables.attachments.keys():
        endpoint = tables.endpoints[id_]
        container = tables.attachments[id_].container
        is_inside = any(ip_address(endpoint.ips[0]) in ip_network(each) for each in cidrs)
        is_container = kind_of(endpoint) in (EndpointKind.CONTAINER, EndpointKind.DOCKER)
        if is_container and container is not None and not container.automatic and not is_inside:
            yield endpoint.name
