"""Adjusts a trace for an end that is a WireGuard client.

The probes start in the namespace that stands for a source client, and the evidence ends in that of a target
client. The client's own machine cannot be inspected.
"""

from meshd.core.state.attachments import CLIENT_IFNAME
from meshd.features.diagnose.facts import End, Step
from meshd.features.diagnose.faults import Cause, Certainty, Fault, Finding, best
from meshd.features.diagnose.targets import Trace
from meshd.system.agent.tables import Tables

# The faults that the evidence suggests if the probes only vanish into the client's tunnel.
SYMPTOMS = (Cause.CONTAINER, Cause.ANSWER, Cause.REPLY, Cause.PORT, Cause.ROUTE)


def review(trace: Trace, found: list[Finding]) -> list[Finding]:
    """Say what a trace could not examine, and drop findings about the wrong machine."""
    cluster, source, target = trace.cluster, trace.source, trace.target
    if _is_client(cluster, source):
        detail = f"the tunnel from {source.name} to its host was not tested; see: meshctl client ls"
        found = [*found, Step("client", "unknown", detail, source.host_name)]
    if not _is_client(cluster, target):
        return found
    found = [each for each in found if not (isinstance(each, Step) and each.step == "application")]
    if (top := best(found)) is None or not _is_symptom(trace, top):
        return found
    others = [each for each in found if not (isinstance(each, Fault) and _is_symptom(trace, each))]
    reply = trace.request.reply
    if reply is None:
        detail = f"the tunnel to {target.name} was not tested; see: meshctl client ls"
        return [*others, Step("client", "unknown", detail, target.host_name)]
    if reply.well:
        return others
    detail = f"{target.name} is a WireGuard client, and does not accept the probes"
    remedy = (
        "check its latest handshake with `meshctl client ls`; on the client, check that the tunnel is up, "
        "that its firewall allows the traffic, and that a program listens"
    )
    return [*others, Fault(Cause.ANSWER, detail, target.host_name, remedy, certainty=Certainty.ROOT)]


def _is_symptom(trace: Trace, fault: Fault) -> bool:
    """Return whether a fault may only mean that the probes went into the target's tunnel."""
    before_target = fault.inside == trace.source.name or fault.host not in ("", trace.target.host_name)
    return fault.cause in SYMPTOMS and not (before_target and fault.cause in (Cause.ROUTE, Cause.CONTAINER))


def _is_client(tables: Tables, end: End) -> bool:
    """Return whether an end of a trace is a client."""
    endpoint = tables.endpoints.get(bytes.fromhex(end.id))
    return endpoint is not None and endpoint.ifname == CLIENT_IFNAME
