"""Finds other programs' rules that offload containers' connections to a flowtable. Calls block.

A flowtable forwards packets past the hook postrouting, so the network guard (plan/guard.py) drops them.
"""

import itertools
from collections.abc import Iterator
from typing import Any, NamedTuple

from meshd import shell
from meshd.core.plan import names
from meshd.core.plan.host import verdicts
from meshd.core.plan.host.traffic import RequiredTraffic
from meshd.system.kernel.firewall import foreign


class OffloadRule(NamedTuple):
    """A rule with the statement ``flow add``."""

    flowtable: str  # its family, table and name
    remedy: str  # the command that exempts containers' connections; "" if only the table's owner can edit it


def find_offload_rules(firewalls: foreign.ForeignTablesSnapshot) -> list[OffloadRule]:
    """Return the rules that connections between containers and the uplinks reach. Raises KernelError."""
    found = []
    for table, bases in firewalls.on("forward").items():
        # A locked table is read chain by chain, so only the walk finds its rules.
        if table.is_owned or any(map(_flowtable_of, itertools.chain(*table.chains.values()))):
            rules = (_rule_reached(table, *each) for each in itertools.product(bases, _packets()))
            for rule in filter(None, rules):
                name = f"{rule['family']} {rule['table']} {_flowtable_of(rule)}"
                found.append(OffloadRule(name, "" if table.is_owned else _exemption(rule)))
    return [*dict.fromkeys(found)]


def _flowtable_of(rule: verdicts.Rule) -> str:
    return next((part["flow"]["flowtable"].lstrip("@") for part in rule["expr"] if "flow" in part), "")


def _packets() -> Iterator[verdicts.Packet]:
    bridges = [names.ANY_BRIDGE]
    uplinks = foreign.bridges_and_uplinks()[1]
    for version, protocol in itertools.product((4, 6), ("tcp", "udp")):
        known = {"ct state": "established", "ct status": "confirmed"}
        traffic = RequiredTraffic("forward", version, protocol, other_fields=known, match_iif=True)
        yield from traffic._replace(in_devices=bridges, out_devices=uplinks).packets()
        yield from traffic._replace(in_devices=uplinks, out_devices=bridges).packets()


def _rule_reached(
    table: foreign.Table, base: dict[str, Any], packet: verdicts.Packet
) -> verdicts.Rule | None:
    """Return the rule that may offload the packet's connection before the chain gives a verdict."""

    def ending_at_offload(rule: verdicts.Rule) -> verdicts.Rule:
        tests = (
            part for part in rule["expr"] if verdicts.matched_packet_field(part) not in ("", "ct status")
        )
        if _flowtable_of(rule) and False not in (
            verdicts.evaluate_match(each["match"], packet) for each in tests
        ):
            return {**rule, "expr": [{"accept": None}, *rule["expr"]]}
        return rule

    rule = verdicts.predict_verdict(
        lambda chain: [*map(ending_at_offload, table.rules(chain))], base, packet, skip_undecidable=True
    ).rule
    return rule if rule and _flowtable_of(rule) else None


def _exemption(rule: verdicts.Rule) -> str:
    """Accept only connections whose first packet has passed. Offloaded, they would skip later rules too."""
    insert = f"insert rule {rule['family']} {rule['table']} {rule['chain']} position {rule['handle']}"
    rules = (
        f'{insert} {side} "{names.BRIDGE}*" ct status confirmed accept' for side in ("iifname", "oifname")
    )
    return shell.quote_command("nft", "; ".join(rules))
