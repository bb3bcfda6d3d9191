"""The nftables set elements that allow the connections of this node's pods. No I/O.

The kernel judges a connection in three lookups, so the numbers of peers, ports and pods add up instead of
multiplying:

1. The peer's address gives its *class*: the addresses that all rules treat alike.
2. The class and the port give an *audience*: the policies that allow this port for this class.
3. The connection passes if the local pod is in the audience, which means that one of them selects it.
"""

import hashlib
import itertools
from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping
from typing import Generic, NamedTuple, TypeVar

from meshd.core.plan.elements import SetElementKey, set_name_for_ip
from meshd.core.plan.rulesets import Ruleset
from meshd.features.policy.nftables.chains import FIRST_CLASS
from meshd.features.policy.nftables.classes import SetMultimap
from meshd.runtimes.kubernetes import blocks
from meshd.runtimes.kubernetes.blocks import IpBlockList
from meshd.runtimes.kubernetes.chains import WAYS
from meshd.runtimes.kubernetes.ports import (
    BLOCK_PORTS,
    EVERYTHING,
    Ports,
    resolve_rule_ports,
    split_for_map_elements,
)
from meshd.runtimes.kubernetes.protocol import LocalPod, NamedPort
from meshd.runtimes.kubernetes.rules import (
    DIRECTIONS,
    Direction,
    MergedAllowRule,
    NodePolicyState,
    RemotePeer,
)

PermitKey = tuple[str, int]
"""A policy, and the position of one of its permits."""

Selection = str | PermitKey
"""Peers that rules refer to: a group of pods, or the addresses in a permit's ipBlocks."""

_Class = frozenset[Selection | NamedPort]
"""The selections that have an address, and its pod's named ports."""

_NFPROTO = {4: 2, 6: 10}
_NUMBERS = range(FIRST_CLASS, 0xFFFF_0000)


class _LocalPodGroup(NamedTuple):
    """The local pods that one policy treats alike."""

    policy: str
    ports: tuple[NamedPort, ...]  # those of their ports that the policy's ingress rules name


_Audience = frozenset[_LocalPodGroup]

T = TypeVar("T")


class _SetNumberAllocator(Generic[T]):
    """Numbers sets for as long as an owner uses them.

    A number is a hash, so a restarted daemon computes those that the kernel already has.
    """

    def __init__(self, choices: range) -> None:
        self.numbers: dict[frozenset[T], int] = {}
        self.containing: SetMultimap[T, frozenset[T]] = SetMultimap()
        self._choices = choices
        self._taken: set[int] = set()
        self._used_by: dict[Hashable, tuple[frozenset[T], ...]] = {}
        self._owners: SetMultimap[frozenset[T], Hashable] = SetMultimap()

    def use(self, owner: Hashable, sets: set[frozenset[T]]) -> set[frozenset[T]]:
        """Replace the sets that an owner uses. Return those that have gained or lost their number."""
        before = {*self._used_by.pop(owner, ())}
        if sets:
            self._used_by[owner] = (*sets,)
        self._owners.add(sets - before, owner)
        self._owners.remove(before - sets, owner)
        new = {each for each in sets if each not in self.numbers}
        unused = {each for each in before if not self._owners[each]}
        for each in new:
            start = int.from_bytes(hashlib.blake2b(repr(sorted(map(repr, each))).encode()).digest())
            candidates = (self._choices[at % len(self._choices)] for at in itertools.count(start))
            self.numbers[each] = next(number for number in candidates if number not in self._taken)
            self._taken.add(self.numbers[each])
            self.containing.add(each, each)
        for each in unused:
            self._taken.remove(self.numbers.pop(each))
            self.containing.remove(each, each)
        return new | unused


class PodAllowElements:
    """Keeps the elements in a ruleset up to date. Only the policies that select a local pod count."""

    def __init__(self, ruleset: Ruleset) -> None:
        self._ruleset = ruleset
        self._pods: dict[str, tuple[tuple[bytes, ...], set[_LocalPodGroup]]] = {}  # by bridge port
        self._ports_of: SetMultimap[_LocalPodGroup, str] = SetMultimap()
        self._subjects: SetMultimap[str, _LocalPodGroup] = SetMultimap()  # by policy
        self._permits: dict[str, tuple[MergedAllowRule, ...]] = {}  # by policy
        self._permitting: SetMultimap[Selection, PermitKey] = SetMultimap()
        self._blocks: dict[PermitKey, IpBlockList] = {}
        self._naming: dict[PermitKey, IpBlockList] = {}  # those of the permits that name a destination's port
        self._remotes: dict[bytes, RemotePeer] = {}  # the nodes, and the pods that rules refer to
        # A failed lookup leaves the class where the rules expect an audience, so their numbers must differ.
        self._classes = _SetNumberAllocator[Selection | NamedPort](_NUMBERS[::2])
        self._audiences = _SetNumberAllocator[_LocalPodGroup](_NUMBERS[1::2])
        self._stale_classes: set[_Class] = set()
        self._stale_ports: set[str] = set()

    def update_remote_peers(self, remotes: Iterable[RemotePeer]) -> None:
        """Set the pods or nodes that have these addresses."""
        for remote in remotes:
            if remote.pod or remote.node:
                self._remotes[remote.ip] = remote
            else:
                self._remotes.pop(remote.ip, None)
            self._assign_address_class(remote)
        self._update_stale_elements()

    def update_local_pods(
        self, pods: Mapping[str, tuple[tuple[bytes, ...], LocalPod | None]], rules: NodePolicyState
    ) -> None:
        """Set the addresses and pods on these bridge ports. A changed policy's pods must all be given."""
        touched: set[_LocalPodGroup] = set()
        for port, (ips, pod) in pods.items():
            _, before = self._pods.pop(port, ((), set[_LocalPodGroup]()))
            after = {_local_pod_group(pod, policy, rules) for policy in pod.policies} if pod else set()
            if after:
                self._pods[port] = ips, after
            self._ports_of.remove(before, port)
            self._ports_of.add(after, port)
            touched |= before | after
        changed = {
            each.policy
            for each in touched
            if self._permits.get(each.policy) is not rules.permits(each.policy)
        }
        for subject in touched:
            if (used := bool(self._ports_of[subject])) != (subject in self._subjects[subject.policy]):
                (self._subjects.add if used else self._subjects.remove)([subject.policy], subject)
                changed.add(subject.policy)
        for policy in changed:
            self._update_policy_permits(policy, rules.permits(policy) if self._subjects[policy] else ())
        if changed:
            self._reclassify_ip_blocks()
        self._stale_ports |= pods.keys()
        self._update_stale_elements()

    def _update_policy_permits(self, policy: str, permits: tuple[MergedAllowRule, ...]) -> None:
        before = self._permits.pop(policy, ())
        if self._subjects[policy]:
            self._permits[policy] = permits
        for some, update in ((before, self._permitting.remove), (permits, self._permitting.add)):
            for position, permit in enumerate(some):
                selections: list[Selection] = [(policy, position), *permit.groups]
                update(selections, (policy, position))
                self._stale_classes.update(*(self._classes.containing[each] for each in selections))

    def _reclassify_ip_blocks(self) -> None:
        """Classify the addresses in the ipBlocks again, if those have changed."""
        permits = {
            (policy, position): permit
            for policy, some in self._permits.items()
            for position, permit in enumerate(some)
            if permit.blocks.edges
        }
        lists = {key: each.blocks for key, each in permits.items()}
        naming = {
            key: each.blocks for key, each in permits.items() if each.direction == "egress" and each.names
        }
        new_lists = lists.items() ^ self._blocks.items()
        new_naming = naming != self._naming
        self._blocks = lists
        self._naming = naming
        self._put_any_address_classes()
        if any(any(each.ranges()) for _, each in new_lists):
            self._put_ip_range_elements()
        for remote in self._remotes.values() if new_lists or new_naming else ():
            if new_lists if remote.node else new_naming:
                self._assign_address_class(remote)

    def _put_ip_range_elements(self) -> None:
        key = self._ruleset.key
        users = SetMultimap[IpBlockList, PermitKey]()
        for permit, each in self._blocks.items():
            users.add([each], permit)
        classes: dict[frozenset[IpBlockList], _Class] = {}
        found: dict[SetElementKey, _Class] = {}
        for (first, end), lists in blocks.disjoint_ranges(self._blocks.values()):
            if lists not in classes:
                classes[lists] = frozenset(permit for each in lists for permit in users[each])
            low = blocks.int_to_packed_ip(first)
            high = blocks.int_to_packed_ip(end - 1)
            found[key(set_name_for_ip("ranges", low), (low, high))] = classes[lists]
        self._assign_class_numbers("ranges", found)

    def _put_any_address_classes(self) -> None:
        found: dict[SetElementKey, _Class] = {}
        for version, family in _NFPROTO.items():
            if covering := frozenset(permit for permit, each in self._blocks.items() if each.covers(version)):
                found[self._ruleset.key("anywhere", family)] = covering
        self._assign_class_numbers("anywhere", found)

    def _assign_address_class(self, remote: RemotePeer) -> None:
        """Put an address into its class. Only the first and last member of a class change other elements."""
        ip = remote.ip
        key = self._ruleset.key
        found = dict[SetElementKey, _Class]()
        if remote.node:
            admitting = (
                permit for permit, each in self._blocks.items() if each.matches_node(ip, remote.node)
            )
            found = {key(set_name_for_ip("nodes", ip), ip): frozenset(admitting)} if self._blocks else {}
        elif pod := remote.pod:
            naming = (permit for permit, each in self._naming.items() if pod.ports and ip in each)
            found = {key(set_name_for_ip("who", ip), ip): frozenset((*pod.groups, *naming, *pod.ports))}
        self._assign_class_numbers(ip, found)

    def _assign_class_numbers(self, owner: Hashable, classes: Mapping[SetElementKey, _Class]) -> None:
        used = {*classes.values()}
        self._stale_classes |= self._classes.use(owner, used)
        values = {each: self._ruleset.value("anywhere", self._classes.numbers[each]) for each in used}
        self._ruleset.put(owner, {element: values[each] for element, each in classes.items()})

    def _update_stale_elements(self) -> None:
        while self._stale_classes:
            self._put_peer_class_elements(self._stale_classes.pop())
        while self._stale_ports:
            port = self._stale_ports.pop()
            ips, subjects = self._pods.get(port, ((), set[_LocalPodGroup]()))
            audiences = {each for subject in subjects for each in self._audiences.containing[subject]}
            numbers = (self._audiences.numbers[each] for each in audiences)
            wanted = (
                self._ruleset.key(set_name_for_ip("allowed", ip), ip, number)
                for number in numbers
                for ip in ips
            )
            self._ruleset.put(("allowed", port), dict.fromkeys(wanted, b""))

    def _put_peer_class_elements(self, peers: _Class) -> None:
        found: dict[SetElementKey, _Audience] = {}
        for direction in DIRECTIONS if peers in self._classes.numbers else ():
            for piece, audience in self._allowed_pods_by_port(peers, direction).items():
                name, fields = _map_for_port_range(piece)
                element = self._ruleset.key(
                    f"{name}_{WAYS[direction]}", self._classes.numbers[peers], *fields
                )
                found[element] = audience
        for audience in self._audiences.use(peers, {*found.values()}):
            self._stale_ports.update(*(self._ports_of[each] for each in audience))
        value = self._ruleset.value
        numbers = self._audiences.numbers
        self._ruleset.put(
            peers, {element: value(element.set, numbers[each]) for element, each in found.items()}
        )

    def _allowed_pods_by_port(self, peers: _Class, direction: Direction) -> dict[Ports, _Audience]:
        """Return a class's audience for each piece of the allowed ports."""
        named = [each for each in peers if isinstance(each, NamedPort)]
        keys = {key for each in peers if not isinstance(each, NamedPort) for key in self._permitting[each]}
        allowed: dict[_LocalPodGroup, list[Ports]] = defaultdict(list)
        for policy, position in keys:
            permit = self._permits[policy][position]
            for subject in self._subjects[policy] if permit.direction == direction else ():
                allowed[subject] += resolve_rule_ports(
                    permit.ports, subject.ports if direction == "ingress" else named
                )
        exact: dict[Ports, set[_LocalPodGroup]] = defaultdict(set)
        for subject, ranges in allowed.items():
            for piece in split_for_map_elements(ranges):
                exact[piece].add(subject)
        # The kernel stops at the narrowest piece that matches, so its audience includes those of wider ones.
        return {
            piece: frozenset(
                subject
                for wider in (piece, piece.block(), Ports(piece.protocol), EVERYTHING)
                if wider.covers(piece)
                for subject in exact.get(wider, ())
            )
            for piece in exact
        }


def _map_for_port_range(piece: Ports) -> tuple[str, tuple[int, ...]]:
    """Return the map that holds a piece of the allowed ports, and the fields that follow the class."""
    if piece.first == piece.last:
        return "ports", (piece.protocol, piece.first)
    if piece == piece.block():
        return "blocks", (piece.protocol, piece.first // BLOCK_PORTS)
    return ("protocols", (piece.protocol,)) if piece.protocol else ("all", ())


def _local_pod_group(pod: LocalPod, policy: str, rules: NodePolicyState) -> _LocalPodGroup:
    permits = rules.permits(policy) if pod.ports else ()
    names = {name for each in permits if each.direction == "ingress" for name in each.names}
    return _LocalPodGroup(policy, tuple(each for each in pod.ports if each.name in names))
