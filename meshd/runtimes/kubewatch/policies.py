"""Translates a NetworkPolicy into the daemon's form, in which a named group stands for each pod selection."""

import hashlib
import re
from collections import Counter
from collections.abc import Iterator
from ipaddress import IPv4Network, IPv6Network, ip_network
from itertools import accumulate
from typing import NamedTuple

from msgspec.structs import replace

from meshd.runtimes.kubernetes import blocks, protocol
from meshd.runtimes.kubernetes.ports import resolve_rule_ports, split_for_map_elements
from meshd.runtimes.kubernetes.rules import merge_policy_rules
from meshd.runtimes.kubewatch import objects
from meshd.runtimes.kubewatch.selectors import PodSelector, namespace_requirements, sorted_requirements

LEADING_ZEROS = re.compile(r"(?<![0-9a-fA-F])0+(?=[0-9a-fA-F])")
MAPPED_PREFIX_BITS = 96  # of ::ffff:0:0/96, which holds IPv4 addresses in IPv6 notation
# Ports and overlapping ranges multiply, so one policy could otherwise hold up the daemon for minutes.
ELEMENTS_MAX = 100_000
RANGE_WEIGHT = 4  # an address range takes as long to load as this many other elements
GROUP_CLASSES = 40  # an estimate of how many classes the pods that a rule admits fall into
PROBLEM_MAX_CHARS = 300


class TranslatedPolicy(NamedTuple):
    """A policy, and the pods that it depends on."""

    subjects: PodSelector  # the pods that it isolates
    rules: protocol.Policy
    groups: dict[str, PodSelector]
    # The port names in egress rules that match by address. Any pod with such a port can be a destination.
    port_names: frozenset[str]


def translate(policy: objects.NetworkPolicy) -> TranslatedPolicy:
    """Translate a policy. If that is impossible, it still isolates its pods, but allows nothing."""
    spec = policy.spec
    namespace = policy.metadata.namespace
    why = policy.problem
    spec = replace(
        spec, policy_types=spec.policy_types or (("Ingress", "Egress") if spec.egress else ("Ingress",))
    )
    try:
        found = _translate_spec(spec, namespace)
        if any(count > ELEMENTS_MAX for count in accumulate(_estimate_element_counts(found.rules))):
            why = "its address ranges and ports need too many nftables elements"
    except ValueError as error:
        why = str(error)
    if why:
        found = _translate_spec(replace(spec, ingress=(), egress=()), namespace)
        problem = f"allows nothing, because meshd cannot translate it ({why[:PROBLEM_MAX_CHARS]})"
    else:
        skipped = ", ".join(policy.unknown_fields)[:PROBLEM_MAX_CHARS]
        problem = f"is enforced without the fields that meshd does not know ({skipped})" if skipped else ""
    return found._replace(rules=replace(found.rules, problem=problem))


def _estimate_element_counts(policy: protocol.Policy) -> Iterator[int]:
    """Yield numbers that add up to about the elements that a policy needs (kubernetes/permissions.py)."""
    ports = Counter[blocks.IpBlockList]()
    for permit in merge_policy_rules(policy):
        count = len(permit.names) + sum(
            1 for _ in split_for_map_elements(resolve_rule_ports(permit.ports, ()))
        )
        yield count + (GROUP_CLASSES * len(permit.ports) if permit.groups else 0)
        ports[permit.blocks] += count
    classes = {frozenset([each]) for each in ports}  # these have been counted
    for _, lists in blocks.disjoint_ranges(ports):
        yield RANGE_WEIGHT + (0 if lists in classes else sum(ports[each] for each in lists))
        classes.add(lists)


def _translate_spec(spec: objects.PolicySpec, namespace: str) -> TranslatedPolicy:
    """Translate the rules of the directions in policyTypes. Raises ValueError for an invalid CIDR."""
    types = spec.policy_types
    groups: dict[str, PodSelector] = {}

    def rule(
        peers: tuple[objects.NetworkPolicyPeer, ...], ports: tuple[objects.NetworkPolicyPort, ...]
    ) -> protocol.Rule:
        selectors = {
            _selector_group_name(found): found
            for peer in peers
            if (found := _pod_selector_of_peer(peer, namespace))
        }
        groups.update(selectors)
        ranges = tuple(_translate_ip_block(peer.ip_block) for peer in peers if peer.ip_block)
        return protocol.Rule(
            tuple(selectors), ranges if peers else protocol.ANYWHERE, tuple(map(_translate_port, ports))
        )

    ingress = tuple(rule(each.sources, each.ports) for each in spec.ingress) if "Ingress" in types else None
    egress = tuple(rule(each.destinations, each.ports) for each in spec.egress) if "Egress" in types else None
    port_names = {port.name for each in egress or () if each.blocks for port in each.ports if port.name}
    subjects = PodSelector(namespace_requirements(namespace), sorted_requirements(spec.pod_selector))
    return TranslatedPolicy(subjects, protocol.Policy(ingress, egress), groups, frozenset(port_names))


def _pod_selector_of_peer(peer: objects.NetworkPolicyPeer, namespace: str) -> PodSelector | None:
    """Return the pods that a peer selects. None for an ipBlock, and for an empty peer."""
    if peer.namespace_selector is not None:
        return PodSelector(
            sorted_requirements(peer.namespace_selector), sorted_requirements(peer.pod_selector)
        )
    if peer.pod_selector is not None:
        return PodSelector(namespace_requirements(namespace), sorted_requirements(peer.pod_selector))
    return None


def _selector_group_name(selector: PodSelector) -> str:
    """Return a short name, because it is repeated for each pod of the group."""
    return hashlib.blake2b(repr(selector).encode(), digest_size=12).hexdigest()


def _translate_port(entry: objects.NetworkPolicyPort) -> protocol.Port:
    if entry.port is None:
        return protocol.Port(entry.protocol)
    if isinstance(entry.port, str):
        return protocol.Port(entry.protocol, name=entry.port)
    return protocol.Port(entry.protocol, entry.port, entry.end_port or entry.port)


def _translate_ip_block(block: objects.IpBlock) -> protocol.IpBlock:
    return protocol.IpBlock(_normalize_cidr(block.cidr), tuple(map(_normalize_cidr, block.excepted)))


def _normalize_cidr(text: str) -> str:
    """Return a range in its canonical form.

    The API server also accepts host bits, IPv4 in IPv6 notation, and any number of leading zeros.
    """
    found = ip_network(LEADING_ZEROS.sub("", text), strict=False)
    if isinstance(found, IPv6Network) and (mapped := found.network_address.ipv4_mapped):
        return str(IPv4Network((mapped, found.prefixlen - MAPPED_PREFIX_BITS)))
    return str(found)
