"""Which parts of an nftables script a host loads."""

import re

import pytest

from meshd.core.plan.elements import SETS, SetSpec
from meshd.core.plan.firewall import render
from meshd.core.plan.host.transit import ForwardingGuardTable
from meshd.core.plan.pruning import NftScriptPruner, nonempty_set_condition
from meshd.core.plan.rulesets import Ruleset
from meshd.features.dns.redirect import DnsRedirectRuleset

SOME = SetSpec("inet", ("ifname",), optional=True)
EXAMPLE = {"some": SOME, "seen": SOME._replace(learned=True)}
SCRIPTS = {
    "main": (render(gossip_port=7947, vxlan_port=4789), SETS),
    **{each.name: (each.text("t"), each.sets) for each in (DnsRedirectRuleset(), ForwardingGuardTable())},
}


def pruned(rule, *holding):
    """Prune a table whose base chain has one rule. Return its remaining objects, and what is left of the rule."""
    chains = (
        f"\tchain m_base {{\n\t\ttype filter hook input priority 0;\n\t\t{rule}\n\t}}\n"
        "\tchain m_next {\n\t\tiifname @m_seen drop\n\t}\n"
    )
    text = NftScriptPruner(EXAMPLE).prune(Ruleset("t", EXAMPLE, {"inet": chains}).text("t"), {*holding})
    return " ".join(re.findall(r"\t(?:set|chain) m_(\w+)", text)), "".join(re.findall(r";\s+(.*)", text))


@pytest.mark.parametrize(
    ("rule", "holding", "objects", "left"),
    [
        ("iifname @m_some goto m_next", [], "", ""),
        ("iifname @m_some goto m_next", ["@m_some"], "some seen base next", "iifname @m_some goto m_next"),
        ("iifname != @m_some drop", [], "base", "drop"),
        ("iifname != @m_some drop", ["@m_some"], "some base", "iifname != @m_some drop"),
        ("iifname . oifname != @m_some drop", [], "some base", "iifname . oifname != @m_some drop"),
        ("drop # with @m_some, inet _other", [], "", ""),
        ("drop # with @m_some, inet _other", ["inet _other"], "base", "drop"),
        ("drop # with @m_some, inet _other", ["@m_some"], "some base", "drop"),
    ],
)
def test_nftables_rule_that_cannot_match_is_pruned_with_its_objects(rule, holding, objects, left):
    assert pruned(rule, *holding) == (objects, left)


@pytest.mark.parametrize("name", SCRIPTS)
def test_no_rule_is_pruned_when_all_features_are_in_use(name):
    script, sets = SCRIPTS[name]
    pruner = NftScriptPruner(sets)
    assert pruner.prune(script, pruner.script_conditions(script)).split() == re.sub("#.*", "", script).split()


@pytest.mark.parametrize("name", SCRIPTS)
def test_no_rule_has_a_side_effect_before_an_optional_set_lookup(name):
    script, sets = SCRIPTS[name]
    optional = "|".join(
        nonempty_set_condition(each) for each, spec in sets.items() if spec.optional and not spec.learned
    )
    for before in re.findall(rf"^([^#\n]*)(?:{optional})\b", script, re.MULTILINE):
        before_statement = re.sub(r"\bset \w+ map $", "", before)
        assert not re.search(r"\b(set|add|update|delete|log|counter|limit|notrack)\b", before_statement)
