"""The fast path between containers of an overlay on two hosts (plan/objects.py, Shortcut). An nftables table of the
family netdev hands packets from a container's port to the VXLAN device and back. They pass neither the bridge nor the
host's firewall, which with br_netfilter is a third of what a small packet costs.

All else takes the usual way with all its guards: ARP, neighbour discovery, DHCP, frames for everybody or for this host,
and foreign sources. So without this table everything works, only slower. After an error the table is made anew, then
given up with a warning in the log.

A kernel that lacks a feature refuses the table: CONFIG_NF_TABLES_NETDEV, NFT_FWD_NETDEV, sets that rules add to. Linux
6.1 has all. There ``fwd`` drops packets to a device number that is gone, and a device takes its base chain along, but
not the elements that name it.

Devices are named by number here, which a device that is made anew does not keep. So everything is filed with the
numbers that it was written for."""

import contextlib
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

import structlog

from meshd.errors import KernelError
from meshd.kernel.firewall import nftelements, nfthooks
from meshd.kernel.firewall.nft import Firewall
from meshd.plan.elements import Element, Elements, data, declarations, element
from meshd.plan.firewall import FRAME_TYPE
from meshd.plan.objects import Link, Shortcut

log = structlog.get_logger()

SUFFIX = "_fast"
"""Ends the table's name: an earlier version of meshd takes every table of its own name for one of those that it knows."""

ASKED = "asked"
"""The MACs on other hosts that containers have written to: theirs are looked up once a minute, and no longer when one of them
comes here."""

_RULES = """\
	set asked {
		typeof @ll,0,48
		size 65535
		flags dynamic,timeout
		timeout 1m
	}

	chain sent {
		meta pkttype != other accept
		@ll,0,48 != @asked jump first
		meta protocol ip6 goto sent6
		meta l4proto != udp goto sent4
		th sport 67 accept
		th dport 68 accept
		goto sent4
	}

	chain first {
		@ll,0,48 @near accept
		add @asked { @ll,0,48 }
	}

	chain sent4 {
		fwd to iif . @ll,48,64 . @nh,96,32 map @tunnels4
	}

	chain sent6 {
		meta l4proto icmpv6 accept
		meta l4proto udp th sport 547 accept
		meta l4proto udp th dport 546 accept
		fwd to iif . @ll,48,64 . @nh,64,128 map @tunnels6
	}

	chain brought {
		@ll,48,48 @asked fwd to iif . @ll,0,48 map @ends
	}
"""


class _Written(NamedTuple):
    """A shortcut as it was written, and its elements, which hold the devices' numbers."""

    shortcut: Shortcut
    elements: Elements

    @property
    def uses(self) -> Iterator[Element | str]:
        """Yield what others may use too: elements, and the hook on the tunnel."""
        yield from self.elements
        if self.shortcut.ips:
            yield self.shortcut.tunnel


class FastPath:
    """The shortcuts of one namespace, by the container's port. ``numbers``: returns the ifindexes of devices.
    Blocking; one thread at a time."""

    def __init__(
        self, firewall: Firewall, table: str, numbers: Callable[[Sequence[str]], Mapping[str, int]]
    ) -> None:
        self._firewall = firewall
        self._table = table + SUFFIX
        self._numbers = numbers
        self._due: set[str] = set()  # ports that may not be as they should
        self._written: dict[str, _Written] = {}
        self._uses: Counter[Element | str] = Counter()
        """By how many ports each element, and each hook on a tunnel, is needed."""
        self._there = False  # whether the table is, made by this process
        self._unknown: dict[str, str] = {}
        """Ports without a shortcut, and the tunnel on their bridge. Their MACs would be taken for other hosts', so no
        port uses that tunnel: ``_barred``. That is so while a container's record is lost."""
        self._barred: set[str] = set()
        self.wanted: dict[str, Shortcut] = {}
        """All that was asked for."""
        self.refused = ""
        """Why this kernel has no short way, "" where it has."""

    def put(self, link: Link) -> None:
        """Take in a device that was just made or changed. ``settle`` writes what follows."""
        if link.shortcut is not None:
            self.wanted[link.name] = link.shortcut
            self._unknown.pop(link.name, None)
            self._due.add(link.name)
        elif link.kind == "vxlan" and self._uses[link.name]:
            self._lose()  # it may be another one now

    def drop(self, device: str) -> None:
        """Take in that a device was deleted."""
        self._unknown.pop(device, None)
        if self.wanted.pop(device, None) is not None:
            self._due.add(device)

    def settle(self) -> None:
        """Bring about what was asked for since."""
        due, self._due = self._due, set()
        if changed := self._barred ^ {*self._unknown.values()}:
            self._barred ^= changed
            due.update(port for port, shortcut in self.wanted.items() if shortcut.tunnel in changed)
        if not due or self.refused:
            return
        try:
            if self._there:
                self._write(due)
            else:
                self._begin()
        except KernelError:  # the table is not what it was
            self._begin_or_give_up()

    def check(self, there: Mapping[str, Link]) -> None:
        """Take in which devices of ours are ``there``, and make the table anew if somebody flushed it."""
        for port in [port for port in self.wanted if port not in there]:
            self.drop(port)
        tunnels = {link.master: name for name, link in there.items() if link.kind == "vxlan" and link.master}
        self._unknown = {
            name: tunnels[link.master]
            for name, link in there.items()
            if link.kind == "veth" and link.master in tunnels and name not in self.wanted
        }
        if self._there and not self._firewall.has("netdev", self._table):
            self._lose()
        self.settle()

    def _lose(self) -> None:
        """Have ``settle`` make everything anew. That is rare, and simpler than to find out what is still right."""
        self._there = False
        self._due.update(self.wanted)

    def clear(self) -> None:
        """Delete the table: all packets take the long way."""
        self._written, self._uses, self._there = {}, Counter(), False
        with contextlib.suppress(KernelError):  # a kernel without the family
            self._firewall.run(self._no_table())

    def _begin_or_give_up(self) -> None:
        try:
            self._begin()
        except KernelError as error:
            self.refused = str(error)
            log.warning("packets between containers of two hosts take the long way", why=self.refused)
            self.clear()

    def _begin(self) -> None:
        self._written, self._uses = {}, Counter()
        sets = "\n".join(declarations("netdev"))
        self._firewall.run(f"{self._no_table()}table netdev {self._table} {{\n{sets}\n{_RULES}}}\n")
        self._there = True
        self._write(self.wanted)

    def _no_table(self) -> str:
        return f"table netdev {self._table}\ndelete table netdev {self._table}\n"

    def _write(self, ports: Collection[str]) -> None:
        """Put what these ports should have in place of what they have, in one transaction. Raises KernelError."""
        wanted = {port: self.wanted[port] for port in ports if port in self.wanted}
        numbers = self._numbers([*wanted, *{shortcut.tunnel for shortcut in wanted.values()}])
        after = {
            port: _Written(shortcut, _elements(port, shortcut, numbers))
            for port, shortcut in wanted.items()
            if port in numbers and shortcut.tunnel in numbers and shortcut.tunnel not in self._barred
        }
        changed = [port for port in ports if self._written.get(port) != after.get(port)]
        old = {port: self._written.pop(port) for port in changed if port in self._written}
        new = {port: after[port] for port in changed if port in after}
        self._written |= new
        tunnels = {each.shortcut.tunnel for each in (*old.values(), *new.values()) if each.shortcut.ips}
        less, more = ([use for each in some.values() for use in each.uses] for some in (old, new))
        had = {use for use in (*less, *more) if self._uses[use]}
        self._uses.subtract(less)
        self._uses.update(more)
        for use in less:
            if not self._uses[use]:
                del self._uses[use]
        was = {of: value for each in old.values() for of, value in each.elements.items()}
        puts = {of: value for each in new.values() for of, value in each.elements.items()}
        deletes = {of: b"" for of, value in was.items() if not self._uses[of] or puts.get(of, value) != value}
        puts = {of: value for of, value in puts.items() if of not in had or of in deletes}
        hooked = [(port, "sent") for port, each in new.items() if each.shortcut.ips] + [
            (each, "brought") for each in tunnels - had if self._uses[each]
        ]
        unhooked = [port for port, each in old.items() if each.shortcut.ips]
        unhooked += [each for each in tunnels & had if not self._uses[each]]
        refused = self._firewall.commit([
            *(message for device in unhooked for message in nfthooks.remove(self._table, device)),
            *nftelements.delete(self._table, deletes),
            *nftelements.put(self._table, puts),
            *nftelements.forget("netdev", self._table, ASKED, [of.key for of in puts if of.set == "near"]),
            *(message for device, chain in hooked for message in nfthooks.add(self._table, device, chain)),
        ])  # fmt: skip
        if refused:
            raise refused[0]


def _elements(port: str, shortcut: Shortcut, numbers: Mapping[str, int]) -> Elements:
    """Return the elements for packets from and to a port's container."""
    here, tunnel = (numbers[device].to_bytes(4, sys.byteorder) for device in (port, shortcut.tunnel))
    found: Elements = {element("near", shortcut.mac): b"", element("near", shortcut.near): b""}
    for ip in shortcut.ips:
        name = "tunnels4" if len(ip) == 4 else "tunnels6"
        found[element(name, here, shortcut.mac + FRAME_TYPE[len(ip)], ip)] = data(name, tunnel)
    if shortcut.ips:
        found[element("ends", tunnel, shortcut.mac)] = data("ends", here)
    return found
