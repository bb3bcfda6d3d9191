"""`meshctl attach --host`: gives this host a lasting endpoint on an overlay.

The endpoint is the one that --host-access creates (hostaccess.py). hostguard.py limits what reaches the host
through it, and hostchecks.py tells the operator what does.
"""

from collections.abc import Sequence
from typing import Annotated

import msgspec

from meshd import shell
from meshd.alarms import Alarm
from meshd.core.plan import names
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.names import name_and_aliases
from meshd.core.state.networks.kubernetes import is_kubernetes
from meshd.core.state.networks.lan import LAN_DRIVERS
from meshd.errors import BadRequest, Conflict, Unavailable
from meshd.features.dns.server import Resolver
from meshd.features.endpoints import hostaccess, hostchecks
from meshd.features.endpoints.attach import attach
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.hostguard import HostGuard
from meshd.features.endpoints.reclaim import reclaim_and_retry
from meshd.features.endpoints.request import (
    Aliases,
    AttachedEndpoint,
    AttachRequest,
    CheckedRequest,
    EndpointName,
    Netns,
    RequestedIps,
)
from meshd.features.endpoints.views import EndpointDescriber, EndpointShape
from meshd.features.networks import networks
from meshd.model import HOST_NETNS, EndpointId, Item, Network, NetworkId, text_id, text_ip
from meshd.system.agent.hooks import OK
from meshd.system.http.route import CreateResult, RequestContext, Route


class HostAttachRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /v1/host-endpoints. By default, the endpoint has the host's name.

    With ``clients``, the network's WireGuard clients may reach the host. A request without it shuts them out.
    """

    network: Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
    name: EndpointName | None = None
    aliases: Aliases = ()
    ips: RequestedIps = ()
    clients: bool = False


class HostEndpointShape(EndpointShape, frozen=True):
    """A host's own endpoint.

    ``listening`` has the ports, such as "22/tcp", on which the host's programs now accept traffic for the
    endpoint's addresses. ``warnings`` says what may keep the endpoint from working as expected.
    ``clients`` is true if the network's WireGuard clients may reach the host.
    """

    clients: bool
    listening: list[str]
    warnings: list[str]


class HostDetachedShape(msgspec.Struct, frozen=True):
    """The result of detaching a host.

    ``endpoints`` has the id of the removed endpoint. ``kept`` is true if the host keeps an address, because
    the network was created with --host-access or --kubernetes.
    """

    removed: bool
    endpoints: list[str]
    kept: bool


async def attach_host(ctx: EndpointContext, request: HostAttachRequest) -> AttachedEndpoint:
    """Give this host a lasting endpoint, or change the one that it has. Raises as ``attach`` does."""
    cluster = ctx.cluster
    network = networks.find_by_name_or_id(cluster, request.network)
    facts = networks.settings_from_record(network)
    _check_supports_hosts(facts)
    if request.clients and facts.host_access:
        what = f"--clients has no use on network {facts.name}: with --host-access, it cannot have clients"
        raise BadRequest(what, "omit the option, or use a network without --host-access", unchanged=True)
    blocks = await cluster.hooks.host_endpoint_alarms(network.id, facts)
    async with cluster.locks.host_access_lock(network.id):
        mine, _ = hostaccess.find_host_endpoint(cluster, network.id)
        wanted = AttachRequest(network.id.hex(), Netns(HOST_NETNS), names.host(network.id), ips=request.ips)
        moves = await _leave_retired_subnet(ctx, network, mine, request.ips)
        if mine is None:
            _refuse_blocks(blocks)
            name = request.name or _default_name(ctx, network.id)
            wanted = msgspec.structs.replace(wanted, name=name, aliases=request.aliases)
        found = await attach(ctx, CheckedRequest(wanted, mac=None, published=(), allow=()))
        await hostaccess.make_lasting(
            cluster, found.id, request.name, request.aliases, admits_clients=request.clients
        )
        endpoint = cluster.endpoints[found.id]
    shared = (_name_clash(ctx, network.id, name) for name in name_and_aliases(endpoint))
    warnings = (*moves, *found.warnings, *filter(None, shared), *(each.text for each in blocks))
    if found.endpoint.admits_clients and not request.clients:
        warnings += ("WireGuard clients no longer reach this host; to admit them again, add --clients",)
    return found._replace(endpoint=endpoint, warnings=warnings)


async def _leave_retired_subnet(
    ctx: EndpointContext, network: Item, mine: EndpointId | None, requested: Sequence[str]
) -> list[str]:
    """Move the endpoint ``mine`` if its address is retired and not requested again. Return warnings.

    Raises BadRequest if another retired address is requested.
    """
    cluster = ctx.cluster
    layout = AddressLayout.of(network)
    ips = layout.parse_requested_ips(requested)
    old = () if mine is None else cluster.endpoints[mine].ips
    if ips and {*ips} <= {*old}:
        return []
    layout.check_not_retired(ips)
    if mine is None or not hostaccess.has_retired_address(cluster, mine):
        return []
    await ctx.address_ctx.grant_requests.with_retries(
        lambda: hostaccess.move_endpoint(ctx, network, mine, ips)
    )
    advice = "update the firewall rules, policy rules and programs that name the old address"
    return [f"this host has given up {' and '.join(map(text_ip, old))}, in a retired subnet; {advice}"]


def _refuse_blocks(blocks: Sequence[Alarm]) -> None:
    """Raise Conflict if other firewalls would drop a network's packets once this host is attached."""
    if blocks:
        what = f"if this host is attached, {'; '.join(each.summary for each in blocks)}"
        raise Conflict(
            what, f"to allow that, run: {' && '.join(each.remedy for each in blocks)}", unchanged=True
        )


def _default_name(ctx: EndpointContext, network: NetworkId) -> str:
    """Return the host's name. Raises Conflict if calls to another endpoint or a service use that name."""
    name = hostaccess.host_endpoint_name(ctx.cluster)
    if clash := _name_clash(ctx, network, name.lower()):
        raise Conflict(clash, "give the host's endpoint another name with --name", unchanged=True)
    return name


def _name_clash(ctx: EndpointContext, network: NetworkId, name: str) -> str:
    """Describe the service or container that has a name on a network, or return "" if there is none."""
    cluster = ctx.cluster
    taken = f"the name {name} on network {cluster.network_name(network)}"
    if any((each.network, each.name) == (network, name) for each in ctx.address_ctx.served.services.values()):
        return f"{taken} leads to a service, and not to this host"
    for each in (cluster.endpoints[id_] for id_ in cluster.endpoints.on(network)):
        if kind_of(each) is not EndpointKind.HOST and name in name_and_aliases(each):
            return f"{taken} also leads to endpoint {each.name} on {cluster.host_name(each.host)}"
    return ""


def _check_supports_hosts(network: Network) -> None:
    """Raise BadRequest unless a host can be attached to the network."""
    if network.driver in LAN_DRIVERS:
        problem = f"it has the driver {network.driver}"
        hint = "the host reaches other hosts' endpoints over the LAN, and its own with --host-access"
    elif network.driver != "overlay":
        problem = f"it is a {network.driver} network, whose endpoints this host already reaches"
        hint = "name an overlay network"
    elif network.internal:
        problem = "it is internal, which keeps its endpoints from all hosts"
        hint = "add the containers that the host must reach to a second network, and attach the host to that"
    elif is_kubernetes(network):
        problem = "it is a Kubernetes network, on which every host already has a lasting address"
        hint = f"{shell.meshctl('endpoint', 'ls', '--network', network.name)} lists them"
    else:
        return
    raise BadRequest(f"a host cannot be attached to network {network.name}: {problem}", hint, unchanged=True)


async def _attach_host(
    ctx: EndpointContext,
    resolver: Resolver,
    host_guard: HostGuard,
    call: RequestContext,
    body: HostAttachRequest,
) -> CreateResult[HostEndpointShape]:
    """Give this host an endpoint of its own on an overlay network.

    The endpoint survives reboots. If it exists, it gets the name, the aliases and the setting for clients
    that the request has. It also leaves a retired subnet, unless ``ips`` has its present address.
    """
    cluster = ctx.cluster
    found = await reclaim_and_retry(ctx, lambda: attach_host(ctx, body))
    await cluster.reconciler.settled()
    if error := host_guard.ruleset.error:
        what = f"this host is attached, but the rules that limit access to it are not in force: {error.what}"
        raise Unavailable(what, error.hint or "repeat the command; meshd also keeps trying")
    shown = EndpointDescriber(cluster, resolver).show(found.id, found.endpoint)
    resolver.directory.publish([found.id])  # or else the host's resolver might cache a negative answer
    warnings = [*found.warnings]
    if (lookup := await hostchecks.check_names(cluster, found.endpoint)).state != OK:
        warnings.append(f"{lookup.detail}; run: {lookup.remedy}" if lookup.remedy else lookup.detail)
    listening = await hostchecks.listening_ports(cluster, found.endpoint)
    shape = HostEndpointShape(
        **msgspec.structs.asdict(shown),
        clients=found.endpoint.admits_clients,
        listening=listening,
        warnings=warnings,
    )
    return CreateResult(shape, found.created)


async def _detach_host(ctx: EndpointContext, call: RequestContext) -> HostDetachedShape:
    """Remove this host's lasting endpoint from a network. If it has none, nothing changes."""
    cluster = ctx.cluster
    network = networks.endpoint_network_id(cluster, call.path_value)
    mine, _ = hostaccess.find_host_endpoint(cluster, network)
    if mine is not None and await hostaccess.detach_lasting(ctx, mine):
        return HostDetachedShape(removed=True, endpoints=[text_id(mine)], kept=False)
    return HostDetachedShape(removed=False, endpoints=[], kept=mine in cluster.endpoints)


ROUTES = (
    Route("POST", "/v1/host-endpoints", _attach_host, "attach"),
    Route("DELETE", "/v1/host-endpoints/{network}", _detach_host, "detach"),
)
