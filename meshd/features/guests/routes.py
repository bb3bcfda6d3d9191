"""The API's routes for guests."""

import msgspec

from meshd import shell
from meshd.errors import BadRequest, Conflict
from meshd.features.base import LazyPart
from meshd.features.endpoints import interface
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.views import EndpointDescriber, EndpointShape
from meshd.features.guests.attach import GuestRequest, attach_guest, check_request
from meshd.features.guests.context import GuestContext
from meshd.features.networks import networks
from meshd.model import text_id
from meshd.system.http.route import CreateResult, QueryParameter, RequestContext, Route


class GuestShape(EndpointShape, frozen=True):
    """A guest's endpoint. A guest without DHCP must be configured with ``ips``, ``gateways`` and ``mtu``.

    If ``waiting`` is true, the guest has yet to migrate, and the endpoint is the one on its present host.
    """

    tap: str
    gateways: list[str]
    mtu: int
    waiting: bool
    warnings: list[str]


class GuestDetachedShape(msgspec.Struct, frozen=True):
    """The result of detaching a guest. ``endpoints`` is empty if its tap was only waiting for it."""

    removed: bool
    endpoints: list[str]


async def _attach_guest(
    part: LazyPart[GuestContext], call: RequestContext, body: GuestRequest
) -> CreateResult[GuestShape]:
    """Create an endpoint for the virtual machine behind a tap of this host.

    The tap is set up. From then on, it passes frames only to the endpoint, which ends with the tap.
    """
    ctx = part.get()
    cluster = ctx.endpoint_ctx.cluster
    network = networks.find_by_name_or_id(cluster, body.network)
    checked = await check_request(body, network)
    in_kernel_thread = cluster.reconciler.in_kernel_thread
    tap = await in_kernel_thread(cluster.kernel.taps.find, body.tap, checked.mac)
    async with ctx.keeper.tap_lock(tap.ifindex):
        # Otherwise another guest on this tap could take over the endpoint that the tap was waiting for.
        await ctx.migrations.cancel(tap.ifindex)
        # A guest that has just restarted may still have its last tap's endpoint.
        await ctx.keeper.sync(ctx.keeper.index.with_mac(network.id, checked.mac or b""))
        attached = ctx.keeper.attached_at(tap.ifindex)
        if attached is None:
            await in_kernel_thread(cluster.kernel.taps.close, tap)
        found = None
        if body.takeover and attached is None:
            id_ = await ctx.migrations.expect(tap, network, checked)
        else:
            known = attached[1] if attached else tap
            found = await attach_guest(
                ctx.endpoint_ctx, ctx.keeper, known, network, checked, restored=body.restored
            )
            id_ = found.id
            await in_kernel_thread(cluster.kernel.taps.set_up, tap)
    if (endpoint := cluster.endpoints.get(id_)) is None:
        raise Conflict("the guest's endpoint was detached during the request", "try again")
    routes = interface.default_routes(networks.settings_from_record(network), endpoint)
    shape = GuestShape(
        **msgspec.structs.asdict(EndpointDescriber(cluster, ctx.resolver).show(id_, endpoint)),
        tap=tap.name,
        gateways=[route.via for route in routes if route.via],
        mtu=networks.mtu(cluster, network),
        waiting=found is None,
        warnings=[*found.warnings] if found else [],
    )
    return CreateResult(shape, found is not None and found.created)


async def _detach_guest(part: LazyPart[GuestContext], call: RequestContext) -> GuestDetachedShape:
    """Remove the endpoint of a tap, or stop waiting for its guest. The tap keeps dropping all frames."""
    ctx = part.get()
    cluster = ctx.endpoint_ctx.cluster
    name = call.path_value
    index = await cluster.reconciler.in_kernel_thread(cluster.kernel.taps.index_of, name)
    async with ctx.keeper.tap_lock(index):
        attached = ctx.keeper.attached_at(index)
        guest = ctx.migrations.waiting.get(index) or (attached and cluster.endpoints.get(attached[0]))
        if guest is None:
            return GuestDetachedShape(removed=False, endpoints=[])
        wanted = call.request.query.get("network")
        if wanted is not None and networks.endpoint_network_id(cluster, wanted) != guest.network:
            other = cluster.network_name(guest.network)
            remedy = shell.meshctl("detach", other, "--tap", name)
            raise BadRequest(f"tap {name} is on network {other}", remedy, unchanged=True)
        await ctx.migrations.cancel(index)
        if attached is None:
            return GuestDetachedShape(removed=True, endpoints=[])
        return GuestDetachedShape(await detach(ctx.endpoint_ctx, attached[0]), [text_id(attached[0])])


ROUTES = (
    Route("POST", "/v1/guests", _attach_guest, "attach"),
    Route(
        "DELETE",
        "/v1/guests/{tap}",
        _detach_guest,
        "detach",
        query=(QueryParameter("network", "Refuse if the tap is on another network than this."),),
    ),
)
