"""Finds and deletes endpoints' macvlan and ipvlan devices inside containers, without entering them.

The code calls these "container devices". When a device moves to another namespace, the kernel gives that
namespace an id (nsid) that is valid in ours (net/core/dev.c, __dev_change_net_namespace). With the nsid and
CAP_NET_ADMIN, the daemon can list that namespace's devices (IFLA_TARGET_NETNSID, Linux 5.0). It recognises
its own devices by their alias, even after a restart.

Listing another namespace's devices also assigns nsids to the namespaces that those devices are linked to. If
several hosts of a cluster share a kernel, as in a lab, they can therefore see each other's containers. So a
device counts as ours only if its parent interface is in our namespace.
"""

import errno
from collections.abc import Mapping

from meshd.core.plan import names
from meshd.errors import KernelError
from meshd.system.kernel.devices import lanlinks, linkdump, nsids
from meshd.system.kernel.devices.linkdump import LinkInfo
from meshd.system.kernel.netlink import netlink


def container_device_name(seen: LinkInfo) -> str | None:
    """If a device is the macvlan or ipvlan of an endpoint in any cluster, return meshd's name for it."""
    link = (
        linkdump.to_container_device(seen, seen.alias.split(":")[1])
        if linkdump.has_meshd_alias(seen)
        else None
    )
    return None if link is None else link.name


class ContainerDevices:
    """Tracks our devices in containers' namespaces."""

    def __init__(self, link: netlink.Netlink) -> None:
        self._netlink = link
        self._may_exist = True
        self._on_host: set[str] = set()  # the devices that have yet to move into their containers
        # Where the latest search of the containers found each device: meshd's name for the device ->
        # (namespace id, ifindex).
        self.found: dict[str, tuple[int, int]] = {}

    def note_device_created(self, name: str) -> None:
        """Note a new macvlan or ipvlan on the host, so that the search after its move is not skipped."""
        self._on_host.add(name)
        self._may_exist = True

    def search(self) -> list[LinkInfo]:
        """Search other namespaces for our endpoints' macvlan and ipvlan devices, and return those devices.

        The search costs one request per namespace. It is skipped if the last search found nothing, not even
        a device that had yet to move into its container, and no device has been created since.
        """
        self.found = {}
        if not self._may_exist:
            return []
        # A moving device is in no namespace for a moment, so search once more after it has left the host.
        expected = self._on_host
        self._on_host = set(filter(self._netlink.index_of, self._on_host))
        container_devices: list[LinkInfo] = []
        for nsid in nsids.assigned_nsids(self._netlink):
            there = nsids.read_namespace_devices(self._netlink, nsid)
            named = [(name, seen) for seen in there if (name := container_device_name(seen)) is not None]
            own = nsids.own_nsid(self._netlink) if named else None
            for name, seen in named:
                if seen.nsid == own:
                    self.found[name] = (nsid, seen.ifindex)
                    container_devices.append(seen)
        self._may_exist = bool(container_devices or expected)
        return container_devices

    def delete(self, name: str) -> KernelError | None:
        """Delete an endpoint's macvlan or ipvlan inside its container. A missing device counts as success.

        The cached location (nsid and ifindex) is verified first, because after a namespace is destroyed the
        same numbers may refer to another container's device.
        """
        self._may_exist = True
        if not self._is_at_last_location(name):
            self.search()
        where = self.found.pop(name, None)
        if where is None:
            return None
        nsid, index = where
        (error,) = self._netlink.transact([lanlinks.delete_in_namespace(index, nsid)])
        if error is None:
            return None
        self.search()  # check whether the device still exists, perhaps at another nsid or ifindex
        return error if name in self.found else None

    def ends_at(self, pid: int, ifname: str, head: str) -> list[str]:
        """Find the veth ``ifname`` in the namespace of process ``pid``, and return the name of its host end.

        The result is a list with that one name. The list is empty if there is no such veth, or if the host
        end's alias does not start with the prefix ``head``. Raises KernelError.
        """
        nsid = nsids.nsid_of_process(self._netlink, pid)
        ends = linkdump.read(self._netlink, linkdump.pack_dump_request("veth"))
        there = [end for end in ends if end.elsewhere and end.nsid == nsid and end.alias.startswith(head)]
        others = self._netlink.get([lanlinks.get_in_namespace(end.peer, nsid) for end in there])
        return [
            end.name
            for end, other in zip(there, others, strict=True)
            if isinstance(other, bytes) and linkdump.parse(other).name == ifname
        ]

    def ended(self, ends: Mapping[str, int]) -> set[str]:
        """Return the devices in ``ends`` whose container is gone. Raises KernelError.

        Each key of ``ends`` is a device name. The value is the parent's ifindex for a macvlan or ipvlan, and
        0 for the host end of a veth. A namespace that the kernel is still destroying counts as gone. If a
        device was deleted along with its parent, it is not returned, because the container is still running.
        """
        devices = linkdump.read(self._netlink)
        here = {seen.name: seen for seen in devices if seen.name in ends}
        away = [seen for seen in here.values() if seen.elsewhere]
        answers = self._netlink.get([lanlinks.get_in_namespace(seen.peer, seen.nsid) for seen in away])
        gone = {
            seen.name
            for seen, answer in zip(away, answers, strict=True)
            if isinstance(answer, KernelError) and answer.errno == errno.EINVAL  # no such namespace
        }
        # The alias identifies a veth that another program has renamed.
        marked = filter(linkdump.has_meshd_alias, devices)
        missing = ends.keys() - here.keys() - {names.VETH + seen.alias.rpartition(":")[2] for seen in marked}
        if any(ends[name] for name in missing):
            # A moving device is in no namespace. This request takes the RTNL lock, so it waits for the move.
            linkdump.read_device(self._netlink, "lo")
            self.search()
        indices = {0, *(seen.ifindex for seen in devices)}
        return gone | {name for name in missing if name not in self.found and ends[name] in indices}

    def last_known_location(self, name: str) -> tuple[int, int] | None:
        """Return the (nsid, ifindex) at which the latest search found a device, or None if it has left."""
        return self.found[name] if self._is_at_last_location(name) else None

    def _is_at_last_location(self, name: str) -> bool:
        if name not in self.found:
            return False
        nsid, index = self.found[name]
        (answer,) = self._netlink.get([lanlinks.get_in_namespace(index, nsid)])
        return isinstance(answer, bytes) and container_device_name(linkdump.parse(answer)) == name
