"""Adds a NIC to a bridge or removes it again, moving the host's addresses and routes along in one batch.

A port's addresses must move to the bridge, because the bridge receives all of the port's frames, and IPv6
does not answer there for an address of the port. Each address is added to its new device before it is deleted
from the old one, so connections survive. The kernel completes a batch even if this process is killed.

Two kernel work queues would still cause packet loss:

* A bridge that gets its first carrier sends nothing until a work queue has run, and an ARP request lost in
  that time is repeated only after a second. So we change the bridge's txqueuelen, which activates it at once
  (dev_qdisc_change_tx_queue_len, dev_activate), and copy the NIC's neighbour entries to the bridge.
* The local route of an IPv6 address is created by a work queue (addrconf_dad_work). So we delete IPv6
  addresses from the old device in a second batch, once they work on the new device.

With both measures, 24 moves lost no ping at intervals of 5 ms. A busy machine may still lose a frame.
"""

import errno
import time
from collections.abc import Iterable, Sequence

from meshd import config
from meshd.errors import KernelError
from meshd.model import text_first
from meshd.system.kernel.devices import configuration, linkwrite
from meshd.system.kernel.devices.configuration import ConfigItem, Device
from meshd.system.kernel.devices.linkdump import IFLA_ADDRESS, IFLA_MASTER, IFLA_TXQLEN
from meshd.system.kernel.netlink import frames, netlink

BRIDGE_V6_SETTLE_S = 0.2  # longest wait for the work queue that activates an IPv6 address; measured: 1-2 ms
BRIDGE_V6_SETTLE_STEP_S = 0.001

_THERE = (errno.EEXIST,)
_AWAY = (errno.ENOENT, errno.ESRCH, errno.EADDRNOTAVAIL, errno.ENODEV)
_ANY = (*range(1, 134),)  # every Linux errno, as the errors to ignore for a request that may fail
# The number of requests, and of bytes, to reserve in a netlink batch for changing the NIC and the bridge
# themselves.
_LINK_STEPS, _LINK_STEPS_BYTES = 4, 1024

_Step = tuple[bytes, tuple[int, ...], str]
"""One step of moving a NIC: (netlink request, errnos to ignore, description for error messages)."""


def add_nic_to_bridge(
    link: netlink.Netlink,
    nic: Device,
    bridge: Device,
    mac: bytes,
    lost: Sequence[ConfigItem] = (),
    *,
    queue: int,
) -> list[ConfigItem]:
    """Add a NIC to a bridge, move its configuration to the bridge, and return that configuration.

    The bridge gets the MAC address ``mac``. ``queue`` is the bridge's txqueuelen. ``lost`` holds addresses
    and routes to restore, which disappeared when another program deleted the bridge.

    On failure, rolls the change back and raises KernelError, which names anything that could not be restored.
    """
    before = configuration.read(link, nic.number)
    on_bridge = configuration.read(link, bridge.number)
    again = configuration.subtract_items(lost, [*before, *on_bridge])
    later = [thing for thing in before if configuration.is_v6_address(thing)]
    steps = [
        _change_link_step(bridge, f"MAC of {bridge.name}", frames.pack_attribute(IFLA_ADDRESS, mac), up=True),
        _change_link_step(
            nic, f"{nic.name} as a port of {bridge.name}", frames.pack_u32(IFLA_MASTER, bridge.number)
        ),
        *_activate_bridge_steps(bridge, queue),
        *_steps_to_add_config([*before, *again], nic, bridge),
        *_steps_to_delete_config([thing for thing in before if thing not in later], nic),
    ]
    steps += _neighbour_copy_steps(link, nic, bridge, len(steps))
    refused = _run_steps(link, steps)
    if not refused:
        _wait_for_ipv6_addresses(link, later, bridge)
        refused = _run_steps(link, _steps_to_delete_config(later, nic))
    left = [item for item in configuration.read(link, nic.number) if not configuration.is_link_local(item)]
    if not refused and not left:
        return before
    why = refused[0] if refused else KernelError(f"{nic.name} still has {_describe_config_items(left)}")
    problems = _run_steps(link, _steps_to_add_config(before, nic, nic))
    _wait_for_ipv6_addresses(link, later, nic)
    added = configuration.subtract_items(configuration.read(link, bridge.number), on_bridge)
    problems += _run_steps(link, [*_steps_to_delete_config(added, bridge), _leave_bridge_step(nic)])
    raise _failed_move_error(why, nic, before, configuration.read(link, nic.number), problems)


def remove_nic_from_bridge(
    link: netlink.Netlink,
    nic: Device,
    bridge: Device | None,
    mac: bytes,
    moving: Sequence[ConfigItem],
    lost: Sequence[ConfigItem] = (),
    source: Device | None = None,
) -> list[KernelError]:
    """Remove a NIC from a bridge. If the kernel refuses a step, continue, and return the errors at the end.

    The addresses and routes in ``moving`` move from the bridge to the NIC. Those in ``lost`` have disappeared
    from both devices, and are restored on the NIC. ``source`` is the name and ifindex that the NIC had when
    ``lost`` was saved. The bridge gets the MAC ``mac``; ``bridge`` is None if it no longer exists.

    Raises KernelError if the kernel cannot be queried at all.
    """
    put_back = _steps_to_add_config(lost, source or nic, nic)
    if bridge is None:
        return _run_steps(link, [*put_back, _leave_bridge_step(nic)])
    later = [thing for thing in moving if configuration.is_v6_address(thing)]
    steps = [
        *_steps_to_add_config(moving, bridge, nic),
        *put_back,
        *_steps_to_delete_config([thing for thing in moving if thing not in later], bridge),
    ]
    steps += _neighbour_copy_steps(link, bridge, nic, len(steps))
    refused = _run_steps(link, steps)
    _wait_for_ipv6_addresses(link, later, nic)
    new_mac = _change_link_step(bridge, f"MAC of {bridge.name}", frames.pack_attribute(IFLA_ADDRESS, mac))
    return refused + _run_steps(
        link, [*_steps_to_delete_config(later, bridge), _leave_bridge_step(nic), new_mac]
    )


def _activate_bridge_steps(bridge: Device, queue: int) -> list[_Step]:
    """Return steps that activate a bridge at once, by raising its txqueuelen and then restoring it."""
    lengths = (queue + 1, queue)
    return [
        _change_link_step(bridge, f"{bridge.name}'s queue", frames.pack_u32(IFLA_TXQLEN, length))
        for length in lengths
    ]


def _neighbour_copy_steps(link: netlink.Netlink, source: Device, target: Device, used: int) -> list[_Step]:
    """Return steps that copy learned neighbour entries from ``source`` to ``target``.

    Only as many are copied as fit into a netlink batch that already has ``used`` requests.
    """
    known = configuration.learned_neighbours(link, source.number)[: max(0, config.NETLINK_BATCH - used)]
    return [(message, _ANY, "neighbours") for message in configuration.copy_requests(known, source, target)]


def _wait_for_ipv6_addresses(link: netlink.Netlink, things: Sequence[ConfigItem], device: Device) -> None:
    """Wait up to BRIDGE_V6_SETTLE_S for IPv6 addresses to work on a device.

    A time-out is not an error: at worst a packet is lost.
    """
    wanted = {configuration.address_of(thing) for thing in things}
    until = time.monotonic() + BRIDGE_V6_SETTLE_S
    while wanted - configuration.usable_ipv6_addresses(link, device.number) and time.monotonic() < until:
        time.sleep(BRIDGE_V6_SETTLE_STEP_S)


def fits_in_one_batch(things: Iterable[ConfigItem]) -> bool:
    """Return whether one netlink batch can hold all requests that move ``things`` to another device."""
    sizes = [2 * len(configuration.pack_for_storage([thing])) + frames.HEADER_BYTES for thing in things]
    count = 2 * len(sizes) + _LINK_STEPS
    size = sum(sizes) + _LINK_STEPS_BYTES
    return count <= config.NETLINK_BATCH and size <= config.NETLINK_BATCH_BYTES


def _change_link_step(device: Device, what: str, attributes: bytes, up: bool | None = None) -> _Step:
    return linkwrite.pack_change_request(attributes, device.number, up=up), (), what


def _leave_bridge_step(nic: Device) -> _Step:
    return _change_link_step(nic, f"{nic.name} as a standalone interface", frames.pack_u32(IFLA_MASTER, 0))


def _steps_to_add_config(things: Sequence[ConfigItem], source: Device, target: Device) -> list[_Step]:
    ordered = configuration.in_dependency_order(things)
    steps = zip(configuration.copy_requests(ordered, source, target), ordered, strict=True)
    return [(message, _THERE, f"{configuration.text(thing)} on {target.name}") for message, thing in steps]


def _steps_to_delete_config(things: Sequence[ConfigItem], device: Device) -> list[_Step]:
    return [
        (message, _AWAY, f"removing the moved configuration from {device.name}")
        for message in configuration.pack_delete_requests(things, device)
    ]


def _run_steps(link: netlink.Netlink, steps: Sequence[_Step]) -> list[KernelError]:
    answers = link.transact([message for message, _, _ in steps])
    return [
        KernelError(what, errno=error.errno, words=error.words or error.what)
        for (_, tolerated, what), error in zip(steps, answers, strict=True)
        if error is not None and error.errno not in tolerated
    ]


def _failed_move_error(
    why: KernelError,
    nic: Device,
    before: Sequence[ConfigItem],
    now: Sequence[ConfigItem],
    problems: Sequence[KernelError],
) -> KernelError:
    """Build the error for a failed move, saying whether the rollback restored everything."""
    missing = configuration.subtract_items(before, now)
    if missing or problems:
        told = _describe_config_items(missing) if missing else problems[0].what
        return KernelError(
            f"{nic.name} could not become a port ({why.what}), and is now missing {told}",
            "reapply this host's network configuration to the interface, "
            "e.g. with ifup or networkctl reconfigure",
            errno=why.errno,
        )
    return KernelError(
        f"{nic.name} could not become a port: {why.what}; the change was rolled back", errno=why.errno
    )


def _describe_config_items(things: Sequence[ConfigItem]) -> str:
    return text_first(things, show=configuration.text)
