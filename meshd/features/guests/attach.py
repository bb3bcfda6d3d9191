"""Creates the endpoint of a guest behind a tap."""

from typing import Annotated

import msgspec
import trio

from meshd.core.plan.endpoint_kinds import EndpointKind
from meshd.core.state.attachments import GUEST_IFNAME
from meshd.core.state.networks.lan import LAN_DRIVERS
from meshd.errors import BadRequest, InUse, NotFound
from meshd.features.endpoints import request
from meshd.features.endpoints.attach import OTHER_MAC, attach
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.reclaim import reclaim_and_retry
from meshd.features.endpoints.request import AttachedEndpoint, CheckedRequest, RequestingContainer
from meshd.features.guests.keeper import GuestKeeper, guest_identity
from meshd.features.networks import networks
from meshd.model import UNKNOWN_NETNS, Item
from meshd.system.kernel.devices.taps import Tap

SAME_MAC = "if this guest is a copy, give it another MAC; if it is migrating to this host, use --takeover"


class GuestRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /v1/guests. ``mac`` is that of the guest's own interface.

    With ``takeover``, the guest is migrating to this host. It then keeps its addresses, and all settings that
    the request omits.
    """

    network: Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
    tap: request.Ifname
    mac: Annotated[str, msgspec.Meta(max_length=17)]
    name: request.EndpointName | None = None
    aliases: request.Aliases = ()
    ips: request.RequestedIps = ()
    published: tuple[request.Text, ...] = ()
    allow: Annotated[tuple[request.Text, ...], msgspec.Meta(max_length=16)] = ()
    labels: dict[str, str] = {}
    takeover: bool = False


async def check_request(body: GuestRequest, network: Item) -> CheckedRequest:
    """Convert a guest's request into that of an ordinary endpoint. Raises BadRequest."""
    facts = networks.settings_from_record(network)
    if facts.driver in LAN_DRIVERS:
        raise BadRequest(
            f"a guest cannot join network {facts.name}, which has the driver {facts.driver}",
            "to put a guest directly on the LAN, use the hypervisor's macvtap, or `meshctl bridge create`",
        )
    shared = {key: getattr(body, key) for key in body.__struct_fields__ if key not in ("tap", "takeover")}
    netns = request.Netns(UNKNOWN_NETNS)
    return await request.check(
        request.AttachRequest(netns=netns, ifname=GUEST_IFNAME, **shared), EndpointKind.GUEST
    )


async def attach_guest(
    ctx: EndpointContext, keeper: GuestKeeper, tap: Tap, network: Item, checked: CheckedRequest
) -> AttachedEndpoint:
    """Give a closed tap an endpoint, or return the one that it has. Raises as ``attach`` does."""
    identity = guest_identity(checked.mac or b"", checked.request.name or "")
    formers = ctx.former_addresses.of(network.id, identity, GUEST_IFNAME)
    checked = checked._replace(owner=tap.owner, requester=RequestingContainer(identity, formers))
    try:
        found = await reclaim_and_retry(ctx, lambda: attach(ctx, checked))
    except InUse as error:
        error.hint = error.hint.replace(OTHER_MAC, SAME_MAC)
        raise
    try:
        await keeper.sync()
        if found.id not in keeper.taps:
            raise keeper.errors.get(found.id) or NotFound(f"tap {tap.name} was deleted during the attach")
    except BaseException:
        if found.created:
            with trio.CancelScope(shield=True):
                await detach(ctx, found.id)
        raise
    return found
