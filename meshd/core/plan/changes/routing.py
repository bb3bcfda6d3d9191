"""Compares the features' routing rules and routes (plan/routing.py) with the kernel's."""

import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from typing import NamedTuple

from meshd.core.plan import names
from meshd.core.plan.reserved_numbers import (
    EARLY_RULE_PRIORITIES,
    LIMIT_METRIC,
    ROUTE_PROTOCOL,
    RULE_PRIORITY,
    UNREACHABLE_METRICS,
)
from meshd.core.plan.routing import LOCAL_TABLE, MAIN_TABLE, Entry, RouteSet, RoutingRule, TableRoute

Wanted = Mapping[RouteSet, Set[Entry]]

HOST_TABLES = frozenset({MAIN_TABLE, LOCAL_TABLE})  # these hold other programs' routes too


class Device(NamedTuple):
    """A device that a rule or route names."""

    ifindex: int
    alias: str
    up: bool


class RoutingState(NamedTuple):
    """The host's routing rules, and the routes of some tables."""

    rules: list[RoutingRule]
    routes: list[TableRoute]
    devices: Mapping[str, Device]


def may_be_ours(entry: Entry) -> bool:
    """Return whether an entry has the numbers by which meshd labels its own."""
    if isinstance(entry, RoutingRule):
        return EARLY_RULE_PRIORITIES.start <= entry.priority <= RULE_PRIORITY and not entry.unusual
    return (
        entry.protocol == ROUTE_PROTOCOL
        or entry.metric == LIMIT_METRIC
        or entry.metric in UNREACHABLE_METRICS
    )


def installable_entries(entries: Iterable[Entry], devices: Mapping[str, Device]) -> Iterator[Entry]:
    """Yield the entries without the next hops whose device is missing or down, which the kernel refuses."""
    for entry in entries:
        if isinstance(entry, RoutingRule) or not entry.hops:
            yield entry
        elif hops := tuple(hop for hop in entry.hops if hop.dev in devices and devices[hop.dev].up):
            yield entry if hops == entry.hops else dataclasses.replace(entry, hops=hops)


def rule_copies_before_vpn(entries: Iterable[Entry], rules: Iterable[RoutingRule]) -> set[Entry]:
    """Return copies of the rules in ``entries`` that come before a VPN's ``rules``, if those capture them.

    wg-quick adds its rules without a priority, so the kernel numbers them downwards from meshd's. The
    originals stay in place.
    """
    ahead = [
        each.priority
        for each in rules
        if each.priority in EARLY_RULE_PRIORITIES[1:] and _is_catch_all_rule(each)
    ]
    own = (each for each in entries if isinstance(each, RoutingRule))
    return {dataclasses.replace(each, priority=min(ahead) - 1) for each in own} if ahead else set()


def _is_catch_all_rule(rule: RoutingRule) -> bool:
    """Return whether a rule applies to unmarked packets of any address and device. None of meshd's does."""
    return not (rule.source or rule.to or rule.iif) and (rule.inverted or not rule.mark)


class Difference:
    """How the kernel differs from the wanted entries.

    ``cluster`` is this cluster's mark in device aliases. ``known`` has the entries that were this cluster's
    at the previous comparison. ``host_is_shared`` returns whether another cluster runs on this host.
    """

    def __init__(
        self,
        wanted: Wanted,
        state: RoutingState,
        cluster: str,
        known: Set[Entry],
        host_is_shared: Callable[[], bool],
    ) -> None:
        self.state = state
        self._known = known
        self._host_is_shared = host_is_shared
        aliases = {name: device.alias for name, device in state.devices.items()}
        self._ours = {name for name in aliases if aliases[name].startswith(names.alias_prefix(cluster))}
        self._theirs = {name for name in aliases if aliases[name].startswith(f"{names.MARK}:")} - self._ours
        entries = {entry for some in wanted.values() for entry in installable_entries(some, state.devices)}
        entries |= rule_copies_before_vpn(entries, state.rules)
        found: set[Entry] = {*state.rules, *state.routes}
        self.present = entries & found
        self.missing = entries - found
        by_key = {route.key: route for route in state.routes}
        self.altered: dict[Entry, TableRoute] = {
            each: by_key[each.key]
            for each in self.missing
            if isinstance(each, TableRoute) and each.key in by_key
        }
        """The missing routes that have another route in their place."""
        self.taken = {each for each, other in self.altered.items() if other.devices & self._theirs}
        """Those whose place another cluster uses. The daemons would replace each other's route forever."""
        self.surplus = {
            entry: owner
            for entry in filter(may_be_ours, found - entries)
            for owner in wanted
            if owner.owns(entry) and (owner.exclusive or self._belongs_to_cluster(entry))
        }

    def foreign(self) -> list[TableRoute]:
        """Return other programs' routes in those of meshd's own tables that have wanted routes."""
        tables = {each.table for each in self.present if isinstance(each, TableRoute)} - HOST_TABLES
        others = (each for each in self.state.routes if each.table in tables and not may_be_ours(each))
        return [each for each in others if each not in self.altered.values()]

    def _belongs_to_cluster(self, entry: Entry) -> bool:
        """Judge an entry by its devices. A rule that names none of meshd's has those of its table."""
        if isinstance(entry, TableRoute):
            devices = entry.devices
        elif names.looks_like_meshd_device(entry.iif):
            devices = {entry.iif}
        else:
            devices = {
                hop.dev for each in self.state.routes if each.table == entry.table for hop in each.hops
            }
        if devices & self._theirs:
            return False
        return bool(devices & self._ours) or entry in self._known or not self._host_is_shared()
