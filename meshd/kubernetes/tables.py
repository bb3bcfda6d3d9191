"""Turns the watcher's entries and the pods' addresses into nftables set elements. No I/O."""

import itertools
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

import msgspec

from meshd.kubernetes.chains import CHAINS, SETS, WAYS
from meshd.kubernetes.protocol import Block, LocalPod, NamedPort, Port
from meshd.kubernetes.ranges import disjoint, merged
from meshd.kubernetes.rules import (
    DIRECTIONS,
    EVERYTHING,
    Direction,
    Ports,
    Remote,
    Rules,
    Span,
    in_block,
    resolve,
    spans,
)
from meshd.model import Mac, NetworkId, PackedIp
from meshd.plan import names
from meshd.plan.elements import PROTOCOL_NAMES, Element, for_ip
from meshd.plan.rulesets import OnAttach, Ruleset
from meshd.policy.chains import BLOCK_PORTS, FIRST_CLASS
from meshd.policy.classes import Index

Selection = str | Block
"""Pods that a rule refers to: a group, or those in an ipBlock if the rule names one of their ports."""


class Interface(msgspec.Struct, frozen=True):
    """A local pod's interface on a pod network."""

    pod: str  # the pod's key
    uid: str  # empty if an earlier version attached the pod
    network: NetworkId
    mac: Mac
    ips: tuple[PackedIp, ...]


class _Class(NamedTuple):
    """Addresses of one family that all rules treat alike."""

    size: int  # the length of the addresses in bytes
    selections: frozenset[Selection]
    ports: frozenset[NamedPort]


class _Grants(NamedTuple):
    """What a local pod's rules allow to other pods."""

    ips: tuple[bytes, ...]
    pod: LocalPod
    ports: Mapping[Selection, list[tuple[Direction, tuple[Port, ...]]]]  # of each rule with that selection


class PodTables(Ruleset):
    """The nftables tables ``meshd_podpolicy``, which exist while a pod on this node is isolated."""

    def __init__(self, on_attach: OnAttach | None = None) -> None:
        super().__init__("podpolicy", SETS, CHAINS, on_attach=on_attach, from_records=False)
        self.isolated: dict[str, Interface] = {}  # by bridge port
        self._node_ports: tuple[str, ...] = ()
        self._grants: dict[str, _Grants] = {}  # by bridge port
        self._granting: Index[Selection, str] = Index()
        self._blocks: set[Block] = set()  # the selections in ``_granting`` that are ipBlocks
        self._remotes: dict[bytes, Remote] = {}  # by address, if a pod that rules refer to has it
        self._class_of: dict[bytes, _Class] = {}
        self._members: Index[_Class, bytes] = Index()
        self._numbers: dict[_Class, int] = {}
        self._classes_in: Index[Selection, _Class] = Index()
        self._counter = itertools.count(FIRST_CLASS)

    def put_node(self, ports: Iterable[str]) -> None:
        """Set the bridge ports through which the node itself sends to pods."""
        self._node_ports = tuple(ports)
        wanted = (self.key("node", port) for port in self._node_ports if self.isolated)
        self.put("node", dict.fromkeys(wanted, b""))

    def put_remote(self, remote: Remote) -> None:
        """Set the pod that has an address."""
        if remote.pod is None:
            self._remotes.pop(remote.ip, None)
        else:
            self._remotes[remote.ip] = remote
        self._classify(remote)

    def put_interface(self, port: str, interface: Interface | None, rules: Rules) -> None:
        """Enforce a local pod's rules on a bridge port, or nothing if ``interface`` is None.

        A pod with unknown rules is isolated in both directions.
        """
        pod = rules.pod(interface.pod, interface.uid) if interface else None
        directions = [each for each in DIRECTIONS if pod is None or rules.isolating(pod, each)]
        wanted: list[Element] = []
        self.isolated.pop(port, None)
        if interface and directions:
            self.isolated[port] = interface
            wanted += self._isolation(port, interface, directions)
        grants = None
        if interface and pod:
            wanted += (e for each in directions for e in self._ranges(interface.ips, pod, each, rules))
            grants = _grants_of(interface.ips, pod, rules)
        self.put(port, dict.fromkeys(wanted, b""))
        self._put_grants(port, grants)
        self.put_node(self._node_ports)

    def _isolation(self, port: str, interface: Interface, directions: list[Direction]) -> Iterator[Element]:
        for way in (WAYS[each] for each in directions):
            yield self.key(f"closed_{way}", port)
            yield from (self.key(for_ip(f"isolated_{way}", ip), ip) for ip in interface.ips)
        for ip in interface.ips:
            yield self.key(for_ip("isolated", ip), ip)
            yield self.key(for_ip("selves", ip), ip, ip)
        if "ingress" in directions:
            yield self.key("pods_barred_in", port)
        if "egress" in directions:
            yield self.key("pods_barred_out", port, names.bridge(interface.network), interface.mac)

    def _ranges(
        self, ips: Iterable[bytes], pod: LocalPod, direction: Direction, rules: Rules
    ) -> Iterator[Element]:
        """Yield the elements for a pod's ipBlocks."""
        named = pod.ports if direction == "ingress" else ()
        allowed: list[tuple[Span, Ports]] = [
            (span, ports)
            for rule in itertools.chain(*rules.isolating(pod, direction).values())
            for ports in resolve(rule.ports, named)
            for block in rule.blocks
            for span in spans(block)
        ]
        for ip in ips:
            for span, ports in disjoint(allowed, len(ip)):
                name = f"ranges_{PROTOCOL_NAMES.get(ports.protocol, 'all')}_{WAYS[direction]}"
                numbers = [] if ports == EVERYTHING else [(ports.first, ports.last)]
                yield self.key(for_ip(name, ip), ip, (span.first, span.last), *numbers)

    def _put_grants(self, port: str, grants: _Grants | None) -> None:
        before = self._grants.pop(port, None)
        if grants:
            self._grants[port] = grants
        if grants == before:
            return
        old, new = (each.ports.keys() if each else set[Selection]() for each in (before, grants))
        self._granting.remove(old, port)
        self._granting.add(new, port)
        for peers in {peers for selection in {*old, *new} for peers in self._classes_in[selection]}:
            self._put_pair(port, peers)
        blocks = {each for each in (*self._blocks, *new) if isinstance(each, Block) and self._granting[each]}
        if blocks != self._blocks:
            self._blocks = blocks
            for remote in self._remotes.values():
                self._classify(remote)

    def _classify(self, remote: Remote) -> None:
        """Move an address into its class. Only the first and last member of a class change other elements."""
        ip, pod, peers = remote.ip, remote.pod, None
        if pod is not None:
            blocks = (each for each in self._blocks if pod.ports and in_block(ip, each))
            peers = _Class(len(ip), frozenset((*pod.groups, *blocks)), frozenset(pod.ports))
        if peers == (before := self._class_of.get(ip)):
            return
        if before is not None:
            del self._class_of[ip]
            self._members.remove([before], ip)
            if not self._members[before]:
                del self._numbers[before]
                self._classes_in.remove(before.selections, before)
                self._put_class(before)
        who = for_ip("who", ip)
        if peers is None:
            self.put(ip, {})
            return
        if peers not in self._numbers:
            self._numbers[peers] = next(self._counter)
            self._classes_in.add(peers.selections, peers)
            self._put_class(peers)
        self._class_of[ip] = peers
        self._members.add([peers], ip)
        self.put(ip, {self.key(who, ip): self.value(who, self._numbers[peers])})

    def _put_class(self, peers: _Class) -> None:
        for port in {port for selection in peers.selections for port in self._granting[selection]}:
            self._put_pair(port, peers)

    def _put_pair(self, port: str, peers: _Class) -> None:
        """Update the elements that allow connections between one local pod and one class."""
        grants, number, wanted = self._grants.get(port), self._numbers.get(peers), list[Element]()
        if grants is not None and number is not None:
            rules = [rule for selection in peers.selections for rule in grants.ports.get(selection, ())]
            for direction, named in (("ingress", grants.pod.ports), ("egress", (*peers.ports,))):
                ranges = merged(
                    each for of, ports in rules if of == direction for each in resolve(ports, named)
                )
                wanted += (
                    self.key(for_ip(f"{name}_{WAYS[direction]}", ip), ip, number, *fields)
                    for ports in ranges
                    for name, fields in _pieces(ports)
                    for ip in grants.ips
                    if len(ip) == peers.size
                )
        self.put((port, peers), dict.fromkeys(wanted, b""))


def _grants_of(ips: tuple[bytes, ...], pod: LocalPod, rules: Rules) -> _Grants:
    found: dict[Selection, list[tuple[Direction, tuple[Port, ...]]]] = {}
    for direction in DIRECTIONS:
        for rule in itertools.chain(*rules.isolating(pod, direction).values()):
            for group in rule.groups:
                found.setdefault(group, []).append((direction, rule.ports))
            if direction == "egress" and (named := tuple(each for each in rule.ports if each.name)):
                for block in rule.blocks:
                    found.setdefault(block, []).append((direction, named))
    return _Grants(ips, pod, found)


def _pieces(ports: Ports) -> Iterator[tuple[str, tuple[int, ...]]]:
    """Yield the sets and the last fields of the elements that cover a range of ports."""
    if ports == EVERYTHING:
        yield "all", ()
    elif ports == Ports(ports.protocol):
        yield "ports", (ports.protocol, 0)
    else:
        port = ports.first
        while port <= ports.last:
            whole_block = port % BLOCK_PORTS == 0 and port + BLOCK_PORTS - 1 <= ports.last
            yield "blocks" if whole_block else "ports", (ports.protocol, port)
            port += BLOCK_PORTS if whole_block else 1
