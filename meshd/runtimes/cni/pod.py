"""Makes the ADD of a Kubernetes pod wait for its NetworkPolicy rules and its labels."""

import contextlib
from collections.abc import AsyncIterator, Mapping

from meshd.core.state import pods
from meshd.core.state.networks.kubernetes import is_kubernetes
from meshd.features.endpoints.request import CheckedRequest
from meshd.model import Network, NetworkId
from meshd.runtimes.cni.config import CniErrorCode, CniRefusal
from meshd.runtimes.cni.names import to_valid_name
from meshd.runtimes.kubernetes import labels
from meshd.runtimes.kubernetes.enforcer import CniPodIdentity, PodEnforcer


@contextlib.asynccontextmanager
async def enforce_pod_policy(
    enforcer: PodEnforcer,
    network_id: NetworkId,
    network: Network,
    wanted: CheckedRequest,
    args: Mapping[str, str],
) -> AsyncIterator[CheckedRequest]:
    """Yield the request for an attach, with the pod's UID and labels. ``args`` is CNI_ARGS.

    Raises Unavailable if the pod's rules are unknown, and CniRefusal if they cannot be enforced.
    """
    pod = CniPodIdentity(*(args.get(f"K8S_POD_{field}", "") for field in ("NAMESPACE", "NAME", "UID")))
    if pod.namespace:
        enforcer.resume_if_set_up()
    # Old runtimes pass no UID. Nor does podman 4, which repeats the container's name as the namespace.
    is_pod = all(pod) or (pod.namespace not in ("", pod.name) and "K8S_POD_INFRA_CONTAINER_ID" in args)
    is_primary = all(pod) and wanted.request.ifname == pods.PRIMARY_IFNAME
    if is_primary or (is_pod and is_kubernetes(network)):
        enforcer.check_may_skip_enforcement(network_id)
    if not is_kubernetes(network):
        if is_primary and enforcer.enforcing:
            what = f"this node enforces NetworkPolicy, but {network.name} was created without --kubernetes"
            raise CniRefusal(
                CniErrorCode.INVALID, what, "use a pod network, or run: meshctl kubernetes teardown"
            )
        yield wanted
    elif not all(pod):
        if is_pod and enforcer.enforcing:
            what = "CNI_ARGS: K8S_POD_UID is missing, so the pod's NetworkPolicy rules cannot be known"
            raise CniRefusal(CniErrorCode.ENVIRONMENT, what, "upgrade the container runtime")
        yield wanted
    elif not enforcer.enforcing:
        yield wanted._replace(pod_uid=to_valid_name(pod.uid))
    else:
        async with enforcer.admit_with_rules(pod) as entry:
            combined = labels.merge_pod_labels(wanted.labels, entry.labels)
            yield wanted._replace(
                pod_uid=to_valid_name(pod.uid), labels=combined.labels, pod_labels=combined.copied
            )
