"""A container's routes, and the metric of its default routes.

podman sets up a container's networks in random order, so the metric follows from the interface name and not
from the existing routes: eth0 is the primary interface, and eth1, eth2 and so on take over in that order.
"""

import re
import socket
import zlib
from collections.abc import Sequence

import msgspec

from meshd.core.plan.source_routing import SERVERS, Way
from meshd.system.kernel.devices.inside import KERNEL_METRICS, ContainerState, Route, Step, pack_routing_rule
from meshd.system.kernel.rtnetlink.rules import RTM_DELRULE

PRIMARY = "eth0"
PODMAN_PRIMARY_METRIC = 1  # preferred to podman's own networks, which use metric 100 in both families
SECONDARY_METRIC = 1025  # less preferred than podman's networks, DHCP clients and the kernel's defaults
UNNUMBERED_RANKS = range(10_000, 20_000)


def delete_stale_rules(before: Sequence[Way], after: Sequence[Way]) -> list[Step]:
    """Return the steps that delete routing rules for published UDP ports that moved to another interface."""
    kept = {(way.version, rule) for way in after for rule in way.rules}
    return [
        Step(True, "", pack_routing_rule(RTM_DELRULE, way.version, rule), optional=True)
        for way in before
        for rule in way.rules
        if (way.version, rule) not in kept
    ]


def without_overriding_rules(ways: Sequence[Way]) -> list[Way]:
    """Return the source routing ``ways`` without the rules that would override the container's routes.

    The removed rules have the priority SERVERS, and take precedence over the whole main routing table. The
    remaining rules override only default routes, which is harmless in a container with one network.
    """
    return [
        msgspec.structs.replace(way, rules=[rule for rule in way.rules if rule.priority != SERVERS])
        for way in ways
    ]


def interface_rank(ifname: str) -> int:
    """Return an interface's sort position: 1 for eth1, or a large hash if its name ends in no number."""
    if number := re.search(r"\d{1,4}$", ifname):
        return int(number[0])
    return UNNUMBERED_RANKS[zlib.crc32(ifname.encode()) % len(UNNUMBERED_RANKS)]


def secondary_metric(ifname: str) -> int:
    """Return the default route metric for an interface other than the primary one."""
    return SECONDARY_METRIC + interface_rank(ifname)


def assign_default_metrics(routes: Sequence[Route], metric: int | None, seen: ContainerState) -> list[Route]:
    """Give the default routes the metric ``metric``, or the next higher one that no other route uses.

    None stands for the kernel's default metric. If the interface already has a default route, that route's
    metric is kept, so a repeated ADD changes nothing.
    """
    return [
        route if route.dst.prefixlen else route._replace(metric=_first_unused_metric(route, metric, seen))
        for route in routes
    ]


def _first_unused_metric(route: Route, wanted: int | None, seen: ContainerState) -> int | None:
    family = socket.AF_INET if route.dst.version == 4 else socket.AF_INET6
    owners = {default.metric: default.ifindex for default in seen.defaults if default.family == family}
    metric = KERNEL_METRICS[family] if wanted is None else wanted
    if seen.ifindex and seen.ifindex in owners.values():
        metric = min(each for each, ifindex in owners.items() if ifindex == seen.ifindex)
    else:
        while metric in owners:
            metric += 1
    return None if metric == KERNEL_METRICS[family] else metric
