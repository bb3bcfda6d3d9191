"""The watcher's entries for this node, and the verdicts that follow from them. No I/O."""

import functools
import ipaddress
from collections.abc import Iterable, Iterator, Mapping
from typing import Literal, NamedTuple, TypeVar

from meshd.kubernetes.protocol import Block, LocalPod, NamedPort, PeerPod, Policy, Port, Rule, Update
from meshd.plan.elements import PROTOCOLS

T = TypeVar("T")

Direction = Literal["ingress", "egress"]
DIRECTIONS: tuple[Direction, ...] = ("ingress", "egress")
PORT_MAX = 65535


class Ports(NamedTuple):
    """An inclusive range of one protocol's ports."""

    protocol: int  # the IP protocol number, or 0 for all protocols
    first: int = 0
    last: int = PORT_MAX

    def covers(self, other: "Ports") -> bool:
        """Return whether this range includes another. A protocol without ports has the port 0."""
        return self.protocol in (0, other.protocol) and self.first <= other.first and other.last <= self.last

    def overlaps(self, other: "Ports") -> bool:
        """Return whether two ranges have a port in common."""
        same_protocol = self.protocol == other.protocol or 0 in (self.protocol, other.protocol)
        return same_protocol and self.first <= other.last and other.first <= self.last


EVERYTHING = Ports(0)


class Span(NamedTuple):
    """An inclusive range of addresses."""

    size: int  # the length of the addresses in bytes
    first: int
    last: int


class Remote(NamedTuple):
    """The other end of a local pod's connection."""

    ip: bytes
    pod: PeerPod | None = None  # None if it is no pod, or one that no rule refers to


class Changed(NamedTuple):
    """The keys of the pods that an update concerns."""

    pods: set[str]  # local pods whose entry or policies have changed
    peers: set[str]


class Rules:
    """The sum of the watcher's updates."""

    def __init__(self) -> None:
        self.policies: dict[str, Policy] = {}
        self.pods: dict[str, LocalPod] = {}
        self.peers: dict[str, PeerPod] = {}

    def apply(self, update: Update) -> Changed:
        """Take over an update's entries."""
        policies = _merge(self.policies, update.policies, full=update.full)
        pods = _merge(self.pods, update.pods, full=update.full)
        if policies:
            pods |= {key for key, pod in self.pods.items() if not policies.isdisjoint(pod.policies)}
        return Changed(pods, _merge(self.peers, update.peers, full=update.full))

    def snapshot(self) -> Update:
        """Return an update that holds all entries."""
        return Update(True, {**self.policies}, {**self.pods}, {**self.peers})

    def pod(self, key: str, uid: str) -> LocalPod | None:
        """Return a local pod, or None if its rules are unknown.

        ``uid`` is empty for a pod that an earlier version attached. Its name must then suffice.
        """
        pod = self.pods.get(key)
        if pod is None or uid not in ("", pod.uid) or any(each not in self.policies for each in pod.policies):
            return None
        return pod

    def peer(self, key: str, uid: str) -> PeerPod | None:
        """Return a pod that rules refer to, but not its predecessor or successor of the same name."""
        peer = self.peers.get(key)
        return peer if peer is not None and uid in ("", peer.uid) else None

    def isolating(self, pod: LocalPod, direction: Direction) -> dict[str, tuple[Rule, ...]]:
        """Return the policies that isolate a pod in one direction, each with its rules."""
        found = ((key, getattr(self.policies[key], direction)) for key in sorted(pod.policies))
        return {key: rules for key, rules in found if rules is not None}

    def permitted(self, pod: LocalPod, direction: Direction, remote: Remote) -> dict[str, list[Ports]]:
        """Return the policies that isolate a pod, each with the ports that it allows for ``remote``."""
        groups = set(remote.pod.groups if remote.pod else ())
        named = pod.ports if direction == "ingress" else remote.pod.ports if remote.pod else ()

        def selects(rule: Rule) -> bool:
            return not groups.isdisjoint(rule.groups) or any(
                in_block(remote.ip, each) for each in rule.blocks
            )

        return {
            key: [ports for rule in filter(selects, rules) for ports in resolve(rule.ports, named)]
            for key, rules in self.isolating(pod, direction).items()
        }


def _merge(entries: dict[str, T], new: Mapping[str, T | None], *, full: bool) -> set[str]:
    """Update ``entries``, and return the keys that have changed."""
    keys = entries.keys() | new.keys() if full else new.keys()
    changed = {key for key in keys if entries.get(key) != new.get(key)}
    for key in changed:
        if (entry := new.get(key)) is None:
            del entries[key]
        else:
            entries[key] = entry
    return changed


def resolve(ports: tuple[Port, ...], named: Iterable[NamedPort]) -> Iterator[Ports]:
    """Yield the ports that a rule allows at a server with the ``named`` ports."""
    if not ports:
        yield EVERYTHING
    for port in ports:
        protocol = PROTOCOLS[port.protocol.lower()]
        if port.name:
            numbers = (
                each.number for each in named if (each.name, each.protocol) == (port.name, port.protocol)
            )
            yield from (Ports(protocol, number, number) for number in numbers if number)
        elif port.first:
            yield Ports(protocol, port.first, max(port.first, port.last))
        else:
            yield Ports(protocol)


@functools.lru_cache(maxsize=4096)
def spans(block: Block) -> tuple[Span, ...]:
    """Return the addresses of an ipBlock, without its exceptions. A malformed block has none."""
    try:
        whole, *holes = map(_span, (block.cidr, *block.exceptions))
    except ValueError:
        return ()
    found, start = [], whole.first
    for hole in sorted(each for each in holes if each.size == whole.size):
        found.append(Span(whole.size, start, min(hole.first - 1, whole.last)))
        start = max(start, hole.last + 1)
    return tuple(each for each in (*found, whole._replace(first=start)) if each.first <= each.last)


def _span(cidr: str) -> Span:
    network = ipaddress.ip_network(cidr, strict=False)
    return Span(network.max_prefixlen // 8, int(network.network_address), int(network.broadcast_address))


def in_block(ip: bytes, block: Block) -> bool:
    """Return whether an ipBlock matches a packed address."""
    number = int.from_bytes(ip)
    return any(each.size == len(ip) and each.first <= number <= each.last for each in spans(block))
