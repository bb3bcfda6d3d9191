"""The stage of a trace to a multicast or broadcast address, which has no single receiver to probe."""

from collections.abc import Iterator

from meshd import shell
from meshd.core.plan.firewall_elements import isolates_ports
from meshd.core.plan.source_routing import has_default_route
from meshd.core.state.networks.lan import is_ipvlan_l3
from meshd.features.diagnose.facts import Step
from meshd.features.diagnose.faults import Cause, Fault, Finding, VerdictSummary
from meshd.features.diagnose.trace.targets import ResolvedTrace
from meshd.model import NetworkId


def diagnose(trace: ResolvedTrace, network_id: NetworkId) -> Iterator[Finding]:
    """Say how far the network's settings let the packets get."""
    network = trace.cluster.networks[network_id]
    source = trace.source
    traffic = "multicast and broadcast traffic"
    summary = f"network {network.name} forwards {traffic}"
    if isolates_ports(network) or is_ipvlan_l3(network):
        setting = "isolate-ports" if isolates_ports(network) else "ipvlan mode l3 or l3s"
        detail = f"with {setting}, the endpoints of network {network.name} receive no {traffic}"
        yield Fault(Cause.RULES, detail, "", "use another network")
    elif network.driver == "overlay" and not network.broadcast:
        summary = f"network {network.name} lacks --broadcast, so {traffic} stays on {source.host_name}"
        if len(+trace.cluster.endpoints.count_by_host(network_id)) > 1:
            advice = shell.recreate_advice(network.name, "set `broadcast = true`")
            yield Fault(Cause.RULES, summary, "", advice)
        summary += ", which has all of its endpoints"
    if trace.family == 4 and not has_default_route(network):  # IPv6 has a multicast route on every interface
        detail = f"network {network.name} gives {source.name} no default route for {traffic} to follow"
        yield Step("route", "warn", detail, source.host_name, f"bind the application to {source.ip}")
    yield Step("reply", "unknown", "not tried: only the application knows which endpoints should answer")
    yield VerdictSummary(summary)
