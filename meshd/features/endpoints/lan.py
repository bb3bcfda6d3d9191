"""The parts of attach and detach that are specific to macvlan and ipvlan networks.

Attach checks the parent interface (plan/host/parents.py has the rules), and creates it if it is a missing
VLAN sub-interface. It then probes the LAN for address conflicts and creates the endpoint's device. Once the
device is inside the container, the daemon recognises it by its interface alias
(kernel/devices/containers.py). A sub-interface that meshd created is deleted with the last endpoint on it.
"""

import ipaddress
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence, Set
from contextlib import asynccontextmanager
from functools import partial
from typing import TypeVar

import msgspec
import structlog
import trio

from meshd.core.plan import names
from meshd.core.plan.host import parents
from meshd.core.plan.host.parents import NetworkSharingParent, ParentInterface, ParentRequest
from meshd.core.state.addresses.layout import Prefix
from meshd.core.state.addresses.singles import Allocation
from meshd.core.state.families import has_ipv6
from meshd.core.state.networks.lan import (
    LAN_DRIVERS,
    driver_with_article,
    mode_of,
    parent_of,
    parse_vlan_name,
    shares_parents_mac,
)
from meshd.errors import BadRequest, Conflict, InUse, MeshdError
from meshd.features.addresses import per_family
from meshd.features.addresses.obtain import AddressRecipient
from meshd.features.endpoints.adoption import AdoptionState
from meshd.features.endpoints.kernel_errors import try_delete_link
from meshd.features.endpoints.request import AttachedEndpoint
from meshd.features.networks import networks
from meshd.model import ID_BYTES, EndpointId, Item, Network, NetworkId, text_ip, text_mac
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables
from meshd.system.kernel.devices.lan import LanDeviceSpec

log = structlog.get_logger("meshd.lan")

PROBES = 3  # probes per address, like PROBE_NUM in RFC 5227
PROBE_WAIT_S = 0.1  # interval between probes; RFC 5227 waits 1 to 2 s, because hosts may all boot at once
PROBE_POLL_S = 0.05  # how often to check for a reply
# IPv6 probes wait this long for the NIC's link-local address, which it gets 1 to 2 s after coming up (RFC
# 4862, 5.4.2).
SOLICITS_WAIT_S = 3.0
STRANGERS_MAX = 8  # an attach gives up after finding this many addresses in use on the LAN
# How long to wait for a conflicting device to disappear: the devices of a deleted namespace linger while the
# kernel dismantles it.
LEAVING_WAIT_S = 1.0
LEAVING_POLL_S = 0.1
LINK_LOCAL = b"\xfe\x80" + bytes(6)

T = TypeVar("T")


class ChosenParent(msgspec.Struct, frozen=True):
    """The parent interface on which an endpoint's device is created, and warnings about it."""

    parent: ParentInterface
    warnings: tuple[str, ...] = ()


@asynccontextmanager
async def choose_parent(
    cluster: Cluster, adoption: AdoptionState, network: Item, wanted_mac: bytes | None
) -> AsyncIterator[ChosenParent]:
    """Find and check a new endpoint's parent interface. meshd does not delete it during the attach.

    Raises BadRequest, Conflict, Unavailable or KernelError.
    """
    facts = networks.settings_from_record(network)
    if wanted_mac is not None and shares_parents_mac(facts):
        what = f"mac: endpoints of {driver_with_article(facts.driver)} network in mode {mode_of(facts)}"
        raise BadRequest(f"{what} use their parent's MAC address", "omit --mac")
    async with cluster.locks.parent_lock:
        parent = await _ensure_parent(cluster, network)
        cluster.locks.parents[parent.name] += 1
    try:
        await _check_ipvlan_mode(cluster, facts, parent)
        async with _parent_with_link_local(cluster, parent, facts) as ready:
            warnings = [*parents.warnings(ready, facts)]
            for line in warnings:
                log.warning("parent", network=facts.name, warning=line)
            if not facts.host_access:
                warnings.append(f"{facts.name}: this host and the endpoint cannot reach each other")
            yield ChosenParent(ready, tuple(warnings))
    except BaseException:
        cluster.locks.parents[parent.name] -= 1
        if parse_vlan_name(parent.name) is not None:
            with trio.CancelScope(shield=True):
                await delete_unused_vlans(cluster, adoption)
        raise
    cluster.locks.parents[parent.name] -= 1


async def _ensure_parent(cluster: Cluster, network: Item) -> ParentInterface:
    """Read and check the parent interface, first creating it if it is a missing VLAN sub-interface."""
    facts = networks.settings_from_record(network)
    parent = await _read_parent(cluster, parent_of(facts))
    vlan = parse_vlan_name(parent.name) if parent.missing else None
    if vlan is not None:
        carrier = await _read_parent(cluster, vlan[0])
        parents.check_vlan_parent(carrier, facts.name, parent.name)
        await _create_vlan(cluster, network.id, parent.name, carrier, vlan[1])
    try:
        if vlan is not None:
            parent = await _read_parent(cluster, parent.name)
        lost = cluster.reconciler.orphans().keys()
        using = await _network_ids_on_parent(cluster, parent.name, but=lost)
        others = [
            NetworkSharingParent(o.name, o.driver, mode_of(o))
            for user, o in using.items()
            if user != network.id
        ]
        try:
            parents.check_parent_usable(ParentRequest(facts, parent, others, network.id in using))
        # Name the parent's endpoints, so that those of dead containers get released.
        except Conflict as error:
            there = cluster.attachments.on_parent(parent.name) - lost
            raise InUse(error.what, error.hint, there, unchanged=error.unchanged) from None
    except BaseException:
        if vlan is not None:
            with trio.CancelScope(shield=True):
                await try_delete_link(cluster, parent.name)
        raise
    return parent


async def _create_vlan(
    cluster: Cluster, network: NetworkId, name: str, carrier: ParentInterface, number: int
) -> None:
    make = cluster.kernel.lan.make_vlan
    alias = names.ownership_alias(cluster.mark, network)
    await cluster.reconciler.in_kernel_thread(make, name, carrier.index, number, alias)


async def _check_ipvlan_mode(cluster: Cluster, facts: Network, parent: ParentInterface) -> None:
    """Raise Conflict if a new ipvlan could change the mode of the parent's existing ipvlans."""

    async def conflict() -> tuple[str, str] | None:
        found = await cluster.reconciler.in_kernel_thread(cluster.kernel.lan.ipvlan_on, parent.index)
        return parents.ipvlan_mode_conflict(parent.name, mode_of(facts), found)

    if facts.driver == "ipvlan" and (refusal := await _wait_until_gone(conflict)):
        what, hint = refusal
        raise Conflict(what, hint, unchanged=True)


async def _wait_until_gone(find: Callable[[], Awaitable[T | None]]) -> T | None:
    """Poll ``find`` until it returns None. If it still finds something after LEAVING_WAIT_S, return that."""
    deadline = trio.current_time() + LEAVING_WAIT_S
    while True:
        found = await find()
        if found is None or trio.current_time() >= deadline:
            return found
        await trio.sleep(LEAVING_POLL_S)


@asynccontextmanager
async def _parent_with_link_local(
    cluster: Cluster, parent: ParentInterface, facts: Network
) -> AsyncIterator[ParentInterface]:
    """Yield the parent once it has the link-local address that is needed to probe for IPv6 addresses.

    The VLAN sub-interfaces that meshd creates have no address, so that the host cannot be reached through
    them. They get a temporary link-local address until the ``with`` block ends.
    """
    if not has_ipv6(facts) or not _is_own_vlan(cluster, parent):
        yield await _wait_for_ipv6_ready(cluster, parent, facts)
        return
    kernel = cluster.reconciler.in_kernel_thread
    ip = LINK_LOCAL + cluster.entropy(8)
    try:
        await kernel(cluster.kernel.lan.add_link_local, parent.index, ip)
        seen = await _read_parent(cluster, parent.name)
        yield parent if seen.missing else seen
    finally:
        with trio.CancelScope(shield=True):
            await kernel(cluster.kernel.lan.remove_link_local, parent.index, ip)


def _is_own_vlan(tables: Tables, device: ParentInterface) -> bool:
    return device.kind == "vlan" and names.network_id_from_alias(device.alias, tables.mark) is not None


async def _wait_for_ipv6_ready(cluster: Cluster, parent: ParentInterface, facts: Network) -> ParentInterface:
    """Wait up to SOLICITS_WAIT_S until the parent can send IPv6 probes, and return its current state.

    A NIC that has just come up cannot send neighbour solicitations yet.
    """
    with trio.move_on_after(SOLICITS_WAIT_S):
        while parent.solicits == "soon" and has_ipv6(facts):
            await trio.sleep(PROBE_POLL_S)
            seen = await _read_parent(cluster, parent.name)
            if seen.missing:
                break
            parent = seen
    return parent


async def _read_parent(cluster: Cluster, name: str | None) -> ParentInterface:
    return await cluster.reconciler.in_kernel_thread(cluster.kernel.lan.parent, name)


async def networks_on_parent(cluster: Cluster, parent: str) -> list[str]:
    """Return the names of the networks that have local endpoints on a parent. Raises KernelError."""
    return sorted(network.name for network in (await _network_ids_on_parent(cluster, parent)).values())


async def _network_ids_on_parent(
    cluster: Cluster, parent: str, but: Set[EndpointId] = frozenset()
) -> dict[bytes, Network]:
    """Return the networks that have local endpoints on a parent interface, ignoring those in ``but``."""
    noted = cluster.attachments.on_parent(parent)
    unnoted = cluster.attachments.on_parent("")
    found: dict[bytes, Network] = {}
    for network_id in cluster.endpoints.networks_of(cluster.me):
        other = cluster.networks.get(network_id)
        if other is None or other.driver not in LAN_DRIVERS:
            continue
        here = cluster.endpoints.at(network_id, cluster.me)
        if _have_common_endpoint(here, noted, but) or (
            _have_common_endpoint(here, unnoted, but)
            and await _parent_interface_name(cluster, other) == parent
        ):
            found[network_id] = other
    return found


async def probe_and_reserve_ips(
    to: AddressRecipient,
    wanted: tuple[bytes, ...],
    parent: ParentInterface,
    *,
    alone: bool = False,
    within: Prefix | None = None,
) -> Allocation:
    """Reserve addresses for an endpoint, after probing that no other device on the LAN uses them.

    If another device has an address from ``wanted``, this raises Conflict with that device's MAC. Any other
    address that is in use is skipped, and not tried again during the reuse delay. Raises KernelError if the
    LAN cannot be probed. ``within`` limits the choice if nothing is wanted.
    """
    cluster = to.cluster
    network = to.network
    endpoint = to.endpoint
    passed_over: list[EndpointId] = []
    try:
        for _ in range(STRANGERS_MAX):
            if within is not None and not wanted:
                allotted = await per_family.allocate_in_range(to, within)
            else:
                allotted = await per_family.allocate(to, wanted, alone=alone)
            try:
                taken = await _addresses_in_use(cluster, parent, allotted.ips)
            except BaseException:
                cluster.usage.unreserve(endpoint)
                raise
            if not taken:
                return allotted
            cluster.usage.unreserve(endpoint)
            told = ", ".join(f"{text_ip(ip)} by {text_mac(mac)}" for ip, mac in taken.items())
            log.warning(
                "address in use on the LAN", network=networks.settings_from_record(network).name, by=told
            )
            cluster.events.publish(
                "conflict",
                network=networks.settings_from_record(network).name,
                text=f"in use on the LAN: {told}",
            )
            if wanted:
                what = f"address in use on the LAN of {parent.name}: {told}"
                raise Conflict(
                    what,
                    "choose another --ip, or change the address of the device that uses it",
                    unchanged=True,
                )
            keeper = cluster.entropy(ID_BYTES)
            passed_over.append(keeper)
            cluster.usage.reserve(network.id, allotted.index, keeper)
            cluster.usage.start_reuse_cooldown(network.id, allotted.index, cluster.clock.now())
    finally:
        for keeper in passed_over:
            cluster.usage.unreserve(keeper)
    what = f"{STRANGERS_MAX} addresses in a row are in use on the LAN of {parent.name}, most recently {told}"
    hint = "give this network a part of the LAN that nothing else allocates from: --ip-range or --exclude"
    raise Conflict(what, hint, unchanged=True)


async def _addresses_in_use(
    cluster: Cluster, parent: ParentInterface, ips: Sequence[bytes]
) -> dict[bytes, bytes]:
    """Return the addresses among ``ips`` that are in use on the LAN, each with its holder's MAC.

    The LAN is probed PROBES times. The parent's own addresses are checked directly, since no other device
    answers for them.
    """
    mine = {ipaddress.ip_interface(text).ip.packed for text in parent.addresses}
    taken = {ip: parent.mac for ip in ips if ip in mine}
    if taken:
        return taken
    kernel = cluster.reconciler.in_kernel_thread
    lan = cluster.kernel.lan
    try:
        until = trio.current_time()
        for _ in range(PROBES):
            until += PROBE_WAIT_S
            taken = await kernel(lan.ask, parent.index, ips)
            while not taken and (left := until - trio.current_time()) > 0:
                await trio.sleep(min(PROBE_POLL_S, left))
                taken = await kernel(lan.answers, parent.index, ips)
            if taken:
                return taken
        return {}
    finally:
        with trio.CancelScope(shield=True):
            await kernel(lan.forget, parent.index, ips)


def _have_common_endpoint(here: Set[EndpointId], there: Set[EndpointId], but: Set[EndpointId]) -> bool:
    """Return whether two sets share an endpoint that is not in ``but``."""
    return bool((here & there) - but) if but else not here.isdisjoint(there)


async def _parent_interface_name(cluster: Cluster, network: Network) -> str:
    """Return the name of a network's configured parent interface, or else of this host's default parent.

    This is needed for attachments from earlier versions, which did not record the parent.
    """
    try:
        return parent_of(network) or (await _read_parent(cluster, None)).name
    except MeshdError:
        return ""


async def create(
    cluster: Cluster, endpoint: AttachedEndpoint, where: ChosenParent, records: Callable[[], Sequence[Item]]
) -> None:
    """Create the endpoint's device, then write its records. If the write fails, delete the device.

    Raises Conflict, Unavailable, KernelError.
    """
    facts = networks.settings_from_record(endpoint.network)
    host_if = endpoint.attachment.host_if
    device = LanDeviceSpec(
        name=host_if,
        kind=facts.driver,
        mode=mode_of(facts),
        alias=names.container_device_alias(cluster.mark, endpoint.network.id, endpoint.id),
        parent=where.parent.index,
        mtu=facts.mtu,
        mac=None if shares_parents_mac(facts) else endpoint.endpoint.mac,
    )
    with cluster.reconciler.protecting(host_if):
        async with cluster.locks.parent_lock:
            # Check the mode again: another ipvlan may have appeared while the address was being allocated.
            await _check_ipvlan_mode(cluster, facts, where.parent)
            await cluster.reconciler.in_kernel_thread(cluster.kernel.lan.make_container_device, device)
        try:
            await cluster.writer.commit(records())
        except BaseException:
            with trio.CancelScope(shield=True):
                await try_delete_link(cluster, host_if)
            raise
        finally:
            cluster.reconciler.changed(endpoint.network.id, endpoint.id)


async def restore_vlans(cluster: Cluster) -> None:
    """Recreate the VLAN sub-interfaces that local endpoints use, once the NIC beneath them is back.

    Call periodically.
    """
    for network_id in cluster.endpoints.networks_of(cluster.me):
        facts = cluster.networks.get(network_id)
        parent = parent_of(facts) if facts is not None and facts.driver in LAN_DRIVERS else None
        vlan = parse_vlan_name(parent) if parent is not None else None
        if parent is None or vlan is None or not cluster.endpoints.at(network_id, cluster.me):
            continue
        async with cluster.locks.parent_lock:
            try:
                if not (await _read_parent(cluster, parent)).missing:
                    continue
                carrier = await _read_parent(cluster, vlan[0])
                if carrier.missing or not carrier.up:
                    continue
                await _create_vlan(cluster, network_id, parent, carrier, vlan[1])
                log.info("VLAN sub-interface recreated", link=parent)
            except MeshdError as error:
                log.warning(
                    "could not recreate VLAN sub-interface", link=parent, error=error.what, seldom=True
                )


def may_be_made_for(parent: str) -> bool:
    """Return whether a parent may be a VLAN sub-interface that meshd created.

    An empty name counts too, because an earlier version did not record the parent.
    """
    return not parent or parse_vlan_name(parent) is not None


async def delete_unused_vlans(cluster: Cluster, adoption: AdoptionState) -> None:
    """Delete unused VLAN sub-interfaces that meshd created. Failures are retried on the next call.

    A VLAN stays if it has an address, is a port of a bridge, or carries another program's device.
    """
    async with cluster.locks.parent_lock:
        try:
            found = await cluster.reconciler.in_kernel_thread(cluster.kernel.lan.vlans, cluster.mark)
            for name in found:
                wanted = cluster.locks.parents[name] or adoption.has_pending_on_parent(name)
                if wanted or await _network_ids_on_parent(cluster, name):
                    continue
                device = await _read_parent(cluster, name)
                addresses = map(ipaddress.ip_interface, device.addresses)
                addressed = any(each.version == 4 or not each.is_link_local for each in addresses)
                if device.missing or device.master or addressed:
                    continue
                kernel = cluster.reconciler.in_kernel_thread
                dependent = cluster.kernel.lan.dependent
                if upper := await _wait_until_gone(partial(kernel, dependent, device.index)):
                    log.info("VLAN sub-interface kept", link=name, carries=str(upper), seldom=True)
                else:
                    await try_delete_link(cluster, name)
        except MeshdError as error:
            log.warning("could not check VLAN sub-interfaces", error=error.what, seldom=True)
