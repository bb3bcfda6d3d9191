"""Keeps a running service from moving behind a firewall that drops the traffic of meshd's networks."""

from meshctl.compose.model.data import refusal
from meshctl.compose.model.placement import format_names
from meshctl.compose.model.plan import Plan
from meshctl.report import warn

OWN_RULES = "if your own rules accept that traffic, set [firewall] open_forward = false to skip this check"


def check(plan: Plan) -> None:
    """Raise Failed if this host's firewall would cut off a service that runs now. For others, only warn."""
    before = plan.before
    running = {name for host in before.hosts for name in before.running(host)}
    moving: set[str] = set()
    problems = []
    for firewall in before.hosts[plan.me].get("firewall", ()):
        blocked = {
            name
            for name in plan.starting()
            if any(each.has_ipv6() or not firewall["ipv6_only"] for each in plan.networks_of(name))
        }
        if arriving := {name for name in blocked & running if not _is_connected(plan, name)}:
            moving |= arriving
            problems.append(firewall["warning"])
        elif blocked:
            warn(f"a firewall drops the traffic of {format_names(blocked)}: {firewall['warning']}")
    if moving:
        what = f"a firewall on {plan.me} would cut off {format_names(moving)} on a cluster network"
        raise refusal(what, *problems, OWN_RULES)


def _is_connected(plan: Plan, service: str) -> bool:
    """Return whether a service has a container on a cluster network here, even one that keeps crashing."""
    networks = {each.name for each in plan.networks_of(service) if not each.outdated}
    containers = plan.before.containers(plan.me, service)
    return any(each["meshd"] or networks.intersection(each["networks"]) for each in containers)
