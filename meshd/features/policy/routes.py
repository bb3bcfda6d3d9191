"""The API's routes for network policy."""

from typing import Annotated, Literal

import msgspec

from meshd.features.networks import networks
from meshd.features.policy.audit import denied
from meshd.features.policy.context import PolicyContext
from meshd.features.policy.editor import Editor, EditResult
from meshd.features.policy.explain import arguments, effects, judging, snapshots, summary
from meshd.features.policy.model import records, spelling
from meshd.features.policy.model.decide import EGRESS
from meshd.features.policy.model.records import Entry
from meshd.model import Isolation, Rule
from meshd.system.agent.tables import Tables
from meshd.system.http.route import (
    OFFLINE,
    SWITCH,
    CreateResult,
    QueryParameter,
    RequestContext,
    Route,
    offline_hosts,
)

Text = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
FROM_TO = {"source": "from", "destination": "to", "exceptions": "except"}

NETWORK = QueryParameter("network", "Only this network.")
TEST = (
    QueryParameter("from", "The selector of the side that opens the connection.", required=True),
    QueryParameter("to", "The selector of the other side.", required=True),
    QueryParameter("port", "PORT[-PORT][/udp|/sctp], icmp or PROTOCOL/ip. By default, all traffic."),
    QueryParameter("network", "The network, if the two selectors share several."),
)
FUTURE = QueryParameter("future", "1: a selector may stand for an endpoint that is not running.", SWITCH)


class IsolateRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The endpoints to isolate. If neither direction is true, ingress is isolated.

    ``audit`` is refused if the isolation is enforced. ``pause`` switches an enforced isolation to audit mode.
    """

    network: Text
    select: Text = "*"
    ingress: bool = False
    egress: bool = False
    audit: bool = False
    reject: bool = False
    pause: bool = False


class AllowRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename=FROM_TO):
    """A rule. Each port is PORT[-PORT][/udp|/sctp], icmp or PROTOCOL/ip. Without ports, it allows all.

    ``except`` lists the addresses or CIDRs that the selector internet leaves out.
    """

    network: Text
    source: Text
    destination: Text
    ports: tuple[Text, ...] = ()
    exceptions: tuple[Text, ...] = ()


class PolicyEntry(msgspec.Struct, frozen=True, rename=FROM_TO):
    """An isolation or a rule. Only isolations have ``select``, ``direction``, ``audit`` and ``reject``."""

    id: str
    network: str
    kind: Literal["isolation", "rule"]
    select: str | None = None
    direction: Literal["ingress", "egress"] | None = None
    audit: bool | None = None
    source: str | None = None
    destination: str | None = None
    ports: list[str] | None = None
    exceptions: list[str] | None = None
    reject: bool | None = None


class PolicyChange(msgspec.Struct, frozen=True):
    """The rules or isolations that a request added, or that already existed.

    ``warnings`` name hosts where they may not be in force, or may reset allowed connections.
    ``notes`` name selectors that match nothing, a rule without effect, and published ports that are closed.
    """

    entries: list[PolicyEntry]
    warnings: list[str]
    notes: list[str] = []


class PolicyRemoval(msgspec.Struct, frozen=True):
    """The result of removing a rule or an isolation. ``removed`` is false if it was removed before."""

    removed: bool
    warnings: list[str]


def _to_policy_entry(policy_ctx: PolicyContext, entry: Entry) -> PolicyEntry:
    id_ = records.record_id_of(entry).hex()
    network = policy_ctx.cluster.networks.display_name(entry.network) or entry.network.hex()
    if isinstance(entry, Rule):
        source, to, exceptions = spelling.rule_arguments(
            entry, policy_ctx.policies.of(entry.network).services
        )
        return PolicyEntry(
            id_,
            network,
            "rule",
            source=source,
            destination=to,
            ports=[*entry.ports],
            exceptions=[*exceptions],
        )
    return PolicyEntry(
        id_,
        network,
        "isolation",
        entry.selector,
        "egress" if entry.egress else "ingress",
        entry.audit,
        reject=entry.reject,
    )


def _creation_response(policy_ctx: PolicyContext, edited: EditResult) -> CreateResult[PolicyChange]:
    notes = arguments.unmatched_selector_notes(policy_ctx.cluster, policy_ctx.policies, edited.entries)
    shown = [_to_policy_entry(policy_ctx, each) for each in edited.entries]
    first = edited.entries[0]
    if first.network in policy_ctx.cluster.networks:  # it may have been removed in the meantime
        snapshot = snapshots.build_policy_snapshot(policy_ctx, first.network)
        if isinstance(first, Rule):
            notes += effects.ineffective_rule_notes(snapshot, shown[0].network, first)
        else:
            isolations = [each for each in edited.entries if isinstance(each, Isolation)]
            notes += effects.closed_port_notes(snapshot, shown[0].network, isolations)
    return CreateResult(PolicyChange(shown, edited.warnings, notes), edited.changed)


def _requested_network_id(tables: Tables, call: RequestContext) -> bytes | None:
    name = call.request.query.get("network")
    return None if name is None else networks.find_by_name_or_id(tables, name).id


async def _list_policy(policy_ctx: PolicyContext, editor: Editor, call: RequestContext) -> list[PolicyEntry]:
    """List the isolations and rules."""
    found = [
        _to_policy_entry(policy_ctx, entry)
        for _, entry in editor.entries(_requested_network_id(policy_ctx.cluster, call))
    ]
    return sorted(
        found,
        key=lambda each: (
            each.network, each.kind, each.select or each.destination, each.source, each.ports,
            each.direction == EGRESS,
        ),
    )  # fmt: skip


async def _isolate_endpoints(
    policy_ctx: PolicyContext, editor: Editor, call: RequestContext, body: IsolateRequest
) -> CreateResult[PolicyChange]:
    """Isolate endpoints, so that only rules let their traffic pass."""
    edited = await editor.isolate(
        body.network,
        body.select,
        ingress=body.ingress,
        egress=body.egress,
        audit=body.audit,
        reject=body.reject,
        pause=body.pause,
        offline=offline_hosts(policy_ctx.cluster, call),
    )
    return _creation_response(policy_ctx, edited)


async def _add_rule(
    policy_ctx: PolicyContext, editor: Editor, call: RequestContext, body: AllowRequest
) -> CreateResult[PolicyChange]:
    """Allow connections from one selector to another."""
    edited = await editor.allow(body.network, body.source, body.destination, body.ports, body.exceptions)
    return _creation_response(policy_ctx, edited)


async def _remove_policy_entry(
    policy_ctx: PolicyContext, editor: Editor, call: RequestContext
) -> PolicyRemoval:
    """Remove a rule or an isolation, given its id or the start of it."""
    edited = await editor.remove(call.path_value, offline_hosts(policy_ctx.cluster, call))
    return PolicyRemoval(edited.changed, edited.warnings)


async def _test_policy(policy_ctx: PolicyContext, call: RequestContext) -> summary.Judgement:
    """Judge a flow by the policy, without sending a packet."""
    source, destination, port, network = (call.request.query.get(each.name, "") for each in TEST)
    judgement = await judging.judge_with_lookups(
        policy_ctx, source, destination, port, network, future=call.switch("future")
    )
    return await judging.with_unconfirmed_hosts(policy_ctx.cluster, judgement)


async def _list_denied(policy_ctx: PolicyContext, call: RequestContext) -> denied.Denials:
    """List the flows that no rule allowed, from all hosts, with the rules that would allow them."""
    return await denied.collect_denied_flows(policy_ctx, _requested_network_id(policy_ctx.cluster, call))


ROUTES = (
    Route("GET", "/v1/policy", _list_policy, query=(NETWORK,)),
    Route("POST", "/v1/policy/isolations", _isolate_endpoints, "policy-isolate", (OFFLINE,)),
    Route("POST", "/v1/policy/rules", _add_rule, "policy-allow"),
    Route("DELETE", "/v1/policy/entries/{id}", _remove_policy_entry, "policy-remove", (OFFLINE,)),
    Route("GET", "/v1/policy/test", _test_policy, query=(*TEST, FUTURE)),
    Route("GET", "/v1/policy/denied", _list_denied, query=(NETWORK,)),
)
