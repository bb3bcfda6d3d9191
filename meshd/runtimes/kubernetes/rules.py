"""The watcher's entries for this node, and the verdicts that follow from them. No I/O."""

from collections.abc import Iterator, Mapping
from typing import Literal, NamedTuple, TypeVar

from meshd.runtimes.kubernetes.blocks import IpBlockList, shared_ip_block_list
from meshd.runtimes.kubernetes.ports import Ports, resolve_rule_ports
from meshd.runtimes.kubernetes.protocol import LocalPod, PeerPod, Policy, Port, Rule, Update

T = TypeVar("T")

Direction = Literal["ingress", "egress"]
DIRECTIONS: tuple[Direction, ...] = ("ingress", "egress")


class RemotePeer(NamedTuple):
    """The other end of a local pod's connection."""

    ip: bytes
    pod: PeerPod | None = None  # None if it is no pod, or one that no rule refers to
    node: tuple[bytes, ...] = ()  # if it is a node: the addresses of its NICs, in the family of ``ip``


class MergedAllowRule(NamedTuple):
    """Those rules of a policy that have the same direction and ports."""

    direction: Direction
    ports: tuple[Port, ...]
    groups: frozenset[str]
    blocks: IpBlockList
    names: tuple[str, ...]  # of the named ones among ``ports``

    def matches_peer(self, remote: RemotePeer) -> bool:
        """Return whether the rules apply to this end of a connection."""
        if remote.node and self.direction == "ingress":
            return self.blocks.matches_node(remote.ip, remote.node)
        return remote.ip in self.blocks or not self.groups.isdisjoint(remote.pod.groups if remote.pod else ())


def merge_policy_rules(policy: Policy) -> Iterator[MergedAllowRule]:
    """Combine a policy's rules, so that one rule for each ipBlock costs no more than one rule for all."""
    for direction in DIRECTIONS:
        alike: dict[tuple[Port, ...], list[Rule]] = {}
        for rule in getattr(policy, direction) or ():
            alike.setdefault(rule.ports, []).append(rule)
        for ports, rules in alike.items():
            groups = frozenset(group for rule in rules for group in rule.groups)
            blocks = shared_ip_block_list(tuple(block for rule in rules for block in rule.blocks))
            yield MergedAllowRule(
                direction, ports, groups, blocks, tuple(each.name for each in ports if each.name)
            )


class Changed(NamedTuple):
    """The keys of the pods that an update concerns."""

    pods: set[str]  # local pods whose entry or policies have changed
    peers: set[str]


class NodePolicyState:
    """The sum of the watcher's updates."""

    def __init__(self) -> None:
        self.policies: dict[str, Policy] = {}
        self.pods: dict[str, LocalPod] = {}
        self.peers: dict[str, PeerPod] = {}
        self._permits: dict[str, tuple[MergedAllowRule, ...]] = {}

    def apply(self, update: Update) -> Changed:
        """Take over an update's entries."""
        policies = _merge_entries(self.policies, update.policies, full=update.full)
        pods = _merge_entries(self.pods, update.pods, full=update.full)
        for key in policies:
            if key in self.policies:
                self._permits[key] = (*merge_policy_rules(self.policies[key]),)
            else:
                del self._permits[key]
        if policies:
            pods |= {key for key, pod in self.pods.items() if not policies.isdisjoint(pod.policies)}
        return Changed(pods, _merge_entries(self.peers, update.peers, full=update.full))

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

    def permits(self, policy: str) -> tuple[MergedAllowRule, ...]:
        """Return what a policy allows. The result is the same object until the policy changes."""
        return self._permits.get(policy, ())

    def isolating_policies(self, pod: LocalPod, direction: Direction) -> list[str]:
        """Return the policies that isolate a pod in one direction."""
        return [key for key in sorted(pod.policies) if getattr(self.policies[key], direction) is not None]

    def allowed_ports_by_policy(
        self, pod: LocalPod, direction: Direction, remote: RemotePeer
    ) -> dict[str, list[Ports]]:
        """Return the policies that isolate a pod, each with the ports that it allows for ``remote``."""
        named = pod.ports if direction == "ingress" else remote.pod.ports if remote.pod else ()
        return {
            key: [
                ports
                for permit in self.permits(key)
                if permit.direction == direction and permit.matches_peer(remote)
                for ports in resolve_rule_ports(permit.ports, named)
            ]
            for key in self.isolating_policies(pod, direction)
        }


def _merge_entries(entries: dict[str, T], new: Mapping[str, T | None], *, full: bool) -> set[str]:
    """Update ``entries``, and return the keys that have changed."""
    keys = entries.keys() | new.keys() if full else new.keys()
    changed = {key for key in keys if entries.get(key) != new.get(key)}
    for key in changed:
        if (entry := new.get(key)) is None:
            del entries[key]
        else:
            entries[key] = entry
    return changed
