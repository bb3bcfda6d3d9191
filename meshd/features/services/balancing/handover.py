"""Prepares the rules that depend on packet marks for a rollback to release 0.2.1559, when the daemon stops.

That release has a mark for each network and each host, and it writes its nftables tables before the rules
that its marks need. So a stopping daemon adds those rules, and no packet is lost in between.

The release also deletes only routing rules of the form ``fwmark N/MASK lookup N``, with one of its two masks.
So the current rules are rewritten in that form. N gets extra bits outside the mask, which the kernel ignores,
and which give each rule a table of its own. This version undoes all of that when it starts.

The release cannot delete the copies of rules that precede a VPN's. A restart needs them, so they are deleted
only if an installer has already replaced this version's files.
"""

import contextlib
import dataclasses
import hashlib
from collections.abc import Iterator, Mapping, Set
from pathlib import Path

import meshd
from meshd.core.plan import marks, names
from meshd.core.plan.routing import Entry, RouteSet, RoutingRule, TableRoute
from meshd.errors import KernelError
from meshd.features.services.balancing.elements import zones
from meshd.features.services.balancing.returnpath import route_into
from meshd.system.agent.cluster import Cluster

_RETURN_MASK, _ACCESS_MASK = 0x0800_FFFF, 0x8900_1FFF
_ACCESS_MARKS = (0x8000_0000, 0x8100_0000, 0x8800_0000, 0x8900_0000)
_MORE_OWN_MARKS = ((0x0FFF_E000, 0x2000),)  # the mask and value of the release's second accept rule

Rules = Mapping[RoutingRule, str]  # each with the bridge that it leads to


async def at_stop(cluster: Cluster, returns: RouteSet, access: RouteSet) -> None:
    """Rewrite the routing rules of returnpath.py and ports/hostaccess.py, and add the release's own."""
    forwarded, sent = _rules(returns.wanted()), _rules(access.wanted())
    if sent:
        ours = (each for each in cluster.networks if names.bridge(each) in sent.values())
        earlier = {names.bridge(each): mark for each, mark in zones(ours, _ACCESS_MARKS).items()}
        access.put(
            "networks", [*_removable(sent, _ACCESS_MASK, marks.OWN), *_earlier(earlier, _ACCESS_MASK, sent)]
        )
    if forwarded:
        earlier = {bridge: rule.table for rule, bridge in forwarded.items()}
        returns.put(
            "networks", [*_removable(forwarded, _RETURN_MASK), *_earlier(earlier, _RETURN_MASK, forwarded)]
        )
        with contextlib.suppress(KernelError):  # the daemon has reported a firewall that it cannot read
            await cluster.reconciler.in_kernel_thread(cluster.kernel.openings.accept_marks, _MORE_OWN_MARKS)
    if sent or forwarded:
        await cluster.reconciler.settled()
    if _is_rolled_back():
        await cluster.reconciler.remove_early_copies()


def _is_rolled_back() -> bool:
    """Return whether this daemon's files have been replaced by those of release 0.2.1559."""
    installed = Path(meshd.__file__).parent  # later builds have a handover module, or another layout
    return any(installed.glob("services/rules.*")) and not any(installed.glob("services/handover.*"))


def _rules(entries: Set[Entry]) -> Rules:
    bridges = {each.table: each.hops[0].dev for each in entries if isinstance(each, TableRoute)}
    return {each: bridges[each.table] for each in entries if isinstance(each, RoutingRule)}


def _earlier(by_bridge: Mapping[str, int], mask: int, rules: Rules) -> Iterator[Entry]:
    """Yield the release's rules and routes for its marks, in the IP versions that ``rules`` have."""
    for rule, bridge in rules.items():
        if mark := by_bridge.get(bridge):
            yield RoutingRule(rule.version, mark, mark=mark, mask=mask)
            yield route_into(bridge, mark, rule.version)


def _removable(rules: Rules, mask: int, also: int = 0) -> Iterator[Entry]:
    """Yield the rules and their routes in the form that the release deletes.

    ``also`` has the packets' other mark bits that ``mask`` covers.
    """
    spare = [bits for bits in range(1 << 16, 1 << 31, 1 << 16) if not bits & _ACCESS_MASK]
    by_id = {hashlib.sha256(repr(rule).encode()).digest(): rule for rule in rules}  # differs between clusters
    for id_, bits in zones(by_id, spare).items():
        rule = by_id[id_]
        table = rule.mark | also | bits
        yield dataclasses.replace(rule, table=table, mark=table, mask=mask)
        yield route_into(rules[rule], table, rule.version)
