"""The stage of a trace whose target is a service's LAN address: which host answers for it? No I/O."""

from collections.abc import Iterator
from ipaddress import ip_address, ip_network

from meshd.core.state.networks.lan import LAN_DRIVERS
from meshd.features.diagnose.facts import Step
from meshd.features.diagnose.faults import Cause, Fault, Finding, PassedCheck
from meshd.features.diagnose.trace.targets import ResolvedTrace, match_service_lan_address
from meshd.features.services.model import lanholders
from meshd.model import HostId


def diagnose_address_holder(trace: ResolvedTrace, *, answered: bool) -> Iterator[Finding]:
    """Name the holder of the target's address. Having none is a fault, even if some machine answers."""
    if (ip := match_service_lan_address(trace.context, trace.target.ip)) is None:
        return
    claims = lanholders.all_claims(trace.cluster).get(ip, {})
    found = lanholders.describe(trace.cluster, ip, claims)
    detail = f"LAN address {found.address}: {found.reason}"
    if not answered and found.host == trace.source.host_name and (driver := _driver_on_same_lan(trace)):
        detail = (
            f"{found.host} holds the LAN address {found.address}, and the kernel passes no packets between "
            f"{trace.source.name}'s {driver} interface and its own host"
        )
        remedy = f"attach {trace.source.name} to the service's network too, and call the service by its name"
        yield Fault(Cause.ADDRESS, detail, found.host, remedy)
    elif _is_behind_nat(trace, lanholders.current_holder(trace.cluster, claims)):
        detail = (
            f"{found.host} holds the LAN address {found.address} at another site, "
            f"so from {trace.source.host_name} that address leads to another machine or to none"
        )
        remedy = "call the service by its name"
        yield (
            Step("address", "warn", detail, found.host, remedy)
            if answered
            else Fault(Cause.ADDRESS, detail, found.host, remedy)
        )
    elif found.state == "held":
        yield PassedCheck("address", f"{found.host} holds the LAN address {found.address}", found.host)
    elif found.state == "unattended" or (found.host and answered):
        yield Step("address", "warn", detail, found.host, found.advice)
    else:
        yield Fault(Cause.ADDRESS, detail, found.host, found.advice)


def _is_behind_nat(trace: ResolvedTrace, holder: HostId | None) -> bool:
    """Return whether the source is on this host, and NAT hides the holder's IPv4 LAN from it."""
    cluster = trace.cluster
    if holder is None or trace.source.host != cluster.me.hex() or trace.family != 4:
        return False
    return cluster.members[holder].facts.hidden and holder in cluster.node.routes.topology.indirect


def _driver_on_same_lan(trace: ResolvedTrace) -> str:
    """Return "macvlan" or "ipvlan" if the source has such an interface on the target's subnet, or else ""."""
    network = trace.cluster.networks.get(trace.network or b"")
    if network is None or network.driver not in LAN_DRIVERS:
        return ""
    on_lan = any(ip_address(trace.target.ip) in ip_network(each.cidr) for each in network.subnets)
    return network.driver if on_lan else ""
