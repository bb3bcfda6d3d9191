"""Reports the state of NetworkPolicy enforcement: to the API, as alarms, and to `meshctl doctor`."""

import socket
import time
from collections.abc import Iterator

import msgspec

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan.recovered import is_recovered
from meshd.core.state import labels as limits
from meshd.core.state.kubeservices import IPVS_DEVICE
from meshd.core.state.networks.kubernetes import is_kubernetes
from meshd.core.state.pods import is_primary_interface
from meshd.model import text_first
from meshd.runtimes.kubernetes import labels
from meshd.runtimes.kubernetes.enforcer import LOAD_MODULE, NO_BRIDGE_NETFILTER, SET_UP, PodEnforcer
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import OK, WARN, Finding

CHECK = "Kubernetes NetworkPolicy"
STALE = AlarmKind("networkpolicy-stale", check=CHECK)
FAULTY = AlarmKind("networkpolicy-faulty", check=CHECK)
MISSING = AlarmKind("networkpolicy-missing", check=CHECK)

GRACE_S = 5.0  # a watcher that restarts within this time raises no alarm


class NetworkPolicyShape(msgspec.Struct, frozen=True):
    """The enforcement of Kubernetes NetworkPolicy objects on this node.

    ``connected`` says whether the watcher answers. ``age_s`` is the time since the rules were last known to
    be current: 0 while they are, and null if there are none yet. ``problem`` says why they are not current.
    ``pods`` counts the node's pods, and ``policies`` lists those that select one, as NAMESPACE/NAME.
    """

    enforcing: bool
    connected: bool = False
    age_s: float | None = None
    problem: str = ""
    pods: int = 0
    isolated: int = 0
    policies: list[str] = []


def state(enforcer: PodEnforcer) -> NetworkPolicyShape:
    """Summarise the enforcement on this node."""
    if (pods := enforcer.pods) is None:
        return NetworkPolicyShape(enforcing=False)
    age_s = enforcer.age_s()
    return NetworkPolicyShape(
        enforcing=True,
        connected=not enforcer.link.problem,
        age_s=None if age_s is None else round(age_s, 1),
        problem=enforcer.problem,
        pods=len(pods.local()),
        isolated=len({each.pod for each in enforcer.tables.isolated.values() if each.ips}),
        policies=sorted(pods.rules.policies if pods.rules else ()),
    )


def doctor_findings(cluster: Cluster, enforcer: PodEnforcer) -> Iterator[Finding]:
    """Say whether policies are enforced, if there is a pod network. Alarms report all faults."""
    now = state(enforcer)
    if now.enforcing:
        if not any(alarm.kind.check == CHECK for alarm in cluster.alarms.active()):
            detail = f"enforced: {now.isolated} of this node's {now.pods} pods are isolated"
            yield Finding(CHECK, WARN if now.problem else OK, now.problem or detail)
    elif any(is_kubernetes(each) and not each.removing for each in cluster.networks.values()):
        detail = (
            "NetworkPolicy objects are not enforced for this node's pods; "
            "to change that, see meshctl kubernetes setup --help"
        )
        yield Finding(CHECK, WARN, detail)


def update_alarms(cluster: Cluster, enforcer: PodEnforcer) -> None:
    """Raise or clear the alarms about outdated rules, and about rules that do not work as written."""
    cluster.alarms.update(MISSING, None if enforcer.enforcing else _missing_alarm(cluster, enforcer))
    stale = None
    age_s = enforcer.age_s()
    if (
        enforcer.enforcing
        and enforcer.problem
        and min(age_s or 1e9, cluster.clock.now() - enforcer.since) > GRACE_S
    ):
        effect = "there are no NetworkPolicy rules yet, so running pods are not updated"
        if enforcer.confirmed_at is not None:
            since = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(enforcer.confirmed_at))
            effect = f"the NetworkPolicy rules of {since} stay in force"
        summary = f"{enforcer.problem}: {effect}, and new pods cannot start"
        if enforcer.link.problem:
            restart = shell.quote_command(
                "systemctl", "restart", "meshd-kubernetes.socket", "meshd-kubernetes"
            )
            stale = STALE(summary, "restart the watcher", remedy=restart)
        else:
            stale = STALE(summary, "restore this node's access to the API server")
    cluster.alarms.update(STALE, stale)
    faults = {alarm.subject: alarm for alarm in _rule_fault_alarms(cluster, enforcer)}
    for subject in ("kernel", "module", "ipvs", "policies", "unknown", "nameless", "labels"):
        if subject in faults:
            cluster.alarms.report(faults[subject])
        else:
            cluster.alarms.clear(FAULTY, subject)


def _missing_alarm(cluster: Cluster, enforcer: PodEnforcer) -> Alarm | None:
    """Report that this node has pods, or was asked for one, and lacks the other nodes' enforcement."""
    if not any(each.enforces_pod_policy for each in cluster.hosts.values()):
        return None
    own = (cluster.endpoints[id_] for id_ in cluster.endpoints.of(cluster.me))
    networks = {each.network for each in own if is_primary_interface(each)} | enforcer.refused_networks
    peers = {host for network in networks for host in enforcer.enforcing_peers(network)}
    summary = (
        f"NetworkPolicy is enforced on {cluster.host_names(peers)}, but not on this node: "
        "it starts no new pods, and its running pods are open"
    )
    return MISSING(summary, SET_UP) if peers else None


def _has_ipvs_device() -> bool:
    try:
        socket.if_nametoindex(IPVS_DEVICE)
    except OSError:
        return False
    return True


def _rule_fault_alarms(cluster: Cluster, enforcer: PodEnforcer) -> Iterator[Alarm]:
    if (pods := enforcer.pods) is None or pods.rules is None:
        return
    if (error := enforcer.tables.error) is not None:
        summary = f"the kernel refuses the NetworkPolicy rules, so pods cannot start: {error.what}"
        yield FAULTY(summary, "to see the difference", remedy=shell.meshctl("diff"), subject="kernel")
    if enforcer.tables.isolated and not cluster.bridge_netfilter:
        yield FAULTY(
            f"{NO_BRIDGE_NETFILTER}, so isolated pods are cut off", remedy=LOAD_MODULE, subject="module"
        )
    if enforcer.tables.isolated and _has_ipvs_device():
        yield FAULTY(
            "kube-proxy's ipvs mode lets calls through Services bypass NetworkPolicy",
            "set its mode to nftables or iptables, and then reboot this node or run kube-proxy --cleanup",
            subject="ipvs",
        )
    if odd := [f"{key} {each.problem}" for key, each in sorted(pods.rules.policies.items()) if each.problem]:
        hint = "correct or simplify the policy; if it uses a newer Kubernetes feature, upgrade meshd"
        yield FAULTY(f"NetworkPolicy {text_first(odd)}", hint, subject="policies")
    running = {each.pod: pods.entry(each) for each in pods.interfaces.values() if each.ips}
    if unknown := sorted(key for key, entry in running.items() if entry is None):
        summary = f"the API server does not know these pods, so they are cut off: {text_first(unknown)}"
        yield FAULTY(summary, "stop their containers, if kubelet does not", subject="unknown")
    nameless = sorted(
        endpoint.name
        for id_ in pods.others()
        if (endpoint := cluster.endpoints.get(id_)) and (attachment := cluster.attachments.get(id_))
        if attachment.owner.startswith("cni/") or is_recovered(attachment)
    )
    if nameless:
        summary = (
            "no NetworkPolicy applies to these endpoints, because meshd does not know which pods they are: "
            f"{text_first(nameless)}"
        )
        yield FAULTY(
            summary, "delete the pods with their addresses, so that they are recreated", subject="nameless"
        )
    incomplete = [
        f"{key} ({text_first(omitted)})"
        for key, entry in sorted(running.items())
        for id_ in pods.local_endpoints(key)[:1]
        if entry and id_ in cluster.endpoints and id_ in cluster.attachments
        if (
            omitted := labels.replace_pod_labels(
                cluster.endpoints[id_], cluster.attachments[id_], entry
            ).omitted
        )
    ]
    if incomplete:
        summary = (
            "NetworkPolicy is enforced, but meshd's own selectors and services miss some labels of "
            f"{text_first(incomplete)}"
        )
        hint = (
            f"remove labels from the pods: an endpoint holds {limits.LABELS_MAX}, "
            f"with {limits.TOTAL_MAX_CHARS} characters in total"
        )
        yield FAULTY(summary, hint, subject="labels")
