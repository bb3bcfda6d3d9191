"""Checks whether other programs' nftables chains block the traffic that a feature requires.

Calls block, and raise KernelError.
"""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from meshd.core.plan.host import remedies, verdicts
from meshd.core.plan.host.traffic import RequiredTraffic
from meshd.core.plan.objects import ForeignChain
from meshd.system.kernel.firewall import foreign


class TrafficBlockingChain(NamedTuple):
    """A base chain that drops or rejects required traffic."""

    traffic: RequiredTraffic
    table: foreign.Table
    base: dict[str, Any]  # the chain in nft's JSON listing
    rule: verdicts.Rule | None  # the blocking rule, or None for the chain's policy

    @property
    def chain(self) -> ForeignChain:
        """The base chain. The rule may be in a chain that this one calls."""
        return foreign.chain_of(self.base)

    def remedy(self, allow: remedies.SuggestedAcceptRule) -> remedies.FirewallFixCommands:
        """Return the commands that add an accept rule, for the program that manages the chain."""
        # A rule in the base chain itself may come before all of ufw's.
        ufw = self.table.is_ufw and (self.rule is None or self.rule["chain"] != self.base["name"])
        return remedies.remedy_for_chain(
            self.chain, self.traffic.hook, allow, iptables=self.table.is_iptables, ufw=ufw
        )


def find_blocking_chains(
    firewalls: foreign.ForeignTablesSnapshot, required: Sequence[RequiredTraffic]
) -> Iterator[TrafficBlockingChain]:
    """Yield a blocker for each chain and each kind of traffic that it blocks, ordered by chain."""
    for hook in dict.fromkeys(traffic.hook for traffic in required):
        for table, bases in firewalls.on(hook).items():
            for base in bases:
                for traffic in required:
                    if blocker := blocker_for_chain(table, base, traffic):
                        yield blocker


def blocker_for_chain(
    table: foreign.Table, base: dict[str, Any], traffic: RequiredTraffic
) -> TrafficBlockingChain | None:
    """Return a blocker if one base chain refuses the traffic on all of its interfaces."""
    if base["hook"] != traffic.hook or base["family"] not in ("inet", traffic.family):
        return None
    results = [
        verdicts.predict_verdict(table.rules, base, packet, skip_undecidable=traffic.skip_undecidable)
        for packet in traffic.packets()
    ]
    if any(verdict.accepted for verdict in results):
        return None
    return TrafficBlockingChain(traffic, table, base, results[0].rule)
