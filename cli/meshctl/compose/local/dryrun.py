"""Describes a host's plan for `up --dry-run`."""

from collections.abc import Iterator, Mapping
from graphlib import TopologicalSorter

from meshctl.compose.files import inputdigests
from meshctl.compose.local import recreation, waiting
from meshctl.compose.model import plan
from meshctl.compose.model.balance import BalancingChanges
from meshctl.compose.model.placement import format_names
from meshctl.compose.model.project import Compose


def describe_plan(
    command: Compose, made: plan.Plan, balanced: Mapping[str, BalancingChanges], options: plan.UpOptions
) -> Iterator[str]:
    """Describe the plan of a host that runs `up` on its own."""
    project = made.project
    hosts = made.placement.hosts
    texts = {name: inputdigests.inline_texts(command, project, name) for name in made.local()}
    found = recreation.find_changes(
        made, balanced, options, texts, dict(recreation.image_changes(made, options))
    )
    reasons = recreation.propagate(project, made.before, {made.me: made.starting()}, {made.me: found})
    yield from describe_preparations(made)
    yield from describe_removals(made)
    order = TopologicalSorter({name: project.dependencies(name) for name in made.starting()}).static_order()
    for name in (each for each in order if each in made.starting()):
        yield f"run {name}"
        if reason := reasons.get((made.me, name)):
            yield f"  {reason.verb}: {reason.text}"
        else:
            yield "  keep" if name in made.before.running(made.me) else "  start"
        for other, how in project.dependencies(name).items():
            if made.me not in hosts(other) and other in project.enabled:
                yield (
                    f"  wait for {other} on {format_names(hosts(other))} to {waiting.GOALS[how['condition']]}"
                )
        if name in balanced:
            yield f"  balance over {format_names(hosts(name))}: {balanced[name].label}"
    for name in sorted(project.enabled.difference(made.local())):
        yield f"leave {name} to {format_names(hosts(name))}"


def describe_preparations(made: plan.Plan) -> Iterator[str]:
    """Describe the steps before any service starts."""
    for network in made.networks.values():
        settings = network.existing or network.request
        details = [
            *settings["subnets"],
            *(f"automatic addresses from {each}" for each in settings["ip_range"]),
        ]
        details += [key for key in ("ipv6", "internal") if settings.get(key)]
        if settings["options"].get("encrypted") == "yes":
            details.append("encrypted")
        yield ", ".join([f"{'use' if network.existing else 'create'} network {network.name}", *details])
        if (encrypts := network.encryption_update()) is not None:
            yield f"{'encrypt' if encrypts else 'accept clear text on'} network {network.name}"
    if outdated := [each.name for each in made.networks.values() if each.outdated]:
        yield f"stop and recreate the containers, to replace Docker's network {format_names(outdated)}"
    for store in made.confirmed_stores():
        yield f"record that the data of {store} is on {format_names(made.hosts_of(store))}"


def describe_removals(made: plan.Plan) -> Iterator[str]:
    """Describe the removal of moved containers and orphans."""
    for each in made.retiring():
        yield f"remove container {each['name']}, and keep its volumes"
