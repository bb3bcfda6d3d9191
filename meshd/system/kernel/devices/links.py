"""Creates, adjusts and deletes devices.

Creating a device takes several requests. If one fails, the device is deleted again, because it may lack the
alias by which meshd recognises its own devices.
"""

import errno
import secrets
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from itertools import islice
from typing import NamedTuple

from meshd.config import NETLINK_BATCH, NETLINK_BATCH_BYTES
from meshd.core.plan import names
from meshd.core.plan.changes.devices import differing_fields, why_recreate
from meshd.core.plan.host.parents import ipvlan_mode_conflict
from meshd.core.plan.objects import Link
from meshd.core.plan.reserved_numbers import DELETION_GROUPS
from meshd.errors import KernelError
from meshd.system.kernel import failures
from meshd.system.kernel.devices import linkdump, linkwrite, uppers
from meshd.system.kernel.devices.containers import ContainerDevices
from meshd.system.kernel.devices.linkdump import LinkInfo
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.netlink.own_events import OwnEvents

# The most devices that one request deletes. Deleting them as a group is faster (1.2 ms each instead of 17
# ms), but blocks all other device changes meanwhile.
LINKS_DELETED_TOGETHER = 64

IFLA_CARRIER, IFLA_CARRIER_UP_COUNT = 33, 47

_UNKNOWN_ATTRIBUTE = (errno.EINVAL, errno.EOPNOTSUPP, errno.ERANGE)


class VethPeerSpec(NamedTuple):
    """The container end of a veth pair to create."""

    peer: str  # the interface's name
    mac: bytes  # b"" lets the kernel choose
    mtu: int  # in bytes
    pid: int = 0  # the process in whose namespace to create the interface, or 0 for this namespace


class Links:
    """Manages the devices of one namespace, through one request socket."""

    def __init__(
        self, link: netlink.Netlink, own_events: OwnEvents, container_devices: ContainerDevices
    ) -> None:
        self._netlink = link
        self._container_devices = container_devices
        self._own_events = own_events
        # A kernel without IPv6 refuses IPv6 attributes. Check on lo, which every namespace has.
        self._inet6 = any(seen.inet6 for seen in self._get_link_infos(["lo"]).values())

    def indices(self, wanted: Sequence[str], there: Set[str] = frozenset()) -> dict[str, int]:
        """Return the ifindex of each of these devices that exists.

        ``there`` names devices that are known to exist. Those are looked up by a cheaper method.
        """
        found = {name: self._netlink.index_of(name) for name in wanted if name in there}
        known = {name: index for name, index in found.items() if index is not None}
        unsure = [name for name in wanted if name not in known]
        return known | {
            name: linkdump.parse_ifindex(answer) for name, answer in self._get_raw_links(unsure).items()
        }

    def passes(self, port: str, bridge: str) -> bool:
        """Return whether a bridge and its port are ready to forward frames.

        The result is also True if ``port`` is missing or is not a bridge port.

        After a port gains its carrier, the kernel drops all frames until a work queue has handled the change
        (net/core/link_watch.c). Since Linux 6.8, looking up the device, as this method does, runs that work
        at once (rtnl_getlink). Raises KernelError.
        """
        found = self._get_link_infos([port, bridge])
        as_port = found[port].port if port in found else None
        if as_port is None:
            return True
        if not found[port].flags & linkdump.IFF_LOWER_UP:
            return False  # the port has no carrier yet, although a new port may already report "forwarding"
        state = frames.parse_uint(as_port.get(linkdump.IFLA_BRPORT_STATE))
        return state == linkdump.BR_STATE_FORWARDING and bridge in found and found[bridge].running

    def lost_carrier(self, ports: Sequence[str]) -> dict[str, bool]:
        """Return, for each of these devices that exists, whether it had a carrier and has none now.

        Raises KernelError.
        """
        found = {}
        for name, answer in self._get_raw_links(ports).items():
            attrs = frames.parse_attributes(answer, frames.HEADER_BYTES + linkdump.IFINFOMSG.size)
            found[name] = (
                attrs.get(IFLA_CARRIER) == b"\0" and frames.parse_uint(attrs.get(IFLA_CARRIER_UP_COUNT)) > 0
            )
        return found

    def ensure(
        self, links: Sequence[Link], peers: Mapping[str, VethPeerSpec] | None = None
    ) -> list[KernelError | None]:
        """Create each device, or adjust it if it exists. Return an error or None for each device.

        ``peers`` describes the container ends of veth pairs that may be created, keyed by the host end's
        name. A new device that cannot be fully configured is deleted.
        """
        bridges = [link for link in links if link.master is None and not link.peer]
        ports = [link for link in links if link.master is not None]
        far_ends = [link for link in links if link.master is None and link.peer]
        errors: dict[Link, KernelError | None] = {}
        for turn in filter(None, (bridges, ports, far_ends)):
            errors.update(self._ensure_independent_links(turn, peers or {}))
        return [errors.get(link) for link in links]

    def delete(self, wanted: Sequence[str]) -> list[KernelError | None]:
        """Delete devices. A missing device counts as success; one without meshd's alias is an error."""
        found = self._get_link_infos(wanted)
        outcome: list[KernelError | None] = [None] * len(wanted)
        doomed: dict[int, int] = {}
        for i, name in enumerate(wanted):
            seen = found.get(name)
            if seen is None:
                if name.startswith(names.CONTAINER_DEVICE):
                    outcome[i] = self._container_devices.delete(name)
            elif linkdump.has_meshd_alias(seen):
                self._own_events.device(name, None)
                doomed[i] = seen.ifindex
            else:
                outcome[i] = failures.name_taken_error(name)
        for i, error in zip(doomed, self._delete_by_index([*doomed.values()]), strict=True):
            if error is not None and error.errno != errno.ENODEV:
                outcome[i] = _device_error(wanted[i], error)
        return outcome

    def _delete_by_index(self, indices: Sequence[int]) -> list[KernelError | None]:
        """Delete devices by ifindex, several per request.

        If a request fails, its devices are deleted one by one, to find out each device's error.
        """
        answers: list[KernelError | None] = []
        for start in range(0, len(indices), LINKS_DELETED_TOGETHER):
            some = indices[start : start + LINKS_DELETED_TOGETHER]
            if len(some) > 1:
                # Deleting a device group deletes all its members, so pick a random group number that no other
                # device is likely to have.
                group = secrets.choice(DELETION_GROUPS)
                member = linkwrite.group_attribute(group)
                together = [linkwrite.pack_change_request(member, index) for index in some]
                together.append(linkwrite.pack_change_request(member, kind=linkdump.RTM_DELLINK))
                if not any(self._netlink.transact(together)):
                    answers += [None] * len(some)
                    continue
            answers += self._netlink.transact([linkwrite.pack_delete_request(index=index) for index in some])
        return answers

    def rename(self, old: str, new: str) -> KernelError | None:
        """Rename a device, keeping its addresses and its FDB and neighbour entries.

        Before Linux 6.2, the device has to be set down briefly for that.
        """
        found = self._get_link_infos([old, new])
        if old not in found:
            return failures.no_device_error(old)
        if not linkdump.has_meshd_alias(found[old]):
            return failures.name_taken_error(old)
        if new in found:
            ours = linkdump.has_meshd_alias(found[new])
            return (
                _device_error(new, KernelError("", errno=errno.EEXIST))
                if ours
                else failures.name_taken_error(new)
            )
        index = found[old].ifindex
        named = linkwrite.pack_change_request(linkwrite.name_attribute(new), index)
        (error,) = self._netlink.transact([named])
        if error is not None and error.errno == errno.EBUSY:
            down, up = (linkwrite.pack_change_request(b"", index, up=up) for up in (False, True))
            error = failures.first_error(self._netlink.transact([down, named, up]))
        return None if error is None else _device_error(new, error)

    def _ensure_independent_links(
        self, links: Sequence[Link], peers: Mapping[str, VethPeerSpec]
    ) -> Iterator[tuple[Link, KernelError | None]]:
        """Create or adjust devices that do not depend on each other. Yield (device, error or None).

        An existing device is yielded only if it could not be adjusted.
        """
        found = self._get_link_infos(
            [link.name for link in links] + [link.parent for link in links if link.parent]
        )
        masters = {name: self._netlink.index_of(name) for name in {link.master for link in links} if name}
        # For each device to write: the device, its bridge's ifindex, and its netlink requests.
        todo: list[tuple[Link, int, list[bytes]]] = []
        for link in links:
            seen = found.get(link.name)
            parent = found.get(link.parent or "")
            master = masters.get(link.master or "") or 0
            spec = None if seen else peers.get(link.name)
            lower = parent.ifindex if parent else 0
            error = self._parent_or_bridge_error(link, seen, master, parent)
            if error is None and spec is None:
                error = _why_unusable(link, seen, lower)
            if error is not None:
                yield link, error
            elif seen is None or not _is_up_to_date(link, seen, master):
                self._own_events.device(link.name, link)
                todo.append((link, master, self._create_or_adjust_requests(link, seen, master, lower, spec)))
        sends = _batch_requests_by_device(requests for _, _, requests in todo)
        answers = iter([answer for some in sends for answer in self._netlink.transact(some)])
        for link, master, requests in todo:
            own = [*islice(answers, len(requests))]
            if link.name in found:
                if refused := failures.first_error(own):
                    yield link, _device_error(link.name, refused)
                continue
            error = self._delete_if_setup_failed(link.name, own)
            if error is not None and link.vxlan is not None and error.errno in _UNKNOWN_ATTRIBUTE:
                # Linux before 5.1 may refuse VXLAN's don't-fragment setting, so retry without it. The kernel
                # then limits the packet size by the path MTU of the underlay route.
                again = linkwrite.pack_create_and_configure(link, master, inet6=self._inet6, df=False)
                error = self._delete_if_setup_failed(link.name, self._netlink.transact(again))
            yield link, error

    def _parent_or_bridge_error(
        self, link: Link, seen: LinkInfo | None, master: int, parent: LinkInfo | None
    ) -> KernelError | None:
        """Return the reason why a device cannot be put on its parent or into its bridge, or None."""
        if link.parent and parent is None:
            later = "the device will be recreated when the parent returns"
            return KernelError(f"its parent {link.parent} is not on this host; {later}")
        if link.kind == "ipvlan" and parent is not None and seen is None:
            other = uppers.find_ipvlan_on_parent(self._netlink, parent.ifindex)
            if conflict := ipvlan_mode_conflict(parent.name, link.mode or "", other):
                return KernelError(*conflict)
        return failures.no_device_error(link.master) if link.master and not master else None

    def _create_or_adjust_requests(
        self, link: Link, seen: LinkInfo | None, master: int, parent: int, spec: VethPeerSpec | None
    ) -> list[bytes]:
        if seen is not None:
            return linkwrite.pack_adjust_requests(link, seen, master, inet6=self._inet6)
        if spec is not None:
            return linkwrite.pack_create_veth_pair(link, master, *spec, inet6=self._inet6)
        if link.peer:
            pair = linkwrite.pack_create_veth_pair(link, master, link.peer, b"", link.mtu, inet6=self._inet6)
            return [
                *pair,
                linkwrite.pack_change_request(
                    linkwrite.name_attribute(link.peer) + linkwrite.alias_attribute(link.alias)
                ),
            ]
        return linkwrite.pack_create_and_configure(link, master, inet6=self._inet6, parent=parent)

    def _delete_if_setup_failed(self, name: str, answers: Sequence[KernelError | None]) -> KernelError | None:
        """Return the first error in setting up a new device, or None. After an error, delete the device."""
        refused = failures.first_error(answers)
        if refused is None:
            return None
        if answers[0] is None:
            self._netlink.transact([linkwrite.pack_delete_request(name)])
        return _device_error(name, refused)

    def _get_link_infos(self, wanted: Sequence[str]) -> dict[str, LinkInfo]:
        return {name: linkdump.parse(answer) for name, answer in self._get_raw_links(wanted).items()}

    def _get_raw_links(self, wanted: Sequence[str]) -> dict[str, bytes]:
        distinct = list(dict.fromkeys(wanted))
        found: dict[str, bytes] = {}
        answers = self._netlink.get([*map(linkdump.pack_get_request, distinct)])
        for name, answer in zip(distinct, answers, strict=True):
            if isinstance(answer, bytes):
                found[name] = answer
            elif answer.errno != errno.ENODEV:
                raise _device_error(name, answer)
        return found


def _batch_requests_by_device(devices: Iterable[list[bytes]]) -> Iterator[list[bytes]]:
    """Group netlink requests into batches, keeping all requests for one device in the same batch.

    Each batch is one system call, which the kernel completes even if the daemon is killed. So a device is
    never created without also getting the alias that marks it as ours.
    """
    send = list[bytes]()
    size = 0
    for requests in devices:
        more = sum(map(len, requests))
        if send and (len(send) + len(requests) > NETLINK_BATCH or size + more > NETLINK_BATCH_BYTES):
            yield send
            send = []
            size = 0
        send += requests
        size += more
    yield send


def _why_unusable(link: Link, seen: LinkInfo | None, parent: int) -> KernelError | None:
    """Return the reason why a device can be neither created nor adjusted, or None.

    ``parent`` is the ifindex of the parent interface that the device should have.
    """
    if seen is None:
        made_here = link.kind != "veth" or (link.peer and link.master)
        return None if made_here else failures.no_device_error(link.name)
    if not linkdump.has_meshd_alias(seen):
        return failures.name_taken_error(link.name)
    have = linkdump.to_link(seen, None, link.parent if seen.peer == parent else "another device")
    why = (
        f"kind is {seen.kind or 'none'}, should be {link.kind}" if have is None else why_recreate(link, have)
    )
    if not why:
        return None
    return KernelError(f"device {link.name} must be recreated", errno=errno.EEXIST, words=why)


def _is_up_to_date(link: Link, seen: LinkInfo, master: int) -> bool:
    have = linkdump.to_link(seen, link.master, link.parent)
    return have is not None and seen.master == master and not differing_fields(link, have)


def _device_error(name: str, error: KernelError) -> KernelError:
    return failures.with_context(f"device {name}", error)
