"""Creates, adjusts and deletes devices.

If a later step of creating a device fails, the device is deleted again, because without its alias it would
not be recognised as ours.
"""

import errno
import secrets
from collections.abc import Iterator, Mapping, Sequence, Set
from typing import NamedTuple

from meshd.config import NETLINK_BATCH, NETLINK_BATCH_BYTES
from meshd.errors import KernelError
from meshd.kernel.devices import linkdump, linkwrite, uppers
from meshd.kernel.devices.containers import ContainerDevices
from meshd.kernel.devices.linkdump import LinkInfo
from meshd.kernel.netlink import netlink
from meshd.kernel.netlink.own_events import OwnEvents
from meshd.plan import names
from meshd.plan.changes.devices import differing, why_remake
from meshd.plan.host.parents import mode_conflict
from meshd.plan.objects import Link

# The most devices that one request deletes. Deleting them as a group is faster (1.2 ms each instead of 17
# ms), but blocks all other device changes meanwhile.
LINKS_DELETED_TOGETHER = 64

_UNKNOWN_ATTRIBUTE = (errno.EINVAL, errno.EOPNOTSUPP, errno.ERANGE)


class PeerSpec(NamedTuple):
    """The container end of a veth pair to create."""

    # The name of the container end.
    peer: str
    # The container end's MAC; b"" lets the kernel choose.
    mac: bytes
    # The MTU in bytes.
    mtu: int
    # The pid in whose namespace to create the container end, or 0 for this namespace.
    pid: int = 0


class Links:
    """Manages the devices of one namespace, through one request socket."""

    def __init__(self, link: netlink.Netlink, echoes: OwnEvents, container_devices: ContainerDevices) -> None:
        self._netlink = link
        self._container_devices = container_devices
        self._echoes = echoes
        # A kernel without IPv6 refuses IPv6 attributes. Check on lo, which every namespace has.
        self._inet6 = self._get(["lo"]).get("lo", _NOTHING).inet6

    def indices(self, wanted: Sequence[str], there: Set[str] = frozenset()) -> dict[str, int]:
        """Return the ifindex of each of these devices that exists.

        ``there`` names devices that are known to exist, which allows a cheaper lookup.
        """
        found = {name: self._netlink.index_of(name) for name in wanted if name in there}
        known = {name: index for name, index in found.items() if index is not None}
        unsure = [name for name in wanted if name not in known]
        return known | {name: linkdump.index_of(answer) for name, answer in self._ask(unsure).items()}

    def passes(self, port: str, bridge: str) -> bool:
        """Return whether a bridge and its port are ready to forward frames; True if there is no such port.

        The kernel handles a new carrier in a work queue (net/core/link_watch.c), and drops all frames until
        then. Since Linux 6.8, looking up a device runs that work first (rtnl_getlink). Raises KernelError.
        """
        found = self._get([port, bridge])
        as_port = found[port].port if port in found else None
        if as_port is None:
            return True
        if not found[port].flags & linkdump.IFF_LOWER_UP:
            return False  # no carrier yet; a new port reports "forwarding" until link_watch has run
        state = linkdump.number(as_port.get(linkdump.IFLA_BRPORT_STATE))
        return state == linkdump.BR_STATE_FORWARDING and bridge in found and found[bridge].running

    def ensure(
        self, links: Sequence[Link], peers: Mapping[str, PeerSpec] | None = None
    ) -> list[KernelError | None]:
        """Create each device or adjust the existing one, and return each one's error or None.

        ``peers`` describes the container ends of veth pairs that may be created, keyed by the host end's
        name. A new device that cannot be fully configured is deleted.
        """
        outcome: list[KernelError | None] = [None] * len(links)
        bridges = [i for i, link in enumerate(links) if link.master is None and not link.peer]
        ports = [i for i, link in enumerate(links) if link.master is not None]
        far_ends = [i for i, link in enumerate(links) if link.master is None and link.peer]
        for turn in (bridges, ports, far_ends):
            if turn:
                self._ensure_turn([links[i] for i in turn], turn, outcome, peers or {})
        return outcome

    def delete(self, wanted: Sequence[str]) -> list[KernelError | None]:
        """Delete devices. A missing device counts as success, and one without our mark is refused."""
        found = self._get(wanted)
        outcome: list[KernelError | None] = [None] * len(wanted)
        turn: list[int] = []
        doomed: list[int] = []
        for i, name in enumerate(wanted):
            seen = found.get(name)
            if seen is None:
                if name.startswith(names.CONTAINER_DEVICE):
                    outcome[i] = self._container_devices.delete(name)
                continue
            if not linkdump.marked(seen):
                outcome[i] = name_taken(name)
                continue
            turn.append(i)
            self._echoes.device(name, None)
            doomed.append(seen.ifindex)
        for i, error in zip(turn, self._delete_numbered(doomed), strict=True):
            if error is not None and error.errno != errno.ENODEV:
                outcome[i] = _about(wanted[i], error)
        return outcome

    def _delete_numbered(self, indices: Sequence[int]) -> list[KernelError | None]:
        """Delete devices by ifindex in groups. If a group fails, retry one by one to get each error."""
        answers: list[KernelError | None] = []
        for start in range(0, len(indices), LINKS_DELETED_TOGETHER):
            some = indices[start : start + LINKS_DELETED_TOGETHER]
            if len(some) > 1:
                # Pick a random group number: any other device in that group would be deleted too.
                group = secrets.randbits(31) | 1 << 30
                member = linkwrite.in_group(group)
                together = [linkwrite.change(member, index) for index in some]
                together.append(linkwrite.change(member, kind=linkdump.RTM_DELLINK))
                if not any(self._netlink.transact(together)):
                    answers += [None] * len(some)
                    continue
            answers += self._netlink.transact(
                [linkwrite.change(b"", index, kind=linkdump.RTM_DELLINK) for index in some]
            )
        return answers

    def rename(self, old: str, new: str) -> KernelError | None:
        """Rename a device, keeping its addresses and entries. Before Linux 6.2 it must briefly go down."""
        found = self._get([old, new])
        if old not in found:
            return _gone(old)
        if not linkdump.marked(found[old]):
            return name_taken(old)
        if new in found:
            ours = linkdump.marked(found[new])
            return _about(new, KernelError("", errno=errno.EEXIST)) if ours else name_taken(new)
        index = found[old].ifindex
        named = linkwrite.change(linkwrite.named(new), index)
        (error,) = self._netlink.transact([named])
        if error is not None and error.errno == errno.EBUSY:
            down, up = (linkwrite.change(b"", index, up=up) for up in (False, True))
            error = next(filter(None, self._netlink.transact([down, named, up])), None)
        return None if error is None else _about(new, error)

    def _ensure_turn(
        self,
        links: Sequence[Link],
        places: Sequence[int],
        outcome: list[KernelError | None],
        peers: Mapping[str, PeerSpec],
    ) -> None:
        """Run one phase of ``ensure``. The result for links[n] is stored in outcome[places[n]]."""
        found = self._get([link.name for link in links] + [link.parent for link in links if link.parent])
        masters = {name: self._netlink.index_of(name) for name in {link.master for link in links} if name}
        messages: list[bytes] = []
        spans: list[tuple[int, Link, int, bool]] = []  # place in outcome, link, first message, is new
        for place, link in zip(places, links, strict=True):
            seen = found.get(link.name)
            master = masters.get(link.master or "")
            parent = found.get(link.parent) if link.parent else None
            spec = peers.get(link.name) if seen is None else None
            error = _objection(link, seen, parent.ifindex if parent else 0) if spec is None else None
            if link.master and master is None:
                error = _gone(link.master)
            if link.parent and parent is None:
                error = KernelError(
                    f"its parent {link.parent} is not on this host; "
                    "the device will be recreated when the parent returns"
                )
            if link.kind == "ipvlan" and parent is not None and seen is None:
                other = uppers.ipvlan_on(self._netlink, parent.ifindex)
                if conflict := mode_conflict(parent.name, link.mode or "", other):
                    error = KernelError(*conflict)
            if error is not None:
                outcome[place] = error
                continue
            index = master or 0
            if seen is not None and _is_right(link, seen, index):
                continue
            self._echoes.device(link.name, link)
            spans.append((place, link, len(messages), seen is None))
            messages += self._requests(link, seen, index, parent.ifindex if parent else 0, spec)
        if not spans:
            return
        ends = [first for _, _, first, _ in spans[1:]] + [len(messages)]
        answers = [answer for some in _sends(messages, ends) for answer in self._netlink.transact(some)]
        for (place, link, first, new), end in zip(spans, ends, strict=True):
            if not new:
                refused = next((answer for answer in answers[first:end] if answer is not None), None)
                outcome[place] = None if refused is None else _about(link.name, refused)
                continue
            error = self._made(link.name, answers[first:end])
            if error is not None and link.vxlan is not None and error.errno in _UNKNOWN_ATTRIBUTE:
                # Linux before 5.1 may refuse the don't-fragment setting, so retry without it. The routes'
                # path MTU then limits the packet size.
                index = masters.get(link.master or "") or 0
                again = linkwrite.create(link, index, inet6=self._inet6, df=False)
                error = self._made(link.name, self._netlink.transact(again))
            outcome[place] = error

    def _requests(
        self, link: Link, seen: LinkInfo | None, master: int, parent: int, spec: PeerSpec | None
    ) -> list[bytes]:
        if seen is not None:
            return linkwrite.adjust(link, seen, master, inet6=self._inet6)
        if spec is not None:
            return linkwrite.create_pair(link, master, *spec, inet6=self._inet6)
        if link.peer:
            pair = linkwrite.create_pair(link, master, link.peer, b"", link.mtu, inet6=self._inet6)
            return [*pair, linkwrite.change(linkwrite.named(link.peer) + linkwrite.marked(link.alias))]
        return linkwrite.create(link, master, inet6=self._inet6, parent=parent)

    def _made(self, name: str, answers: Sequence[KernelError | None]) -> KernelError | None:
        """If any request that sets up a new device failed, delete the device and return the error."""
        refused = next((answer for answer in answers if answer is not None), None)
        if refused is None:
            return None
        if answers[0] is None:
            self._netlink.transact([linkwrite.change(linkwrite.named(name), kind=linkdump.RTM_DELLINK)])
        return _about(name, refused)

    def _get(self, wanted: Sequence[str]) -> dict[str, LinkInfo]:
        return {name: linkdump.parse(answer, 0, len(answer)) for name, answer in self._ask(wanted).items()}

    def _ask(self, wanted: Sequence[str]) -> dict[str, bytes]:
        """Look up devices by name, and return the raw answers for those that exist."""
        distinct = list(dict.fromkeys(wanted))
        found: dict[str, bytes] = {}
        for name, answer in zip(
            distinct, self._netlink.get([*map(linkdump.get_request, distinct)]), strict=True
        ):
            if isinstance(answer, bytes):
                found[name] = answer
            elif answer.errno != errno.ENODEV:
                raise _about(name, answer)
        return found


def _sends(messages: Sequence[bytes], ends: Sequence[int]) -> Iterator[Sequence[bytes]]:
    """Split requests into sends, keeping each device's requests together.

    ``ends`` holds the index at which each device's requests end. The kernel completes a send even if we are
    killed, so no device is left without its mark.
    """
    start = whole = size = 0
    for end in ends:
        more = sum(map(len, messages[whole:end]))
        if start < whole and (end - start > NETLINK_BATCH or size + more > NETLINK_BATCH_BYTES):
            yield messages[start:whole]
            start, size = whole, 0
        whole, size = end, size + more
    yield messages[start:]


def _objection(link: Link, seen: LinkInfo | None, parent: int) -> KernelError | None:
    """Return the reason why a device can be neither created nor adjusted, or None.

    ``parent`` is the ifindex of the parent that it should have.
    """
    if seen is None:
        made_here = link.kind != "veth" or (link.peer and link.master)
        return None if made_here else _gone(link.name)
    if not linkdump.marked(seen):
        return name_taken(link.name)
    have = linkdump.to_link(seen, None, link.parent if seen.peer == parent else "another device")
    why = f"kind is {seen.kind or 'none'}, should be {link.kind}" if have is None else why_remake(link, have)
    if not why:
        return None
    return KernelError(f"device {link.name} must be recreated", errno=errno.EEXIST, words=why)


def _is_right(link: Link, seen: LinkInfo, master: int) -> bool:
    have = linkdump.to_link(seen, link.master, link.parent)
    return have is not None and seen.master == master and not differing(link, have)


def _gone(name: str) -> KernelError:
    return KernelError(f"device {name}", errno=errno.ENODEV, words="does not exist")


def name_taken(name: str) -> KernelError:
    """Return the error for another program's device that has one of our names."""
    return KernelError(
        f"device {name} was not changed",
        "delete or rename it, if nothing else needs it",
        errno=errno.EEXIST,
        words="it exists without meshd's mark",
    )


def _about(name: str, error: KernelError) -> KernelError:
    return KernelError(f"device {name}", error.hint, errno=error.errno, words=error.words)


_NOTHING = LinkInfo(0, "", "", "", False, 0, b"", 0, 0, linkdump.NOT_ELSEWHERE, False, b"", {}, None)
