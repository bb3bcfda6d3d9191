"""Creates, finds and deletes macvlan, ipvlan and VLAN devices for endpoints/lan.py."""

import errno
from collections.abc import Sequence

import msgspec

from meshd.core.plan import names
from meshd.core.plan.host.parents import ParentInterface, StackedDevice, unsupported_device_error
from meshd.core.plan.objects import Addr
from meshd.errors import KernelError
from meshd.system.kernel import failures
from meshd.system.kernel.devices import lanlinks, linkdump, linkwrite, parents, supported, uppers
from meshd.system.kernel.devices.containers import ContainerDevices
from meshd.system.kernel.host import conflict
from meshd.system.kernel.netlink import netlink
from meshd.system.kernel.rtnetlink import addresses

# The lifetime of a link-local address that meshd adds temporarily. It makes the address expire if the daemon
# dies before removing it.
LINK_LOCAL_S = 60
VLAN_HINTS = {
    errno.EEXIST: "this VLAN is in use in another network namespace: move it back, or use another VLAN",
    errno.EOPNOTSUPP: (
        "the interface cannot carry VLANs, like a tunnel or an empty bond: use another --parent"
    ),
}


class LanDeviceSpec(msgspec.Struct, frozen=True):
    """The settings of a macvlan or ipvlan device to create for an endpoint."""

    name: str
    kind: str
    mode: str
    alias: str
    parent: int  # the parent's ifindex
    mtu: int  # in bytes
    mac: bytes | None  # None to use the parent's MAC


class LanDevices:
    """Kernel operations for macvlan and ipvlan networks. They block; use one thread at a time."""

    def __init__(self, link: netlink.Netlink, container_devices: ContainerDevices) -> None:
        self._netlink = link
        self._container_devices = container_devices

    def parent(self, name: str | None) -> ParentInterface:
        """Read the interface ``name`` or, if ``name`` is None, the interface of the default route.

        Raises Unavailable, KernelError.
        """
        return parents.read_parent(self._netlink, name)

    def supports(self, kind: str) -> bool:
        """Return whether the kernel supports a device kind: "macvlan", "ipvlan" or "vlan"."""
        return supported.supports_device_kind(self._netlink, kind)

    def make_container_device(self, device: LanDeviceSpec) -> None:
        """Create an endpoint's macvlan or ipvlan device, and leave it down.

        Raises Unavailable if the kernel lacks the feature, or KernelError. A failure leaves no device behind.
        """
        new = lanlinks.new_container_device(
            device.name, device.kind, device.mode, device.parent, device.mtu, device.mac
        )
        try:
            self._create_device(device.name, device.kind, new, device.alias, up=False)
        except KernelError as error:
            raise self._explain_conflict(device, error) from None

    def _explain_conflict(self, device: LanDeviceSpec, error: KernelError) -> KernelError:
        """Improve an error by naming the conflicting device on the same parent, if there is one."""
        if error.errno == errno.EBUSY:
            kinds = uppers.IPVLANS if device.kind == "macvlan" else uppers.MACVLANS
            found = (
                upper
                for upper in uppers.visible_upper_devices(self._netlink, device.parent)
                if upper.kind in kinds
            )
            other = next(found, StackedDevice(kinds[0]))
            hint = f"macvlan and ipvlan cannot share a parent: use -d {kinds[0]}, or another --parent"
        elif error.errno == errno.EINVAL and device.kind == "macvlan":
            for other in uppers.visible_upper_devices(self._netlink, device.parent):
                if other.kind in uppers.MACVLANS and "passthru" in (other.mode, device.mode):
                    break
            else:
                return error
            hint = "a macvlan in mode passthru must be alone on its parent: use another --parent"
        else:
            return error
        what = f"no {device.kind} can be created: the parent carries {other}"
        return KernelError(what, hint, errno=error.errno, unchanged=True)

    def ipvlan_on(self, parent: int) -> StackedDevice | None:
        """Return an ipvlan that already exists on the interface ``parent``, if any. Raises KernelError."""
        return uppers.find_ipvlan_on_parent(self._netlink, parent)

    def dependent(self, index: int) -> StackedDevice | None:
        """Return any device stacked on the ifindex ``index``, such as a VLAN, or None. Raises KernelError."""
        return uppers.find_dependent_device(self._netlink, index)

    def add_link_local(self, index: int, ip: bytes) -> None:
        """Give a device a short-lived link-local address. Does nothing where IPv6 is off."""
        self._netlink.transact([addresses.pack_put_expiring(Addr("", ip, 64), index, LINK_LOCAL_S)])

    def remove_link_local(self, index: int, ip: bytes) -> None:
        """Undo ``add_link_local``."""
        self._netlink.transact(addresses.pack_delete([Addr("", ip, 64)], {"": index}))

    def make_vlan(self, name: str, parent: int, number: int, alias: str) -> int:
        """Create a VLAN sub-interface, set it up, and return its ifindex.

        Raises Unavailable if the kernel lacks VLAN support, and KernelError for other failures.
        """
        parents.check_new_vlan(self._netlink, name, parent, number)
        try:
            return self._create_device(
                name, "vlan", lanlinks.pack_new_vlan(name, parent, number), alias, up=True
            )
        except KernelError as error:
            hint = VLAN_HINTS.get(error.errno, error.hint)
            raise KernelError(f"vlan device {name}", hint, errno=error.errno, words=error.words) from None

    def vlans(self, mark: str) -> dict[str, str]:
        """Map the names of our VLAN devices to their aliases.

        ``mark`` is the string that identifies this cluster in device aliases.
        """
        return {
            seen.name: seen.alias
            for seen in linkdump.read(self._netlink)
            if seen.kind == "vlan" and names.network_id_from_alias(seen.alias, mark) is not None
        }

    def ask(self, index: int, ips: Sequence[bytes]) -> dict[bytes, bytes]:
        """Send one ARP or NDP probe for each packed address, to detect conflicts. Raises KernelError.

        Addresses with a permanent neighbour entry are not probed, but returned with their MACs.
        """
        return conflict.send_address_probes(self._netlink, index, ips)

    def answers(self, index: int, ips: Sequence[bytes]) -> dict[bytes, bytes]:
        """Map each probed address that has answered ARP or NDP so far to its MAC. Raises KernelError."""
        return conflict.probe_answers(self._netlink, index, ips)

    def forget(self, index: int, ips: Sequence[bytes]) -> None:
        """Delete the neighbour entries that probing for address conflicts created. Raises KernelError."""
        conflict.delete_dynamic_neighbours(self._netlink, index, ips)

    def _create_device(self, name: str, kind: str, new: bytes, alias: str, *, up: bool) -> int:
        messages = [new, *(lanlinks.pack_set_alias(name, alias, inet6=inet6) for inet6 in (False, True))]
        if up:
            messages.append(linkwrite.pack_change_request(linkwrite.name_attribute(name), up=True))
        if kind != "vlan":
            self._container_devices.note_device_created(name)
        answers = self._netlink.transact(messages)
        if answers[2] is not None and answers[2].errno in (errno.EAFNOSUPPORT, errno.EOPNOTSUPP):
            answers[2] = None  # this kernel has no IPv6, so ignore its refusal of the IPv6 setting
        refused = failures.first_error(answers)
        if refused is None:
            (found,) = self._netlink.get([linkdump.pack_get_request(name)])
            if isinstance(found, bytes):
                return linkdump.parse_ifindex(found)
            refused = found
        if answers[0] is None:
            self._netlink.transact([linkwrite.pack_delete_request(name)])
        elif refused.errno == errno.EOPNOTSUPP and not self.supports(kind):
            raise unsupported_device_error(kind)
        raise failures.with_context(f"{kind} device {name}", refused)
