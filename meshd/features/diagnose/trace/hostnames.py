"""The name stage of a trace whose source is a host's own endpoint.

A host's programs use the host's resolver and full names, so the checks for containers (lookup.py) do not fit.
"""

from meshd.features.diagnose.facts import Step
from meshd.features.diagnose.faults import Cause, Fault
from meshd.features.diagnose.requests import Lookup
from meshd.features.diagnose.trace.targets import ResolvedTrace
from meshd.features.dns.zone import DOMAIN
from meshd.features.endpoints import hostchecks
from meshd.model import Endpoint
from meshd.system.agent.hooks import OK


def source_host_endpoint(trace: ResolvedTrace) -> Endpoint | None:
    """Return the source's endpoint if it is this host's own."""
    source = trace.source
    is_own = source.is_host and source.host == trace.cluster.me.hex()
    return trace.cluster.endpoints.get(bytes.fromhex(source.id)) if is_own else None


async def name_step(trace: ResolvedTrace, own: Endpoint) -> Step:
    """Check whether this host's programs resolve the network's names."""
    found = await hostchecks.check_names(trace.cluster, own)
    return Step(
        "name", "ok" if found.state == OK else "warn", found.detail, trace.source.host_name, found.remedy
    )


async def lookup_fault(trace: ResolvedTrace, own: Endpoint, lookup: Lookup) -> Fault:
    """Explain why this host cannot resolve a name."""
    step = await name_step(trace, own)
    if step.state != "ok" and lookup.name.endswith(DOMAIN):
        return Fault(Cause.NAME, step.detail, step.host, step.remedy)
    detail = f"the resolver of {step.host}, {trace.target.ip}, has no address for {lookup.name}"
    return Fault(Cause.NAME, detail, step.host, "check the name; meshctl endpoint ls lists the cluster's")
