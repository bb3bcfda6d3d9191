"""Finds the devices that are stacked on an interface ("upper devices"), in any network namespace.

meshd checks for them before the two changes that would silently harm them: deleting an interface deletes its
upper devices, and creating an ipvlan switches all ipvlans of that parent to the new one's mode.

The kernel does not list upper devices across namespaces, so each namespace is searched. The daemon may not
see every namespace. It therefore also asks the kernel to create a macvlan on the interface: the error reveals
whether a macvlan or ipvlan is already there.
"""

import errno
import secrets
from collections.abc import Iterator

from meshd.core.plan.host.parents import StackedDevice
from meshd.system.kernel.devices import lanlinks, linkdump, linkwrite, nsids
from meshd.system.kernel.devices.linkdump import LinkInfo
from meshd.system.kernel.netlink import frames, netlink

IPVLANS = ("ipvlan", "ipvtap")
MACVLANS = ("macvlan", "macvtap")
# device kinds that are stacked on the device that their IFLA_LINK names
STACKED = (*IPVLANS, *MACVLANS, "vlan", "macsec")
IFLA_VXLAN_LINK = 3

# Used to test whether the kernel would create a device, without creating it. The kernel rejects this name
# only after all its other checks have passed.
INVALID_NAME = "m/trial"


def visible_upper_devices(link: netlink.Netlink, index: int) -> Iterator[StackedDevice]:
    """Yield the devices stacked on an interface, in all visible namespaces. Raises KernelError."""
    for seen in linkdump.read(link):
        if _lower_ifindex(seen) == index and not seen.elsewhere:
            yield StackedDevice(seen.kind, seen.name, seen.mode)
    known = nsids.assigned_nsids(link)
    yield from _uppers_in_namespaces(link, index, known)
    nsids.assign_to_named_namespaces(link)
    yield from _uppers_in_namespaces(link, index, sorted({*nsids.assigned_nsids(link)} - {*known}))


def find_ipvlan_on_parent(link: netlink.Netlink, index: int) -> StackedDevice | None:
    """Return an ipvlan that already exists on the interface ``index``, if any. Raises KernelError."""
    parent = linkdump.read_device(link, "", index)
    if parent is None:
        return None
    if parent.kind in IPVLANS:  # the kernel would put a new ipvlan on this ipvlan's NIC
        return StackedDevice(parent.kind, parent.name, parent.mode)
    (error,) = link.transact(
        [lanlinks.new_container_device(INVALID_NAME, "macvlan", "bridge", index, 0, None)]
    )
    refusal = error.errno if error else 0
    # The trial request for a macvlan always fails, because its name is invalid. EINVAL means that nothing
    # else was wrong, so the interface has no ipvlan. If the interface is itself a macvlan, EINVAL proves
    # nothing, because the kernel then checks the macvlan's parent instead.
    if refusal == errno.EINVAL and parent.kind not in MACVLANS:
        return None
    hidden = StackedDevice("ipvlan") if refusal == errno.EBUSY else None
    return next((upper for upper in visible_upper_devices(link, index) if upper.kind in IPVLANS), hidden)


def find_dependent_device(link: netlink.Netlink, index: int) -> StackedDevice | None:
    """Return a device that would be deleted with this interface, if any. Raises KernelError.

    Call this only just before deleting the interface. The check briefly creates a passthru macvlan on the
    interface, and the interface loses frames meanwhile.
    """
    if found := next(visible_upper_devices(link, index), None):
        return found
    name = f"mt{secrets.token_hex(4)}"
    # Detect devices in namespaces that we cannot see: creating a passthru macvlan fails if the parent carries
    # any other macvlan or ipvlan.
    create = lanlinks.new_container_device(name, "macvlan", "passthru", index, 0, None)
    error, _ = link.transact([create, linkwrite.pack_delete_request(name)])
    kind = {errno.EINVAL: "macvlan", errno.EBUSY: "ipvlan"}.get(error.errno if error else 0)
    return StackedDevice(kind) if kind else None


def _uppers_in_namespaces(
    link: netlink.Netlink, index: int, namespaces: list[int]
) -> Iterator[StackedDevice]:
    for nsid in namespaces:
        for seen in nsids.read_namespace_devices(link, nsid):
            if _lower_ifindex(seen) == index and seen.elsewhere and seen.nsid == nsids.own_nsid(link):
                yield StackedDevice(seen.kind, seen.name, seen.mode, elsewhere=True)


def _lower_ifindex(seen: LinkInfo) -> int:
    if seen.kind == "vxlan":
        return frames.parse_uint(seen.data.get(IFLA_VXLAN_LINK))
    return seen.peer if seen.kind in STACKED else 0
