"""Handles members whose version of meshd ignores rules for domains, the internet and SCTP ports."""

from collections.abc import Iterable

from meshd.alarms import AlarmKind
from meshd.core.state import capabilities
from meshd.features.policy.model.records import Policies
from meshd.features.policy.model.rules import Permit, expand
from meshd.features.policy.model.selectors import ICMP, TCP, UDP, Form
from meshd.model import Kind, Network, Rule, text_first
from meshd.system.agent.alarms import Alarms
from meshd.system.agent.tables import Tables

CAPABILITY = "domains"
NAMED_MAX = 5

OLD_MEMBER = AlarmKind("policy-old-rules", check="policy")


def check(tables: Tables, network: Network, rules: Iterable[Rule]) -> None:
    """Raise Conflict if a member would ignore one of a network's new rules."""
    members, gone = tables.members.values(), tables.gone()
    if network.driver == "bridge" or not capabilities.members_lacking(CAPABILITY, members, gone):
        return
    if any(_is_new(permit) for rule in rules for permit in expand(rule, {})):
        action = "add a rule for a domain, the internet or a protocol other than TCP, UDP and ICMP"
        capabilities.require(CAPABILITY, members, gone, action)


def update_alarm(tables: Tables, alarms: Alarms, policies: Policies) -> None:
    """Raise an alarm while a member ignores some rules, as it does after a rollback."""
    old = capabilities.members_lacking(CAPABILITY, tables.members.values(), tables.gone())
    affected = sorted(
        tables.networks[id_].name
        for id_, policy in policies.networks.items()
        if old and id_ in tables.networks and tables.store.get(Kind.NETWORK, id_)
        if any(map(_is_new, policy.permits))
    )
    alarm = OLD_MEMBER(
        f"the rules of {text_first(affected, NAMED_MAX)} for domains, the internet or SCTP allow nothing on "
        f"{tables.host_names(member.id for member in old)}, whose meshd is too old for them",
        "upgrade meshd there",
    )
    alarms.update(OLD_MEMBER, alarm if affected else None)


def _is_new(permit: Permit) -> bool:
    forms = {permit.source.form, permit.destination.form}
    return bool(forms & {Form.DOMAIN, Form.INTERNET}) or permit.ports.protocol not in ("", TCP, UDP, ICMP)
