"""Matches the selectors in an operator's command against the cluster's networks and endpoints."""

import ipaddress
from collections.abc import Collection, Sequence

from meshd.core.state.networks.kubernetes import is_kubernetes
from meshd.errors import Conflict, NotFound
from meshd.features.networks import networks
from meshd.features.policy.context import PolicyContext
from meshd.features.policy.explain.examine import (
    PolicySnapshot,
)
from meshd.features.policy.explain.snapshots import build_policy_snapshot
from meshd.features.policy.explain.summary import Judgement
from meshd.features.policy.model import requests
from meshd.features.policy.model.peers import peer_from_endpoint
from meshd.features.policy.model.records import Entry, PoliciesByNetwork
from meshd.features.policy.model.selectors import (
    ALL_PORTS,
    ProtocolPortRange,
    Selector,
    SelectorKind,
    matches,
    parse_operator_selector,
    parse_port,
    parse_selector,
    prefix_of,
)
from meshd.features.policy.model.unmatched import (
    host_name_hint,
    internet_name_clash_note,
    no_match_message,
    selector_mistake_hint,
    unmatched_selectors,
)
from meshd.model import Isolation, NetworkId, Rule, text_ip
from meshd.system.agent.tables import Tables

BY_NAME = (SelectorKind.NAME, SelectorKind.NAME_OR_SERVICE)


def parse_test_arguments(
    ctx: PolicyContext, source: str, destination: str, port: str, network: str, *, future: bool
) -> tuple[NetworkId, PolicySnapshot, tuple[Selector, Selector], ProtocolPortRange] | Judgement:
    """Parse the arguments of `policy test`, and find their network. Without one, return the verdict."""
    cluster = ctx.cluster
    ends = parse_operator_selector(source), parse_operator_selector(destination)
    requests.check_source_selector(ends[0])
    ports = parse_port(port) if port else ALL_PORTS
    network_ids = [networks.find_by_name_or_id(cluster, network).id] if network else list(cluster.networks)
    snapshots = {id_: build_policy_snapshot(ctx, id_) for id_ in network_ids}
    ends = (
        _resolve_node_selector(ends[0], snapshots.values()),
        _resolve_node_selector(ends[1], snapshots.values()),
    )
    homes = [{id_ for id_ in network_ids if _is_selector_on_network(end, snapshots[id_])} for end in ends]
    for end, home in zip(ends, homes, strict=True):
        if not home and end.form in BY_NAME and not future:
            where = f" on network {network}" if network else ""
            raise NotFound(
                f"there is no endpoint or service {end.value}{where}{selector_mistake_hint(end)}",
                "meshctl endpoint ls lists them",
            )
    if all(homes) and not homes[0] & homes[1]:
        return Judgement(False, f"{source} and {destination} share no network, and networks are kept apart")
    candidates = set(network_ids) if network else homes[0] & homes[1] or homes[0] | homes[1]
    if len(candidates) != 1:
        choices = " or ".join(sorted(f"--network {cluster.networks.display_name(id_)}" for id_ in candidates))
        raise Conflict(
            f"cannot tell which network {source} and {destination} are on", f"add {choices or '--network'}"
        )
    (id_,) = candidates
    if not future and (
        absent := unmatched_selectors(ends, snapshots[id_].endpoints, snapshots[id_].policy.services)
    ):
        raise NotFound(
            no_match_message(cluster.networks.display_name(id_) or "", absent)
            + selector_mistake_hint(absent[0]),
            "to test an endpoint that is not running, add --future",
        )
    return id_, snapshots[id_], ends, ports


def unmatched_selector_notes(
    tables: Tables, policies: PoliciesByNetwork, entries: Sequence[Entry]
) -> list[str]:
    """Return a note for each selector in the rule or the isolations of one command that matches nothing."""
    first = entries[0]
    network = entries[0].network
    if network not in tables.networks:
        return []
    network_name = tables.networks.display_name(network) or ""
    services = policies.of(network).services
    endpoints = [tables.endpoints[id_] for id_ in tables.endpoints.on(network)]
    if isinstance(first, Rule):
        ends = [*map(parse_selector, (first.source, first.destination))]
        return internet_name_clash_note(ends, endpoints, services) + [
            f"{no_match_message(network_name, [each])}, so this allows only endpoints "
            f"that start later{host_name_hint(each, endpoints) or selector_mistake_hint(each)}"
            for each in unmatched_selectors(ends, endpoints, services)
        ]
    # The isolation of a service has two selectors, and it is enough that one of them matches.
    selectors = sorted({parse_selector(each.selector) for each in entries if isinstance(each, Isolation)})
    if unmatched_selectors(selectors, endpoints, {}) != selectors:
        return []
    later = "so this isolates only endpoints that start later"
    hint = host_name_hint(selectors[0], endpoints) or selector_mistake_hint(selectors[0])
    return [f"{no_match_message(network_name, selectors)}, {later}{hint}"]


def _resolve_node_selector(selector: Selector, snapshots: Collection[PolicySnapshot]) -> Selector:
    """Return a node's first address on the pod network if the selector is its name, and nothing else's."""
    if selector.form is not SelectorKind.NAME_OR_SERVICE or any(
        _is_selector_on_network(selector, each) for each in snapshots
    ):
        return selector
    endpoints = (
        each for snapshot in snapshots if is_kubernetes(snapshot.network) for each in snapshot.endpoints
    )
    ips = [each.ips[0] for each in endpoints if each.name.lower() == selector.value]
    return parse_selector(text_ip(ips[0])) if len(ips) == 1 else selector


def _is_selector_on_network(selector: Selector, snapshot: PolicySnapshot) -> bool:
    """Return whether a selector refers to any of a network's endpoints, services, rules or subnets."""
    if selector.form is SelectorKind.PREFIX:
        prefix = prefix_of(selector)
        subnets = (ipaddress.ip_network(each.cidr) for each in snapshot.network.subnets)
        return any(prefix.network_address in each and prefix.broadcast_address in each for each in subnets)
    if selector.form not in (*BY_NAME, SelectorKind.LABELS):
        return False
    in_rules = Selector(SelectorKind.NAME if selector.form in BY_NAME else selector.form, selector.value)
    return (
        (selector.form is SelectorKind.NAME_OR_SERVICE and selector.value in snapshot.policy.services)
        or in_rules in snapshot.policy.selectors
        or any(matches(selector, peer_from_endpoint(endpoint)) for endpoint in snapshot.endpoints)
    )
