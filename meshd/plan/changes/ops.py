"""What can be done to the kernel, as values: plan/changes/diff.py orders them, kernel/apply.py carries them out.

Every Put creates or replaces (NLM_F_CREATE|NLM_F_REPLACE): doing it twice is doing it once (moby #53663)."""

from collections.abc import Iterable, Iterator
from itertools import compress
from operator import not_
from typing import Any, ClassVar

import msgspec

from meshd.plan.changes import kinds
from meshd.plan.changes.kinds import Kind, Named
from meshd.plan.elements import Element
from meshd.plan.objects import (
    FORWARD_ACCEPTS,
    Addr,
    FdbKey,
    FdbTarget,
    ForwardChain,
    ForwardState,
    Link,
    NeighKey,
    Route,
)


class Op(msgspec.Struct, frozen=True, gc=False):
    """``kind`` and ``key`` say which object it is about."""

    kind: ClassVar[Kind]

    @property
    def key(self) -> Any:
        """Return what a Kernel files the object under."""
        return ""

    @property
    def named(self) -> Named:
        """Name the object."""
        return self.kind.named(self.key)

    @property
    def device(self) -> str:
        """Return the device that the object is or is on, or ""."""
        return self.kind.device(self.key)


class Put(Op, frozen=True, gc=False):
    """Create the object, or give it another ``value``."""

    @property
    def value(self) -> Any:
        """Return what a Kernel has under the key: None where the key says all."""
        return None


class Delete(Op, frozen=True, gc=False):
    """Delete the object."""


class PutLink(Put, frozen=True, gc=False):
    """Make the device, or bring the existing one of that name to ``link`` field by field."""

    kind = kinds.LINK
    link: Link

    @property
    def key(self) -> str:
        """Return the device's name."""
        return self.link.name

    @property
    def value(self) -> Link:
        """Return the device."""
        return self.link


class RemakeLink(PutLink, frozen=True, gc=False):
    """Delete and make anew: a field differs that the kernel cannot change (``why``)."""

    why: str


class RenameLink(Op, frozen=True, gc=False):
    """Give a device of ours its name back; all that is on it stays."""

    kind = kinds.LINK
    old: str
    new: str

    @property
    def key(self) -> str:
        """Return the right name."""
        return self.new


class DelLink(Delete, frozen=True, gc=False):
    """Delete the device."""

    kind = kinds.LINK
    key: str


class PutAddr(Put, frozen=True, gc=False):
    """Add the address."""

    kind = kinds.ADDR
    key: Addr


class DelAddr(Delete, frozen=True, gc=False):
    """Delete the address."""

    kind = kinds.ADDR
    key: Addr


class PutRoute(Put, frozen=True, gc=False):
    """Add the route."""

    kind = kinds.ROUTE
    key: Route


class DelRoute(Delete, frozen=True, gc=False):
    """Delete the route."""

    kind = kinds.ROUTE
    key: Route


class DelNexthop(Delete, frozen=True, gc=False):
    """Delete an earlier version's nexthop or group of them; the kernel drops rows that use it."""

    kind = kinds.NEXTHOP
    key: int


class PutFdb(Put, frozen=True, gc=False):
    """Create or replace the FDB row."""

    kind = kinds.FDB
    key: FdbKey
    value: FdbTarget


class MoveFdb(PutFdb, frozen=True, gc=False):
    """Replace a row of ours that leads to another host's address at once. PutFdb looks first whose the row is."""


class DelFdb(Delete, frozen=True, gc=False):
    """Delete the FDB row."""

    kind = kinds.FDB
    key: FdbKey


class PutNeigh(Put, frozen=True, gc=False):
    """Create or replace the neighbour. ``value``: its MAC, 6 bytes."""

    kind = kinds.NEIGH
    key: NeighKey
    value: bytes


class DelNeigh(Delete, frozen=True, gc=False):
    """Delete the neighbour."""

    kind = kinds.NEIGH
    key: NeighKey


class PutRows(Op, frozen=True, gc=False):
    """Many PutFdb and PutNeigh in one: an op for each of 300,000 rows takes as long as the kernel does to write them.
    It has no name and is never refused as a whole. Its rows are, as the ops of ``singly``."""

    fdb: dict[FdbKey, FdbTarget]
    neigh: dict[NeighKey, bytes]

    def columns(self) -> Iterator[tuple[type[PutFdb | PutNeigh], list[Any], list[Any]]]:
        """Yield the op, the keys and the values of FDB rows, then of neighbours. Devices' own rows come first."""
        own = [key.where == "self" for key in self.fdb]
        bridges = [*map(not_, own)]
        keys = [*compress(self.fdb, own), *compress(self.fdb, bridges)]
        yield PutFdb, keys, [*compress(self.fdb.values(), own), *compress(self.fdb.values(), bridges)]
        yield PutNeigh, [*self.neigh], [*self.neigh.values()]


def singly(todo: Iterable[Op]) -> Iterator[Op]:
    """Yield the same ops, with one for each row of a PutRows."""
    for op in todo:
        if isinstance(op, PutRows):
            for put, keys, values in op.columns():
                yield from map(put, keys, values)
        else:
            yield op


class SetFirewall(Op, frozen=True, gc=False):
    """Replace our tables by this text and these elements with their data in one transaction; "" deletes them."""

    kind = kinds.TABLES
    text: str
    elements: tuple[tuple[Element, bytes], ...] = ()

    def __repr__(self) -> str:
        return f"SetFirewall({len(self.text)} characters, {len(self.elements)} elements)"


class PutElement(Put, frozen=True, gc=False):
    """Add the element, or give it other data."""

    kind = kinds.ELEMENT
    key: Element
    value: bytes


class DelElement(Delete, frozen=True, gc=False):
    """Delete the element."""

    kind = kinds.ELEMENT
    key: Element


class PutForwardAccepts(Put, frozen=True, gc=False):
    """Put our accepts, once each, at the head of somebody else's chain, in place of what is there of it."""

    kind = kinds.FORWARD_CHAIN
    key: ForwardChain

    @property
    def value(self) -> ForwardState:
        """Return what the chain is like then: it is opened only where it is shut."""
        return ForwardState(shut=True, accepts=FORWARD_ACCEPTS)


class DelForwardAccepts(Delete, frozen=True, gc=False):
    """Take our accepts out of somebody else's chain."""

    kind = kinds.FORWARD_CHAIN
    key: ForwardChain
