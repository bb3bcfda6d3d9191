"""Creates the endpoint of a guest behind a tap."""

from functools import partial
from typing import Annotated

import msgspec
import structlog
import trio

from meshd.core.plan.endpoint_kinds import EndpointKind
from meshd.core.state.attachments import GUEST_IFNAME
from meshd.core.state.networks.lan import LAN_DRIVERS
from meshd.core.state.readiness import InterfaceState
from meshd.errors import BadRequest, Conflict, NotFound
from meshd.features.endpoints import amend, request
from meshd.features.endpoints.attach import attach
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.reclaim import reclaim_and_retry
from meshd.features.endpoints.request import AttachedEndpoint, CheckedRequest, RequestingContainer
from meshd.features.guests.addresses import guest_identity
from meshd.features.guests.keeper import GuestKeeper
from meshd.features.networks import networks
from meshd.model import UNKNOWN_NETNS, Item
from meshd.system.kernel.devices.taps import Tap

log = structlog.get_logger("meshd.guests")

MACHINE_PREFIX = "guest:"  # of ``Attachment.netns_path``


class GuestRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /v1/guests. ``mac`` is that of the guest's own interface.

    With ``takeover``, the guest is migrating to this host. It then keeps its addresses, and all settings that
    the request omits. With ``restored``, it resumes from a saved state, and is refused unless it can keep its
    address. The interfaces of one virtual machine share their ``machine``, which defaults to their ``name``.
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
    restored: bool = False
    machine: request.EndpointName | None = None


async def check_request(body: GuestRequest, network: Item) -> CheckedRequest:
    """Convert a guest's request into that of an ordinary endpoint. Raises BadRequest."""
    facts = networks.settings_from_record(network)
    if facts.driver in LAN_DRIVERS:
        raise BadRequest(
            f"a guest cannot join network {facts.name}, which has the driver {facts.driver}",
            "to put a guest directly on the LAN, use the hypervisor's macvtap, or `meshctl bridge create`",
        )
    own = ("tap", "takeover", "restored", "machine")
    shared = {key: getattr(body, key) for key in body.__struct_fields__ if key not in own}
    netns = request.Netns(UNKNOWN_NETNS, path=MACHINE_PREFIX + body.machine if body.machine else "")
    converted = request.AttachRequest(netns=netns, ifname=GUEST_IFNAME, **shared)
    checked = await request.check(converted, EndpointKind.GUEST)
    may_have_ipv6 = body.takeover or body.restored or any(":" in ip for ip in body.ips)
    if not may_have_ipv6 and any(":" not in subnet.cidr for subnet in facts.subnets):
        for port in checked.published:
            if port.family == 6:
                what = f"published: {port}: the guest has no IPv6 address"
                raise BadRequest(what, "give it one with --ip, or publish the port on IPv4", unchanged=True)
    return checked


async def attach_guest(
    ctx: EndpointContext,
    keeper: GuestKeeper,
    tap: Tap,
    network: Item,
    checked: CheckedRequest,
    *,
    restored: bool = False,
) -> AttachedEndpoint:
    """Give a closed tap an endpoint, or return the one that it has. Raises as ``attach`` does."""
    cluster = ctx.cluster
    wanted = checked.request
    identity = guest_identity(checked.mac or b"", wanted.name or "")
    activity = await cluster.reconciler.in_kernel_thread(cluster.kernel.taps.activity, tap)
    path = wanted.netns.path or MACHINE_PREFIX + (wanted.name or (checked.mac or b"").hex())
    checked = checked._replace(
        request=msgspec.structs.replace(wanted, netns=request.Netns(UNKNOWN_NETNS, path=path)),
        owner=tap.owner,
        requester=RequestingContainer(identity),
        link=(InterfaceState.FINE if activity and activity.is_open else InterfaceState.DOWN).value,
        choose_addresses=partial(keeper.addresses.choose, identity, restored=restored),
    )
    found = await reclaim_and_retry(ctx, lambda: attach(ctx, checked))
    for warning in found.warnings:  # libvirt shows nothing of a hook that succeeds
        log.warning("guest attached", name=found.endpoint.name, warning=warning)
    if not found.attachment.netns_path:  # it was adopted, or attached by 0.2.2314
        await amend.update_attachment(cluster, found.id, netns_path=path)
    elif wanted.netns.path not in ("", found.attachment.netns_path):
        machine = found.attachment.netns_path.removeprefix(MACHINE_PREFIX)
        raise Conflict(f"this tap is already attached, as part of machine {machine}", "detach it first")
    try:
        await keeper.sync([found.id])
        if found.id not in keeper.taps:
            raise keeper.errors.get(found.id) or NotFound(f"tap {tap.name} was deleted during the attach")
    except BaseException:
        if found.created:
            with trio.CancelScope(shield=True):
                await detach(ctx, found.id)
        raise
    return found
