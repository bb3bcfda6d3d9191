"""Devices of endpoints in containers' namespaces, found and deleted without entering one.

When a device leaves our namespace, the kernel gives its new namespace a number in ours (net/core/dev.c,
__dev_change_net_namespace). By that number whoever has CAP_NET_ADMIN over it may ask for its devices
(IFLA_TARGET_NETNSID, Linux 5.0). Ours are known by their alias, also after a restart.

A dump of another namespace numbers the namespaces that its devices are tied to. So where hosts of one cluster share a
kernel (a lab) each other's containers are seen too; ours are those whose device stands on one in our namespace."""

import errno
from collections.abc import Mapping

from meshd.errors import KernelError
from meshd.kernel.devices import lanlinks, linkdump, nsids
from meshd.kernel.devices.linkdump import Seen
from meshd.kernel.netlink import netlink


def container_device_name(seen: Seen) -> str | None:
    """Return what plans call a device that is an endpoint's only one; None for all others. Of whichever cluster."""
    link = linkdump.to_container_device(seen, seen.alias.split(":")[1]) if linkdump.marked(seen) else None
    return None if link is None else link.name


class ContainerDevices:
    """``found``: those of the last look, by their name in plans: (namespace's number, ifindex)."""

    def __init__(self, link: netlink.Netlink) -> None:
        self._netlink = link
        self._any = True
        self.found: dict[str, tuple[int, int]] = {}

    def expected(self) -> None:
        """Say that a container device was made, so that looking is worth while again."""
        self._any = True

    def look(self) -> list[Seen]:
        """Return the container devices in other namespaces. It costs a request for each namespace, and is left out while there were none and nobody made one."""
        self.found = {}
        if not self._any:
            return []
        container_devices: list[Seen] = []
        for nsid in nsids.known(self._netlink):
            try:
                there = linkdump.read(self._netlink, lanlinks.get_there(0, nsid))
            except KernelError:
                continue  # it ended meanwhile, or its owner does not let us look
            named = [(name, seen) for seen in there if (name := container_device_name(seen)) is not None]
            own = nsids.own(self._netlink) if named else None
            for name, seen in named:
                if seen.nsid == own:
                    self.found[name] = (nsid, seen.ifindex)
                    container_devices.append(seen)
        self._any = bool(container_devices)
        return container_devices

    def delete(self, name: str) -> KernelError | None:
        """Delete a container device wherever it is; one that is gone is a success. It is looked up again before:
        once its namespace has ended, its numbers may be those of another container's device."""
        self._any = True
        if not self._is_still(name):
            self.look()
        where = self.found.pop(name, None)
        if where is None:
            return None
        nsid, index = where
        (error,) = self._netlink.transact([lanlinks.delete_there(index, nsid)])
        if error is None:
            return None
        self.look()  # a number or an index may have been another's by then
        return error if name in self.found else None

    def ends_at(self, pid: int, ifname: str, head: str) -> list[str]:
        """Return the host's ends of veth pairs, marked with ``head``, whose other end is ``ifname`` in a process's
        namespace: one at most. Raises KernelError."""
        nsid = nsids.of_process(self._netlink, pid)
        ends = linkdump.read(self._netlink, linkdump.dump_kind("veth"))
        there = [end for end in ends if end.elsewhere and end.nsid == nsid and end.alias.startswith(head)]
        others = self._netlink.get([lanlinks.get_there(end.peer, nsid) for end in there])
        return [
            end.name
            for end, other in zip(there, others, strict=True)
            if isinstance(other, bytes) and linkdump.parse(other, 0, len(other)).name == ifname
        ]

    def ended(self, ends: Mapping[str, int]) -> set[str]:
        """Return those of ``ends`` whose container is gone. ``ends``: the host's ends of veth pairs, and container
        devices with their parent's ifindex (else 0). A namespace that the kernel is still taking down counts as
        gone. A device that went with its parent does not count: its container runs on. Raises KernelError."""
        devices = linkdump.read(self._netlink)
        here = {seen.name: seen for seen in devices if seen.name in ends}
        away = [seen for seen in here.values() if seen.elsewhere]
        answers = self._netlink.get([lanlinks.get_there(seen.peer, seen.nsid) for seen in away])
        gone = {
            seen.name
            for seen, answer in zip(away, answers, strict=True)
            if isinstance(answer, KernelError) and answer.errno == errno.EINVAL  # no such namespace
        }
        missing = ends.keys() - here.keys()
        if any(ends[name] for name in missing):
            self.look()
        indices = {0, *(seen.ifindex for seen in devices)}
        return gone | {name for name in missing if name not in self.found and ends[name] in indices}

    def where(self, name: str) -> tuple[int, int] | None:
        """Return a container device's place as the last look found it, None where it is not there any more."""
        return self.found[name] if self._is_still(name) else None

    def _is_still(self, name: str) -> bool:
        if name not in self.found:
            return False
        nsid, index = self.found[name]
        (answer,) = self._netlink.get([lanlinks.get_there(index, nsid)])
        return (
            isinstance(answer, bytes)
            and container_device_name(linkdump.parse(answer, 0, len(answer))) == name
        )
