"""The stage of a trace whose target is a service's LAN address: which host answers for it? No I/O."""

from collections.abc import Iterator

from meshd.diagnose.facts import Step
from meshd.diagnose.faults import Cause, Fault, Finding, Passed
from meshd.diagnose.targets import Trace, lan_address
from meshd.services import lanholders


def diagnose(trace: Trace, *, answered: bool) -> Iterator[Finding]:
    """Name the holder of the target's address. Having none is a fault, even if some machine answers."""
    if (ip := lan_address(trace.context, trace.target.ip)) is None:
        return
    found = lanholders.describe(trace.cluster, ip, lanholders.all_claims(trace.cluster).get(ip, {}))
    detail = f"LAN address {found.address}: {found.reason}"
    if found.state == "held":
        yield Passed("address", f"{found.host} holds the LAN address {found.address}", found.host)
    elif found.state == "unattended" or (found.host and answered):
        yield Step("address", "warn", detail, found.host, found.advice)
    else:
        yield Fault(Cause.ADDRESS, detail, found.host, found.advice)
