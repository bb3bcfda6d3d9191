"""Finds the hosts that must confirm a restriction of the policy (agent/rollout.py)."""

from collections.abc import Sequence, Set

from meshd.features.policy.context import PolicyContext
from meshd.features.policy.model.decide import EGRESS, INGRESS, EnforcementMode, Policy
from meshd.features.policy.model.peers import peer_from_endpoint
from meshd.model import HostId, Isolation, Item, NetworkId


def judging_hosts(ctx: PolicyContext, network: NetworkId, items: Sequence[Item]) -> Set[HostId]:
    """Return the hosts that judge the endpoints of some isolations or, for removed rules, of any."""
    endpoints = ctx.cluster.endpoints
    policy = ctx.policies.of(network)
    isolations = {item.id: item.body for item in items if isinstance(item.body, Isolation)}
    if len(isolations) == len(items):
        policy = Policy.of(isolations, {}, policy.services)
    hosts = set()
    for id_ in endpoints.on(network):
        endpoint = endpoints[id_]
        peer = peer_from_endpoint(endpoint)
        services = (ctx.service_table[each] for each in ctx.service_table.services_with_backend(id_))
        is_published = endpoint.published or any(each.published for each in services)
        if is_published and policy.mode(peer, INGRESS) is EnforcementMode.ENFORCE:
            return endpoints.hosts_on_network(network)  # the caller's host judges a call to a published port
        modes = (policy.mode(peer, direction) for direction in (INGRESS, EGRESS))
        if endpoint.host not in hosts and EnforcementMode.ENFORCE in modes:
            hosts.add(endpoint.host)
    return hosts
