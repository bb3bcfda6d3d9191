"""Turns one network's policy into nftables set elements for the isolated endpoints on this host. No I/O.

A *peer* is the other end of a flow, and a *permit* is a rule reduced to one source, destination and port
range. Peers that match the same selectors have the same rights, so they form a *class*, which the kernel
knows by a number. A new peer adds only one element, which maps its address to its class. A new permit adds
one element for each (local endpoint, class) pair that it applies to, however many peers the class has.
"""

import hashlib
import ipaddress
import itertools
import struct
from collections.abc import Hashable, Iterable, Iterator, Mapping, Set
from typing import Generic, NamedTuple, TypeVar

from meshd.core.plan.elements import Elements, SetElementKey
from meshd.core.plan.rulesets import Ruleset
from meshd.core.state.families import ip_version_of
from meshd.core.state.internet import NOT_PUBLIC
from meshd.features.policy.domains.lookups import ResolvedNames
from meshd.features.policy.model.decide import Policy
from meshd.features.policy.model.internal import InternalAddresses
from meshd.features.policy.model.peers import FlowPeer, PeerRole
from meshd.features.policy.model.rules import Permit
from meshd.features.policy.model.selectors import (
    ANY,
    DOMAIN_KINDS,
    HOST,
    ICMP,
    OUTSIDE,
    ProtocolPortRange,
    Selector,
    SelectorKind,
    excluded_cidrs,
    matching_domain_selectors,
    prefix_of,
)
from meshd.features.policy.nftables.chains import ALL_PEERS, BLOCK_PORTS, FIRST_CLASS, IN, OUT
from meshd.model import Network, NetworkId, Subnet

K = TypeVar("K")
V = TypeVar("V")

_BY_ADDRESS = (SelectorKind.ANY, SelectorKind.OUTSIDE, SelectorKind.INTERNET, SelectorKind.PREFIX)
"""The selectors that match by address, not by name or label: "*", ``outside``, ``internet`` and CIDRs."""

_NOT_OUTSIDE = tuple(map(ipaddress.ip_network, ("224.0.0.0/4", "255.255.255.255", "fe80::/10", "ff00::/8")))
"""Multicast, broadcast and link-local ranges. They reach endpoints, so they never count as ``outside``."""

_NUMBER = struct.Struct("!H2x")
"""Packs a TCP or UDP port as the last field of an nftables set key, so the other fields can be reused."""

Targets = tuple[tuple[tuple[str, int], int], ...]
"""A service's port mapping in hashable form: sorted ((protocol, service port), backend port) pairs."""


class PeerClass(NamedTuple):
    """The remote ends (peers) of one IP version that match the same selectors, and so the same rules."""

    version: int
    selectors: frozenset[Selector]
    targets: Targets | None = None  # set only for a service: maps each service port to the backends' port


class IsolatedAddress(NamedTuple):
    """One address of a local endpoint, paired with a direction in which the endpoint is isolated."""

    port: str  # the name of the endpoint's bridge port
    way: str  # IN or OUT
    peer: FlowPeer


class AllowedTraffic(NamedTuple):
    """The traffic that one rule allows between a local endpoint and one group of remote ends."""

    side: IsolatedAddress
    peers: PeerClass
    permit: Permit


class SetMultimap(Generic[K, V]):
    """Maps keys to sets of values."""

    def __init__(self) -> None:
        self._sets: dict[K, set[V]] = {}

    def __getitem__(self, key: K) -> Set[V]:
        return self._sets.get(key, frozenset())

    def add(self, keys: Iterable[K], value: V) -> None:
        """Add a value to the set of each key."""
        for key in keys:
            self._sets.setdefault(key, set()).add(value)

    def remove(self, keys: Iterable[K], value: V) -> None:
        """Remove a value from the set of each key."""
        for key in keys:
            self._sets[key].discard(value)
            if not self._sets[key]:
                del self._sets[key]


class PeerClassNumbers:
    """Numbers the classes of peers (remote ends that the policy treats alike), uniquely across networks.

    The nftables sets refer to a class by its number. The number is a hash of the class, so a restarted daemon
    computes the numbers that the kernel already has.
    """

    def __init__(self) -> None:
        self._taken: set[int] = set()

    def take(self, network: NetworkId, peers: PeerClass) -> int:
        """Reserve and return the number that stands for a class of remote ends in the nftables sets."""
        if peers.selectors == {ANY} and peers.targets is None:
            return ALL_PEERS[peers.version]
        return self.take_for(network, repr((peers.version, sorted(map(str, peers.selectors)), peers.targets)))

    def take_for(self, network: NetworkId, text: str) -> int:
        """Reserve and return a number for the class that ``text`` describes."""
        number = int.from_bytes(hashlib.blake2b(network + text.encode(), digest_size=4).digest(), "big")
        while number < FIRST_CLASS or number in self._taken or number >= 0xFFFF0000:
            number = (number + FIRST_CLASS + 1) % (1 << 32)
        self._taken.add(number)
        return number

    def release(self, number: int) -> None:
        """Free the number of a deleted class for reuse."""
        self._taken.discard(number)


class NetworkElements:
    """Turns one network's policy into nftables set elements.

    Report changes with the ``put_*`` methods, then call ``flush``.
    """

    def __init__(self, ruleset: Ruleset, numbers: PeerClassNumbers, id_: NetworkId, policy: Policy) -> None:
        self._ruleset = ruleset
        self._numbers = numbers
        self._id = id_
        self._policy = policy
        self._subnets: tuple[Subnet, ...] = ()
        self._peers: dict[Hashable, tuple[tuple[FlowPeer, ...], Targets | None]] = {}
        self._by_term: SetMultimap[str, Hashable] = (
            SetMultimap()
        )  # finds endpoints and services by name or label
        self._services: set[Hashable] = set()
        self._selectors = set(policy.selectors)  # the selectors in use at the last ``flush``
        self._classes_of: dict[Hashable, tuple[PeerClass, ...]] = {}
        self._members: SetMultimap[PeerClass, Hashable] = SetMultimap()
        self._number_of: dict[PeerClass, int] = {}
        self._classes_with: SetMultimap[Selector, PeerClass] = SetMultimap()
        self._sides: dict[IsolatedAddress, frozenset[Selector]] = {}
        self._sides_with: SetMultimap[tuple[str, Selector], IsolatedAddress] = SetMultimap()
        # Finds the ``AllowedTraffic`` objects that involve a given local address, class of remote
        # ends or rule, so that their nftables set elements can be removed with it.
        self._openings: SetMultimap[IsolatedAddress | PeerClass | Permit, AllowedTraffic] = SetMultimap()
        self._internal = InternalAddresses()
        self._resolved: dict[tuple[str, bytes], ResolvedNames] = {}  # by (bridge port, remote address)
        self._stale_resolved: set[tuple[str, bytes]] = set()
        self._stale_peers: set[Hashable] = set()
        self._stale_permits: set[Permit] = set()
        self._stale_ranges = True
        self._new_sides: set[IsolatedAddress] = set()
        self._new_classes: list[PeerClass] = []
        self._set_peer_classes(ANY, [PeerClass(version, frozenset([ANY])) for version in ALL_PEERS])

    def set_subnets(self, network: Network | None) -> bool:
        """Store the network's subnets, and return whether they have changed.

        The subnets determine which addresses the selectors ``host`` and ``outside`` match.
        """
        subnets = network.subnets if network else ()
        if subnets == self._subnets:
            return False
        self._subnets = subnets
        self._stale_ranges = True
        gateways = [ipaddress.ip_address(subnet.gateway) for subnet in subnets if subnet.gateway]
        self.put_peer(HOST, [FlowPeer(PeerRole.HOST, each.packed) for each in gateways])
        return True

    def set_internal_addresses(self, addresses: InternalAddresses) -> None:
        """Store the hosts' addresses, which ``internet`` and ``domain:`` leave out, and their LANs."""
        self._stale_ranges |= addresses.hosts != self._internal.hosts and bool(
            self._policy.selectors.internet
        )
        if addresses != self._internal:
            self._stale_resolved |= self._resolved.keys()
        self._internal = addresses

    def put_resolved_names(self, port: str, ip: bytes, names: ResolvedNames) -> None:
        """Store the DNS names that the endpoint on a bridge port has resolved to an outside address."""
        if any(names):
            self._resolved[port, ip] = names
        elif self._resolved.pop((port, ip), None) is None:
            return
        self._stale_resolved.add((port, ip))

    def put_peer(self, key: Hashable, peers: Iterable[FlowPeer], targets: Targets | None = None) -> None:
        """Add, update or remove an endpoint or a service as a possible remote end of flows.

        ``key`` identifies the endpoint or service, and ``peers`` describes each of its addresses. If
        ``peers`` is empty, it is removed. Only a service has ``targets``, which maps its ports to its
        backends' ports.
        """
        if key in self._peers:
            self._by_term.remove(_names_and_labels(self._peers.pop(key)[0]), key)
            self._services.discard(key)
        if addresses := tuple(peers):
            self._peers[key] = addresses, targets
            self._by_term.add(_names_and_labels(addresses), key)
            if targets is not None:
                self._services.add(key)
        self._stale_peers.add(key)

    def permits_changed(self, permits: Iterable[Permit]) -> None:
        """Note that these permits (model/rules.py) were added to the policy or removed."""
        self._stale_permits.update(permits)

    def put_isolated_addresses(self, before: Set[IsolatedAddress], after: Set[IsolatedAddress]) -> None:
        """Update the (address, direction) pairs for which a local endpoint is isolated."""
        for side in before - after:
            self._remove_allowed_traffic(side)
            self._new_sides.discard(side)
            self._set_side_selectors(side, frozenset())
            del self._sides[side]
        for side in after - before:
            self._set_side_selectors(side, self._policy.selectors.matching(side.peer))
            self._new_sides.add(side)

    def flush(self) -> None:
        """Update the nftables set elements for all changes that were reported since the last call."""
        permits = self._stale_permits
        self._stale_permits = set()
        for permit in permits - {each for each in permits if each in self._policy.permits}:
            self._remove_allowed_traffic(permit)
        self._on_selectors_changed({end for permit in permits for end in permit[:2]})
        # Start a new Python set, because a large set stays slow to iterate after clear().
        peers = self._stale_peers
        self._stale_peers = set()
        for key in peers:
            self._assign_peer_classes(key)
        resolved = self._stale_resolved
        self._stale_resolved = set()
        for port, ip in resolved:
            self._classify_resolved(port, ip)
        if self._stale_ranges:
            self._update_address_range_map()
        sides = self._new_sides
        self._new_sides = set()
        classes = self._new_classes
        self._new_classes = []
        for opening in {
            *self._traffic_for_permits(permits),
            *self._traffic_for_addresses(sides),
            *self._traffic_for_classes(classes),
        }:
            self._openings.add(opening, opening)
            self._ruleset.put(opening, self._allowed_traffic_elements(opening))

    def clear(self) -> None:
        """Remove all of the network's nftables set elements. This object cannot be used afterwards."""
        self.put_isolated_addresses(set(self._sides), set())
        for key in [*self._classes_of]:
            self._set_peer_classes(key, ())
            self._ruleset.put((self._id, key), {})

    def _on_selectors_changed(self, selectors: Iterable[Selector]) -> None:
        """Handle those of ``selectors`` that the policy has just started or stopped using.

        The endpoints and services that match them may now have other rights, so they are classified again.
        """
        changed = {
            each for each in selectors if (each in self._selectors) != (each in self._policy.selectors)
        }
        self._selectors ^= changed
        for selector in changed:
            if selector.form in _BY_ADDRESS:
                self._stale_ranges |= selector != ANY
                self._stale_peers |= self._services
            elif selector.form in DOMAIN_KINDS:
                self._stale_resolved |= self._resolved.keys()
            else:
                candidates = [self._by_term[term] for term in selector.value.split(",")]
                self._stale_peers |= min(candidates, key=len)
        for side in self._sides if changed else ():
            self._set_side_selectors(side, self._policy.selectors.matching(side.peer))

    def _set_side_selectors(self, side: IsolatedAddress, selectors: frozenset[Selector]) -> None:
        before = self._sides.get(side, frozenset())
        self._sides[side] = selectors
        self._sides_with.remove(((side.way, each) for each in before - selectors), side)
        self._sides_with.add(((side.way, each) for each in selectors - before), side)

    def _assign_peer_classes(self, key: Hashable) -> None:
        """Put each address of an endpoint or service into its class: the group with the same rights."""
        addresses, targets = self._peers.get(key, ((), None))
        classes: dict[bytes, PeerClass] = {}
        wanted: Elements = {}
        for peer in addresses:
            selectors = self._policy.selectors.matching(peer)
            version = ip_version_of(peer.ip)
            if targets is None:
                selectors = frozenset(each for each in selectors if each.form not in _BY_ADDRESS)
            # A service's class also includes "*" and CIDRs, as the shared classes cannot translate its ports.
            else:
                wanted[self._ruleset.key(f"services{version}", peer.ip)] = b""
            if peer.role is PeerRole.HOST:
                wanted[self._ruleset.key(f"nodes{version}", peer.ip)] = b""
            if key == HOST:
                wanted[self._ruleset.key(f"checkers{version}", peer.ip)] = b""
            if selectors:
                classes[peer.ip] = PeerClass(version, selectors, targets)
        self._set_peer_classes(key, classes.values())
        for ip, peers in classes.items():
            name = f"who{peers.version}"
            wanted[self._ruleset.key(name, ip)] = self._ruleset.value(name, self._number_of[peers])
        if wanted:
            self._classes_of.setdefault(key, ())
        self._ruleset.put((self._id, key), wanted)

    def _classify_resolved(self, port: str, ip: bytes) -> None:
        """Put an address that an endpoint has resolved into the classes of its current and lapsed names."""
        version = ip_version_of(ip)
        names = self._resolved.get((port, ip), ResolvedNames())
        ruled = self._policy.selectors.domains
        internal = self._internal.include(ip)
        classes = {
            f"{name}{version}": PeerClass(version, selectors)
            for name, some in (("resolved", names.current), ("lapsed", names.lapsed))
            if (
                selectors := frozenset(
                    s
                    for each in some
                    for s in matching_domain_selectors(each, internal=internal)
                    if s in ruled
                )
            )
        }
        if internal and any(names):
            # Release 0.2.2314 may have opened this address, and an unwanted element stays until the host is
            # in sync. So overwrite the element with a class that no rule matches.
            for name in (f"resolved{version}", f"lapsed{version}"):
                classes.setdefault(name, PeerClass(version, frozenset()))
        self._set_peer_classes((port, ip), classes.values())
        key = self._ruleset.key
        value = self._ruleset.value
        wanted = {key(name, port, ip): value(name, self._number_of[each]) for name, each in classes.items()}
        self._ruleset.put((self._id, (port, ip)), wanted)

    def _update_address_range_map(self) -> None:
        """Update the nftables map from remote address ranges to class numbers.

        The ranges come from the rules' CIDR selectors and from the selectors ``outside`` and ``internet``.
        """
        self._stale_ranges = False
        subnets = [ipaddress.ip_network(each.cidr) for each in self._subnets]
        selectors = [each for each in self._selectors if each.form in _BY_ADDRESS and each != ANY]
        ranges = [
            each
            for version in ALL_PEERS
            for each in disjoint_address_ranges(version, selectors, subnets, self._internal.hosts)
        ]
        self._set_peer_classes(OUTSIDE, [peers for _, _, peers in ranges])
        wanted: Elements = {}
        for subnet, (first, last, peers) in itertools.product(subnets, ranges):
            if subnet.version == peers.version:
                name = f"ranges{peers.version}"
                own = (subnet[0].packed, subnet[-1].packed)
                key = self._ruleset.key(name, own, (first, last))
                wanted[key] = self._ruleset.value(name, self._number_of[peers])
                if not any(first):  # the address 0 stands for a masqueraded client
                    anybody = first, b"\xff" * len(first)
                    wanted[self._ruleset.key(f"strangers{peers.version}", own, anybody)] = wanted[key]
        self._ruleset.put((self._id, OUTSIDE), wanted)

    def _set_peer_classes(self, key: Hashable, classes: Iterable[PeerClass]) -> None:
        """Put the remote end ``key`` into exactly these classes, and delete classes that become empty."""
        before = set(self._classes_of.pop(key, ()))
        after = set(classes)
        if after:
            self._classes_of[key] = tuple(after)
        self._members.add(after - before, key)
        self._members.remove(before - after, key)
        for peers in after - before:
            if peers not in self._number_of:
                self._number_of[peers] = self._numbers.take(self._id, peers)
                self._classes_with.add(peers.selectors, peers)
                self._new_classes.append(peers)
        for peers in before - after:
            if not self._members[peers]:
                self._remove_allowed_traffic(peers)
                self._classes_with.remove(peers.selectors, peers)
                self._numbers.release(self._number_of.pop(peers))

    def _remove_allowed_traffic(self, part: IsolatedAddress | PeerClass | Permit) -> None:
        for opening in [*self._openings[part]]:
            self._openings.remove(opening, opening)
            self._ruleset.put(opening, {})

    def _traffic_for_permits(self, permits: Iterable[Permit]) -> Iterator[AllowedTraffic]:
        for permit in permits:
            for way in (IN, OUT) if permit in self._policy.permits else ():
                own, other = _local_and_remote_selectors(permit, way)
                for side in self._sides_with[way, own]:
                    yield from (
                        AllowedTraffic(side, peers, permit) for peers in self._classes_for(side, other)
                    )

    def _traffic_for_addresses(self, sides: Iterable[IsolatedAddress]) -> Iterator[AllowedTraffic]:
        for side in sides:
            permits_of = self._policy.permits_to if side.way == IN else self._policy.permits_from
            for permit in itertools.chain.from_iterable(map(permits_of, self._sides[side])):
                _, other = _local_and_remote_selectors(permit, side.way)
                yield from (AllowedTraffic(side, peers, permit) for peers in self._classes_for(side, other))

    def _traffic_for_classes(self, classes: Iterable[PeerClass]) -> Iterator[AllowedTraffic]:
        for peers in (each for each in classes if each in self._number_of):
            for way, permits_of in ((IN, self._policy.permits_from), (OUT, self._policy.permits_to)):
                for permit in itertools.chain.from_iterable(map(permits_of, peers.selectors)):
                    for side in self._sides_with[way, _local_and_remote_selectors(permit, way)[0]]:
                        if ip_version_of(side.peer.ip) == peers.version:
                            yield AllowedTraffic(side, peers, permit)

    def _classes_for(self, side: IsolatedAddress, selector: Selector) -> Iterator[PeerClass]:
        version = ip_version_of(side.peer.ip)
        return (peers for peers in self._classes_with[selector] if peers.version == version)

    def _allowed_traffic_elements(self, opening: AllowedTraffic) -> Mapping[SetElementKey, bytes]:
        (port, way, _), peers, (_, _, ports) = opening
        key = self._ruleset.key
        number = self._number_of[peers]
        found = []
        if not ports.protocol:
            found.append(key(f"all_{way}", port, number))
        elif ports.protocol == ICMP:
            found.append(key(f"pings_{way}", port, number))
        else:
            start = key(f"ports_{way}", port, number, ports.protocol_number(peers.version), 0).key[
                : -_NUMBER.size
            ]
            for name, first in port_range_set_keys(ports, peers.targets if way == OUT else None):
                found.append(SetElementKey(f"{name}_{way}", start + _NUMBER.pack(first)))
        return dict.fromkeys(found, b"")


def _local_and_remote_selectors(permit: Permit, way: str) -> tuple[Selector, Selector]:
    """Return a rule's two selectors in the order (local endpoint, remote end) for the direction ``way``."""
    return (permit.destination, permit.source) if way == IN else (permit.source, permit.destination)


def _names_and_labels(peers: tuple[FlowPeer, ...]) -> set[str]:
    """Return the names and labels (or "host") by which a selector can match an endpoint, service or host."""
    first = peers[0]
    return {HOST.value} if first.role is PeerRole.HOST else {*first.names, *first.labels}


def port_range_set_keys(ports: ProtocolPortRange, targets: Targets | None) -> Iterator[tuple[str, int]]:
    """Yield (set name, port number) for each nftables set element needed to allow a TCP or UDP port range.

    If the destination is a service, ``targets`` maps the service's ports to its backends' ports. ``ports``
    then refers to the backends, and the service's ports that lead to them are yielded.
    """
    if targets is not None:
        yield from (("ports", own) for (protocol, own), target in targets if ports.covers(protocol, target))
        return
    port = ports.first
    while port <= ports.last:
        whole_block = port % BLOCK_PORTS == 0 and port + BLOCK_PORTS - 1 <= ports.last
        yield "blocks" if whole_block else "ports", port
        port += BLOCK_PORTS if whole_block else 1


def disjoint_address_ranges(
    version: int,
    selectors: Iterable[Selector],
    subnets: Iterable[ipaddress.IPv4Network | ipaddress.IPv6Network],
    hosts: Set[bytes] = frozenset(),
) -> Iterator[tuple[bytes, bytes, PeerClass]]:
    """Split the addresses that CIDR, ``outside`` and ``internet`` selectors match into disjoint ranges.

    Yields (first address, last address, class), where the class holds the selectors that match the range.
    """
    size = 4 if version == 4 else 16
    # Address ranges as (start, end, selector, whether the range is a hole that the selector does not match).
    spans: list[tuple[int, int, Selector, bool]] = []
    inside = [*subnets, *_NOT_OUTSIDE]
    for selector in selectors:
        if selector.form is SelectorKind.PREFIX:
            if (prefix := prefix_of(selector)).version == version:
                spans.append((int(prefix[0]), int(prefix[-1]) + 1, selector, False))
            continue
        holes = inside
        if selector.form is SelectorKind.INTERNET:
            holes = [*inside, *NOT_PUBLIC, *map(ipaddress.ip_network, hosts), *excluded_cidrs(selector)]
        spans.append((0, 1 << 8 * size, selector, False))
        spans += ((int(p[0]), int(p[-1]) + 1, selector, True) for p in holes if p.version == version)
    # Address -> positions in ``spans`` of the ranges that start or end there.
    edges: dict[int, list[int]] = {}
    for index, (start, end, *_) in enumerate(spans):
        edges.setdefault(start, []).append(index)
        edges.setdefault(end, []).append(index)
    active: set[int] = set()
    for start, end in itertools.pairwise(sorted(edges)):
        active.symmetric_difference_update(edges[start])
        found = {spans[index][2:] for index in active}
        matching = frozenset(each for each, _ in found if (each, True) not in found)
        if matching:
            yield start.to_bytes(size, "big"), (end - 1).to_bytes(size, "big"), PeerClass(version, matching)
