"""Reports the connections that a ``domain:`` rule does not allow because the name has an internal address.

The alarm follows denied packets, not DNS replies. So it ignores an address that no container calls, such as
an ad blocker's 0.0.0.0, and it outlasts the reply's TTL.
"""

import heapq

from meshd.alarms import Alarm, AlarmKind
from meshd.features.policy.audit.flowends import FlowEndResolver
from meshd.features.policy.audit.history import DeniedFlowHistory, DeniedFlowKey
from meshd.features.policy.context import PolicyContext
from meshd.features.policy.model import requests, spelling
from meshd.features.policy.model.decide import decide_flow_verdict
from meshd.features.policy.model.selectors import INTERNAL_DOMAIN_PREFIX, is_domain_name
from meshd.model import NAMED_MAX, text_first

INTERNAL_DOMAIN = AlarmKind("policy-internal-domain", check="policy")
SHOWN_S = 24 * 3600  # how long the alarm outlasts the last packet, so that a nightly job is noticed
JUDGED_MAX = 200  # only the latest flows are judged, because a port scan can fill the history


def find_alarm(
    ctx: PolicyContext, history: DeniedFlowHistory, ends: FlowEndResolver, now: float
) -> Alarm | None:
    """Return the alarm if the recent denied flows call for it. ``now`` is Unix time."""
    calls = (
        (now - seen.last, flow)
        for flow, seen in history.flows.items()
        if flow.destination.domains and flow.destination.ip and ends.internal.include(flow.destination.ip)
    )
    found: dict[str, str] = {}  # by command: the name and the address that it would open
    for idle_s, flow in heapq.nsmallest(JUDGED_MAX, calls, key=lambda each: each[0]):
        if idle_s < SHOWN_S and ends.is_still_denied(flow, idle_s):
            found |= _allow_commands(ctx, flow)
    if not found:
        return None
    return INTERNAL_DOMAIN(
        "domain: rules open only public addresses, so they do not allow the calls to "
        + text_first(sorted({*found.values()})),
        "a domain's owner could point it at any machine on your LAN, so run this only if the domain is yours",
        remedy="; ".join(sorted(found)[:NAMED_MAX]),
    )


def _allow_commands(ctx: PolicyContext, flow: DeniedFlowKey) -> dict[str, str]:
    """Repeat each rule that would allow the flow to a public address, for the exact name and as internal."""
    policy = ctx.policies.of(flow.network)
    network = ctx.cluster.networks.display_name(flow.network) or ""
    found = {}
    for name in filter(is_domain_name, flow.destination.domains):
        public = flow.destination.peer()._replace(domains=(name,), internal=False)
        for id_ in decide_flow_verdict(policy, flow.source.peer(), public, flow.protocol, flow.target).rules:
            rule = policy.rules[id_]
            source = spelling.rule_arguments(rule, policy.services).source
            command = requests.format_allow_command(
                network, source, INTERNAL_DOMAIN_PREFIX + name, rule.ports
            )
            found[command] = f"{name} ({flow.destination.name})"
    return found
