"""Determines the owner of each index of a network from the set of grants.

Grants are immutable, identified by their hash and merged by union, so all hosts with the same set reach the
same result. A host that has failed still owns its space.

Grants form a tree: a child passes on part of its parent's block. To find the owner of an index, start at the
network's first (genesis) grant. While exactly one child of the current grant covers the index, move to that
child. If no child covers it, the grant's owner owns the index. If two or more do, the granting host gave the
index away twice because its state was rolled back or cloned, and the index is quarantined: no host may
allocate it.

A grant that adds a subnet is the root of a separate range of indices (state/networks/added_subnets.py). If
two such grants have overlapping subnets, both ranges are quarantined completely.
"""

import bisect
import hashlib
import itertools
from collections.abc import Container, Iterator, Set

import msgspec

from meshd.config import GRANT_DEPTH_MAX
from meshd.core.state.addresses.spans import SPACE_END, SpanMap
from meshd.core.state.networks import added_subnets
from meshd.model import ID_BYTES, NO_PARENT, Grant, HostId, Item, Kind, NetworkId, Version

GrantId = bytes
QUARANTINE: GrantId = b""
"""Stands in for the grant id of indices that were granted twice, and that no host may therefore allocate."""


class Block(msgspec.Struct, frozen=True):
    """A range of indices ``[start, start + size)`` that a host received by a grant and has not passed on."""

    start: int
    size: int
    grant: GrantId
    depth: int  # how many transfers separate the block from the network's creator, up to GRANT_DEPTH_MAX

    @property
    def end(self) -> int:
        """The first index after the block."""
        return self.start + self.size


class QuarantinedRange(msgspec.Struct, frozen=True):
    """A range of indices that the host ``donor`` granted twice, so that no host may allocate it."""

    start: int
    size: int
    donor: HostId
    grants: tuple[GrantId, GrantId]  # the ids of the two conflicting grants, lower id first
    holders: tuple[HostId, HostId]  # the hosts that received the two conflicting grants


def grant_id(grant: Grant) -> GrantId:
    """Return a grant's 16-byte hash.

    Fields have fixed widths, so different grants never have the same encoding. Fields that later versions add
    must stay out of the hash, or earlier versions would compute a different id.
    """
    hashed = hashlib.blake2b(digest_size=ID_BYTES, person=b"meshd deed 1")
    for part in (grant.network, grant.owner, grant.donor, grant.parent, *grant.successors):
        hashed.update(part)
    hashed.update(
        grant.start.to_bytes(8, "big") + grant.size.to_bytes(8, "big") + bytes([len(grant.successors)])
    )
    for subnet in grant.opens:
        for text in (subnet.cidr.encode(), subnet.gateway.encode()):
            hashed.update(len(text).to_bytes(2, "big") + text)
        hashed.update(subnet.start.to_bytes(8, "big"))
    return hashed.digest()


def grant_to_record(grant: Grant) -> Item:
    """Wrap a grant in the record that is stored and gossiped."""
    return Item(Kind.GRANT, grant_id(grant), Version(0, 0, bytes(ID_BYTES)), grant)


def _well_formed(grant: Grant) -> bool:
    """Return whether a grant's fields have the lengths and ranges that ``grant_id`` requires."""
    ids = (grant.network, grant.owner, grant.donor, grant.parent, *grant.successors)
    return (
        all(len(part) == ID_BYTES for part in ids)
        and grant.start >= 0 < grant.size <= SPACE_END // 2 - grant.start
    )


class _AddressSpace:
    """One network's address space, with the grant that currently covers each index."""

    def __init__(self) -> None:
        self.spans = SpanMap(NO_PARENT)
        self.by_owner: dict[HostId, list[GrantId]] = {}
        # Maps each grant to its block's first owners, starting with the network's creator, and its own owner.
        self.chain: dict[GrantId, tuple[HostId, ...]] = {}
        self.appointments: list[GrantId] = []  # grants that appoint successors, in order
        self.successors: tuple[HostId, ...] = ()  # the hosts appointed to inherit a forgotten host's blocks
        self.contradicted = False
        self.owned: dict[HostId, list[Block]] = {}  # cached results of GrantBook.owned
        # Maps the network's first grant to 0, and the grants that add subnets to 1, 2, ... in the order of
        # adding.
        self.roots: dict[GrantId, int] = {}

    def hold(self, key: GrantId, grant: Grant) -> None:
        """Record that ``grant`` now covers its indices. Its parent grant must have been applied already."""
        root = grant.parent == NO_PARENT or bool(grant.opens)
        of = NO_PARENT if root else grant.parent

        def cut(held: GrantId) -> GrantId:
            if held == of:
                return key
            self.contradicted = True
            return QUARANTINE

        if root:
            self.roots[key] = self.roots.get(grant.parent, -1) + 1
        self.chain[key] = (
            (grant.owner,) if root else _extend_owner_chain(self.chain[grant.parent], grant.owner)
        )
        self.by_owner.setdefault(grant.owner, []).append(key)
        self.spans.change(grant.start, grant.start + grant.size, cut)
        if root or self.contradicted:
            self.owned.clear()
        else:
            self._move_cached_block(grant, Block(grant.start, grant.size, key, len(self.chain[key]) - 1))

    def _move_cached_block(self, grant: Grant, moved: Block) -> None:
        """Move a block from the granting host's cached block list to the recipient's. A rebuild is slow."""
        if grant.donor in self.owned:
            self.owned[grant.donor] = [
                Block(start, end - start, old.grant, old.depth)
                for old in self.owned[grant.donor]
                for start, end in (
                    (old.start, min(old.end, moved.start)),
                    (max(old.start, moved.end), old.end),
                )
                if start < end
            ]
        if grant.owner in self.owned:
            bisect.insort(self.owned[grant.owner], moved, key=lambda block: block.start)

    def quarantine(self, grant: Grant) -> None:
        """Quarantine all of a grant's indices, so that no host allocates them."""
        self.contradicted = True
        self.spans.change(grant.start, grant.start + grant.size, lambda _: QUARANTINE)
        self.owned.clear()


def _extend_owner_chain(chain: tuple[HostId, ...], owner: HostId) -> tuple[HostId, ...]:
    """Return a block's list of owners with ``owner`` appended or, if already listed, cut after ``owner``.

    Only the first GRANT_DEPTH_MAX earlier owners are kept, so that a grant needs the same memory however many
    hosts an address has visited.
    """
    earlier = chain[: chain.index(owner)] if owner in chain else chain
    return (*earlier[:GRANT_DEPTH_MAX], owner)


class GrantBook:
    """All known grants, and the index ownership that follows from them. ``add`` takes O(log n) time."""

    def __init__(self) -> None:
        self._grants: dict[GrantId, Grant] = {}
        self._waiting: dict[GrantId, list[GrantId]] = {}  # the undecided grants, by their parent's id
        self._undecided: set[GrantId] = set()  # the grants of which an ancestor has not arrived
        # Each network's valid grants whose ancestors are all known, parents before children.
        self._held_in: dict[NetworkId, list[GrantId]] = {}
        # A cache: each space is built from ``_held_in`` at its first use. Grants are never deleted, so most
        # of them may belong to removed networks, which need no space.
        self._spaces: dict[NetworkId, _AddressSpace] = {}
        self._empty_space = _AddressSpace()  # stands in for a network without grants; never modified
        self.invalid: dict[GrantId, str] = {}
        """Grants that are stored but have no effect, each with the reason."""
        self.provisional: set[GrantId] = set()
        """The grants by which this host inherited blocks from a forgotten host. These blocks are used last,
        in case the removal of that host is undone.
        """

    def __len__(self) -> int:
        return len(self._grants)

    def add(self, item: Item) -> bool:
        """Add a GRANT record. Order and duplicates do not matter.

        Returns False if the record is not a well-formed grant, or its id is not its hash.
        """
        grant = item.body
        if item.kind != Kind.GRANT or item.dead or not isinstance(grant, Grant) or not _well_formed(grant):
            return False
        if item.id in self._grants:
            # Copies of one grant may differ in their signature (``proof``), which is not part of the hash.
            return self._grants[item.id] == grant or grant_id(grant) == item.id
        if grant_id(grant) != item.id:
            return False
        self._grants[item.id] = grant
        self._apply_with_descendants(item.id)
        return True

    def remove(self, key: GrantId) -> None:
        """Remove a grant that was withdrawn after an expulsion, and re-evaluate all the others.

        Grants that passed on parts of the removed grant's block no longer have any effect.
        """
        grants = self._grants
        self._grants = {}
        for decided in (self._waiting, self._undecided, self._held_in, self._spaces, self.invalid):
            decided.clear()
        for other, grant in grants.items():
            if other != key:
                self.add(grant_to_record(grant))

    def trim(self, keep: Container[NetworkId]) -> None:
        """Free the cached address spaces of all networks but ``keep``. No method's result changes."""
        self._spaces = {network: space for network, space in self._spaces.items() if network in keep}

    def _apply_with_descendants(self, first: GrantId) -> None:
        """Validate and apply a grant, and then any of its descendants that were waiting for it."""
        undecided = [first]
        while undecided:
            key = undecided.pop()
            grant = self._grants[key]
            why = self._why_invalid(grant)
            if why is None:
                self._undecided.add(key)
                self._waiting.setdefault(grant.parent, []).append(key)
                continue
            self._undecided.discard(key)
            if why:
                self.invalid[key] = why
            else:
                self._held_in.setdefault(grant.network, []).append(key)
                if grant.network in self._spaces:
                    self._apply_grant_to_space(self._spaces[grant.network], key)
            undecided.extend(self._waiting.pop(key, ()))

    def _apply_grant_to_space(self, ground: _AddressSpace, key: GrantId) -> None:
        grant = self._grants[key]
        others = [self._grants[root] for root in ground.roots] if grant.opens else []
        rivals = [other for other in others if added_subnets.grant_subnets_overlap(grant, other)]
        ground.hold(key, grant)
        if grant.successors:
            ground.appointments = sorted(
                (*ground.appointments, key), key=lambda naming: (self._ancestor_count(naming), naming)
            )
            ground.successors = tuple(
                successor for naming in ground.appointments for successor in self._grants[naming].successors
            )
        for each in (grant, *rivals) if rivals else ():
            ground.quarantine(each)

    def _ancestor_count(self, key: GrantId) -> int:
        depth = 0
        while (key := self._grants[key].parent) != NO_PARENT:
            depth += 1
        return depth

    def _why_invalid(self, grant: Grant) -> str | None:
        """Return why a grant is invalid, "" if it is valid, or None if that cannot be decided yet."""
        if grant.parent == NO_PARENT:
            sound = grant.donor == grant.owner and grant.start == 0 and not grant.opens
            return "" if sound else "root grant not written by the network's creator"
        if grant.parent in self.invalid:
            return "its parent is invalid"
        if not self.held(grant.parent):
            return None
        parent = self._grants[grant.parent]
        if grant.network != parent.network:
            return "its parent belongs to another network"
        if grant.opens:
            of_root = bool(parent.opens) or parent.parent == NO_PARENT
            return added_subnets.why_invalid(grant, parent, of_root=of_root)
        if grant.donor != parent.owner:
            return "its donor does not own the parent"
        inside = parent.start <= grant.start and grant.start + grant.size <= parent.start + parent.size
        return "" if inside else "outside its parent"

    def grant(self, key: GrantId) -> Grant | None:
        """Return a grant by its id, even if it is invalid or its parent grant has not arrived."""
        return self._grants.get(key)

    def waiting_for(self, parent: GrantId) -> list[Grant]:
        """Return the grants that have no effect until the grant ``parent`` has."""
        return [self._grants[key] for key in self._waiting.get(parent, ())]

    def recipients(self, network: NetworkId) -> Set[HostId]:
        """Return the hosts that own blocks of a network, or once did."""
        return self._address_space_of(network).by_owner.keys()

    def held_by(self, network: NetworkId, host: HostId) -> list[tuple[GrantId, Grant]]:
        """Return the effective grants that ``host`` received, even if it has passed their blocks on."""
        return [(key, self._grants[key]) for key in self._address_space_of(network).by_owner.get(host, ())]

    def held(self, key: GrantId) -> bool:
        """Return whether a grant is in force: it is valid, and all grants that it derives from are known."""
        return key in self._grants and key not in self._undecided and key not in self.invalid

    def is_uncontested(self, key: GrantId) -> bool:
        """Return whether a grant and its ancestors are valid, and none of its indices was granted twice."""
        if not self.held(key):
            return False
        grant = self._grants[key]
        spans = self._address_space_of(grant.network).spans
        return all(of != QUARANTINE for _, _, of in spans.within(grant.start, grant.start + grant.size))

    def successors(self, network: NetworkId) -> tuple[HostId, ...]:
        """Return a network's successors: those named in its first grant, then those appointed later."""
        return self._address_space_of(network).successors

    def appointments(self, network: NetworkId) -> list[GrantId]:
        """Return the grants that appoint successors, in order."""
        return list(self._address_space_of(network).appointments)

    def uncontested_grants(self, network: NetworkId) -> list[GrantId]:
        """Return a network's grants that are in force and contain no index that was granted twice."""
        return [key for key in self._address_space_of(network).chain if self.is_uncontested(key)]

    def opened(self, network: NetworkId) -> list[Grant]:
        """Return the grants that added subnets to a network, oldest first."""
        return [grant for _, grant in self._subnet_root_grants(network) if grant.opens]

    def genesis(self, network: NetworkId) -> Grant | None:
        """Return a network's first grant, or None if it is not known."""
        roots = self._subnet_root_grants(network)
        return roots[0][1] if roots else None

    def latest_subnet_grant(self, network: NetworkId) -> tuple[GrantId, Grant] | None:
        """Return the latest grant that added a subnet, or else the network's first grant, or else None."""
        roots = self._subnet_root_grants(network)
        return roots[-1] if roots else None

    def _address_space_of(self, network: NetworkId) -> _AddressSpace:
        if network not in self._spaces and network in self._held_in:
            self._spaces[network] = _AddressSpace()
            for key in self._held_in[network]:
                self._apply_grant_to_space(self._spaces[network], key)
        return self._spaces.get(network, self._empty_space)

    def _subnet_root_grants(self, network: NetworkId) -> list[tuple[GrantId, Grant]]:
        """Return the network's first grant, followed by the grants that added subnets, oldest first."""
        roots = self._address_space_of(network).roots
        return [(key, self._grants[key]) for key in sorted(roots, key=lambda key: (roots[key], key))]

    def blocks(self, network: NetworkId) -> Iterator[tuple[HostId | None, Block]]:
        """Yield (owner, block) for all of a network's blocks, in ascending order.

        A block that was granted twice (quarantined) has the owner None, the grant b"" and the depth 0.
        """
        ground = self._address_space_of(network)
        for start, end, key in ground.spans.within(0, SPACE_END):
            if key == QUARANTINE:
                yield None, Block(start, end - start, key, 0)
            elif key != NO_PARENT:
                yield self._grants[key].owner, Block(start, end - start, key, len(ground.chain[key]) - 1)

    def owned(self, network: NetworkId, host: HostId) -> list[Block]:
        """Return a host's blocks in ascending order."""
        if network not in self._held_in:
            return []
        ground = self._address_space_of(network)
        if host not in ground.owned:
            blocks = [
                Block(start, end - start, key, len(ground.chain[key]) - 1)
                for key in ground.by_owner.get(host, ())
                for grant in (self._grants[key],)
                for start, end, held in ground.spans.within(grant.start, grant.start + grant.size)
                if held == key
            ]
            ground.owned[host] = sorted(blocks, key=lambda block: block.start)
        return list(ground.owned[host])

    def owner_and_block_at(self, network: NetworkId, index: int) -> tuple[HostId, Block] | None:
        """Return an index's owner and a Block of just that index, or None if it has no owner."""
        ground = self._address_space_of(network)
        key = ground.spans.at(index)
        if key in (NO_PARENT, QUARANTINE):
            return None
        return self._grants[key].owner, Block(index, 1, key, len(ground.chain[key]) - 1)

    def owner_of(self, network: NetworkId, index: int) -> HostId | None:
        """Return the host that owns an index, or None if no known grant covers it or it was granted twice."""
        found = self.owner_and_block_at(network, index)
        return found[0] if found else None

    def quarantined(self, network: NetworkId) -> list[QuarantinedRange]:
        """Return every pair of conflicting grants. This is cheap if there are none."""
        ground = self._address_space_of(network)
        if not ground.contradicted:
            return []
        families: dict[GrantId, list[GrantId]] = {}
        for key in ground.chain:
            root = key in ground.roots
            families.setdefault(NO_PARENT if root else self._grants[key].parent, []).append(key)
        found = [pair for keys in families.values() for pair in self._overlapping_grants(keys)]
        shown = {pair.grants for pair in found}
        opening = sorted(key for key in ground.roots if self._grants[key].opens)
        for first, second in itertools.combinations(opening, 2):
            one = self._grants[first]
            other = self._grants[second]
            if (first, second) not in shown and added_subnets.grant_subnets_overlap(one, other):
                pair = QuarantinedRange(
                    one.start, one.size, one.donor, (first, second), (one.owner, other.owner)
                )
                found.append(pair)
        return found

    def _overlapping_grants(self, siblings: list[GrantId]) -> Iterator[QuarantinedRange]:
        ordered = sorted((self._grants[key].start, key) for key in siblings)
        for at, (start, key) in enumerate(ordered):
            end = start + self._grants[key].size
            for other_start, other in ordered[at + 1 :]:
                if other_start >= end:
                    break
                pair = (min(key, other), max(key, other))
                holders = (self._grants[pair[0]].owner, self._grants[pair[1]].owner)
                overlap = min(end, other_start + self._grants[other].size) - other_start
                yield QuarantinedRange(other_start, overlap, self._grants[key].donor, pair, holders)
