"""Reads LAN bridges (which have the host's NICs as ports), and moves NICs into and out of them.

plan/host/bridges.py decides which moves are allowed, and portmove.py carries them out.
"""

import errno
from pathlib import Path
from typing import Any

from meshd.core.plan.host.bridges import DeviceConfiguration, Nic, NicMoveRequest
from meshd.core.plan.host.parents import StackedDevice
from meshd.errors import KernelError
from meshd.system.kernel.devices import configuration, linkdump, portmove, uppers
from meshd.system.kernel.devices.configuration import Device
from meshd.system.kernel.host import forwarding
from meshd.system.kernel.netlink import netlink

ARPHRD_ETHER = 1
IFF_LOOPBACK = 0x8
SYSFS = Path("/sys/class/net")


def nic_fields(seen: linkdump.LinkInfo, master: linkdump.LinkInfo | None) -> dict[str, Any]:
    """Return the ``Nic`` fields that can be read from a device and from its bridge or bond (``master``)."""
    return {
        "name": seen.name, "index": seen.ifindex, "kind": seen.kind, "alias": seen.alias,
        "mtu": seen.mtu, "mac": seen.mac, "up": seen.up, "carrier": bool(seen.flags & linkdump.IFF_LOWER_UP),
        "loopback": bool(seen.flags & IFF_LOOPBACK),
        "ethernet": seen.hardware == ARPHRD_ETHER, "wireless": (SYSFS / seen.name / "phy80211").exists(),
        "master": master.name if master else "", "master_kind": master.kind if master else "",
    }  # fmt: skip


class LanBridgeManager:
    """Manages the bridges that an operator creates to connect the host's NICs, in one namespace."""

    def __init__(self, link: netlink.Netlink) -> None:
        self._netlink = link

    def nic(self, name: str) -> Nic:
        """Read a device by its name or alternative name. Raises KernelError."""
        devices = {seen.ifindex: seen for seen in linkdump.read(self._netlink)}
        seen = linkdump.find_by_name(devices.values(), name)
        if seen is None:
            return Nic(name, missing=True)
        return Nic(
            **nic_fields(seen, devices.get(seen.master)),
            ports=tuple(other.name for other in devices.values() if other.master == seen.ifindex),
            accept_ra=self._accepts_ra(seen.ifindex),
        )

    def macvlans_and_ipvlans(self, index: int) -> list[StackedDevice]:
        """Return the macvlans and ipvlans on a NIC. While any exist, the NIC cannot join a bridge.

        Raises KernelError.
        """
        kinds = (*uppers.MACVLANS, *uppers.IPVLANS)
        return [upper for upper in uppers.visible_upper_devices(self._netlink, index) if upper.kind in kinds]

    def dependent(self, index: int) -> StackedDevice | None:
        """Return any device stacked on the ifindex ``index``, such as a VLAN, or None. Raises KernelError."""
        return uppers.find_dependent_device(self._netlink, index)

    def _accepts_ra(self, index: int) -> bool:
        forwards, accept_ra = forwarding.read_device_ipv6_settings(self._netlink).get(index, (0, 0))
        return accept_ra == 2 or (accept_ra == 1 and not forwards)

    def read_nic_basics(self, name: str) -> Nic:
        """Read a device cheaply, without the ``Nic`` fields ``ports`` and ``accept_ra``.

        Raises KernelError.
        """
        seen = linkdump.read_device(self._netlink, name)
        if seen is None:
            return Nic(name, missing=True)
        master = linkdump.read_device(self._netlink, "", seen.master) if seen.master else None
        return Nic(**nic_fields(seen, master))

    def device_configuration(self, index: int) -> DeviceConfiguration:
        """Read a device's addresses, routes, nexthops and permanent neighbours. Raises KernelError."""
        things = configuration.read(self._netlink, index)
        own = [thing for thing in things if not configuration.is_link_local(thing)]
        return DeviceConfiguration(
            packed=configuration.pack_for_storage(things),
            count=len(own),
            fits=portmove.fits_in_one_batch(things),
            leased=tuple(configuration.leased_addresses(things)),
            advertised=configuration.needs_router_advertisements(things),
        )

    def join(self, move: NicMoveRequest) -> None:
        """Add a NIC to a bridge, and move the NIC's configuration to the bridge.

        Raises KernelError, whose message says whether anything could not be rolled back.
        """
        nic = self._find_device(move.nic)
        bridge = linkdump.read_device(self._netlink, move.bridge)
        if nic is None or bridge is None:
            missing = move.bridge if bridge is None else move.nic
            raise KernelError(f"device {missing} does not exist", errno=errno.ENODEV, unchanged=True)
        had = configuration.with_elapsed_lifetime(
            configuration.unpack_from_storage(move.configuration), move.elapsed_s
        )
        lost = [
            configuration.with_moved_next_hops(thing, Device(move.index, move.nic), nic)
            for thing in had
            if move.restore
        ]
        target = Device(bridge.ifindex, move.bridge)
        portmove.add_nic_to_bridge(self._netlink, nic, target, move.mac, lost, queue=bridge.txqueuelen)

    def leave(self, move: NicMoveRequest) -> list[KernelError]:
        """Remove a NIC from a bridge, and give the NIC its addresses and routes back from the bridge.

        If ``move.restore`` is set, also restore any addresses and routes that the NIC had when it joined and
        that have disappeared since. If the kernel refuses a step, the remaining steps still run, and the
        result lists the error. Raises KernelError if the kernel cannot be queried.
        """
        nic = self._find_device(move.nic)
        bridge = self._find_device(move.bridge)
        if nic is None:
            return []  # the NIC was unplugged, so there is nothing to configure
        theirs = configuration.unpack_from_storage(move.others)
        before = configuration.unpack_from_storage(move.before)
        had = configuration.with_elapsed_lifetime(
            configuration.unpack_from_storage(move.configuration), move.elapsed_s
        )
        now = configuration.read(self._netlink, bridge.number) if bridge is not None else []
        # The NIC gets back the addresses and routes that it brought to the bridge, unless another NIC brought
        # the same ones. The last NIC to leave also gets any that were added to the bridge later.
        mine = configuration.comparison_keys(configuration.subtract_items(had, theirs))
        gained = configuration.comparison_keys(
            [] if move.others else configuration.subtract_items(now, before)
        )
        moving = [thing for thing in now if configuration.key(thing) in mine | gained]
        there = [*now, *configuration.read(self._netlink, nic.number)]
        lost = configuration.subtract_items(had, there) if move.restore else []
        source = Device(move.index, move.nic)
        return portmove.remove_nic_from_bridge(self._netlink, nic, bridge, move.mac, moving, lost, source)

    def _find_device(self, name: str) -> Device | None:
        seen = linkdump.read_device(self._netlink, name)
        return None if seen is None else Device(seen.ifindex, name)
