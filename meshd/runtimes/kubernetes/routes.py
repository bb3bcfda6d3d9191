"""The API's routes that switch NetworkPolicy enforcement on and off."""

from meshd.features.hosts.own_record import OwnRecordPublisher
from meshd.runtimes.kubernetes import health
from meshd.runtimes.kubernetes.enforcer import PodEnforcer
from meshd.runtimes.kubernetes.health import NetworkPolicyShape
from meshd.system.agent.cluster import Cluster
from meshd.system.http.route import RequestContext, Route


async def _show_network_policy(enforcer: PodEnforcer, call: RequestContext) -> NetworkPolicyShape:
    """Show whether this node enforces Kubernetes NetworkPolicy objects, and how old its rules are."""
    return health.state(enforcer)


async def _enforce_network_policy(
    cluster: Cluster, enforcer: PodEnforcer, own_record: OwnRecordPublisher, call: RequestContext
) -> NetworkPolicyShape:
    """Enforce NetworkPolicy objects on this node, also after a reboot.

    From now on, a pod starts only once the watcher has supplied its rules, and nodes without
    enforcement start none.
    """
    await enforcer.switch(on=True)
    await own_record.republish_if_stale()
    health.update_alarms(cluster, enforcer)
    return health.state(enforcer)


async def _ignore_network_policy(
    cluster: Cluster, enforcer: PodEnforcer, own_record: OwnRecordPublisher, call: RequestContext
) -> NetworkPolicyShape:
    """Stop enforcing NetworkPolicy objects on this node, and remove their rules."""
    await enforcer.switch(on=False)
    await own_record.republish_if_stale()
    health.update_alarms(cluster, enforcer)
    return health.state(enforcer)


PATH = "/v1/kubernetes/policy"
ROUTES = (
    Route("GET", PATH, _show_network_policy),
    Route("PUT", PATH, _enforce_network_policy, "kubernetes-policy-on"),
    Route("DELETE", PATH, _ignore_network_policy, "kubernetes-policy-off"),
)
