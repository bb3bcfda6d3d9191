"""``meshctl compose up``, ``ps``, ``down`` and ``forget``."""

import contextlib
import io
import signal
from collections.abc import Iterator, Mapping
from graphlib import TopologicalSorter
from typing import Any

import click

from meshctl import dockercli
from meshctl.compose import (
    checks,
    locations,
    override,
    placement,
    plan,
    ps,
    teardown,
    waiting,
    worker,
)
from meshctl.compose.balance import BalancingChanges
from meshctl.compose.placement import format_names
from meshctl.compose.rollout import Rollout
from meshctl.compose.selection import Selection, host_name, project_options
from meshctl.group import SuggestingGroup, repeatable_option
from meshctl.output import Invocation
from meshctl.params import DURATION, WORD
from meshctl.report import note, warn


@click.group(cls=SuggestingGroup)
@project_options
def compose(**_: Any) -> None:
    """Run a Docker Compose project across hosts.

    Run these commands in the project's folder. Its placement.toml says which host runs which service: see
    docs/start/compose.md. The options below may also follow the command. All but --profile are remembered
    from `up` until `down`.
    """


@compose.command()
@project_options
@click.option("--dry-run", is_flag=True, help="Check the placement and print the plan, but change nothing.")
@click.option(
    "--timeout", type=DURATION, default="5m", show_default=True, help="How long to wait for each dependency."
)
@repeatable_option(
    "--copied",
    type=WORD,
    metavar="VOLUME",
    text="Confirm that a volume or folder was copied to its new place.",
)
@repeatable_option(
    "--abandon",
    type=WORD,
    metavar="VOLUME",
    text="Confirm that a service goes on without its former data, which is not deleted.",
)
@repeatable_option(
    "--recreate", type=WORD, metavar="SERVICE", text="Recreate a service even if it is unchanged."
)
@click.option("--build", is_flag=True, help="Build this host's images even if they exist.")
@click.option("--no-drain", is_flag=True, help="Replace replicas at once, even if requests are lost.")
@click.option(
    "-d", "--detach", is_flag=True, expose_value=False, help="Run in the background, as is always done."
)
@click.pass_context
def up(ctx: click.Context, /, dry_run: bool, timeout: float, **flags: Any) -> None:
    """Start or update this host's part of the project.

    Run this on each host, in any order. A service waits for its dependencies on other hosts. A project that
    already runs on this host is taken over with its volumes. A placement that would split data, or move a
    service away from it, is refused before anything changes.
    """
    client = ctx.obj.client
    me = host_name(ctx.obj, changing=not dry_run)
    command, options = Selection.of(ctx).locate()
    placed = placement.read(command.folder / placement.FILE, me)
    override.check_loader_is_used(command)
    project = command.read()
    placement.require_known_names("--recreate", "service", flags["recreate"], project.services)
    warn(*(f"Compose says: {each}" for each in project.warnings))
    made = checks.make_plan(client, me, project, placed, flags["copied"], flags["abandon"])
    if dry_run:
        steps = [*_describe_plan(made, plan.plan_load_balancing(client, made))]
        ctx.obj.emit({"project": project.name, "host": me, "steps": steps}, lambda: steps)
        return
    dockercli.print_dns_setup_note(client)
    for number in (signal.SIGHUP, signal.SIGTERM):  # like Ctrl-C, these must not leave a replica drained
        if signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    rollout = Rollout(client, command, made, timeout, not flags["no_drain"], flags["recreate"])
    if rollout.build_and_pull_images(build=flags["build"]):  # a new image may have other volumes
        with contextlib.redirect_stderr(io.StringIO()):  # the warnings have been shown
            rollout.plan = checks.make_plan(client, me, project, placed, flags["copied"], flags["abandon"])
    rollout.run(options)
    said = f"{project.name} on {me}: {format_names(made.starting()) or 'no service is placed here'}"
    ctx.obj.emit({"project": project.name, "host": me, "services": made.starting()}, lambda: [said])


compose.add_command(ps.ps)


@compose.command()
@project_options
@click.pass_context
def down(ctx: click.Context, /, **_: Any) -> None:
    """Remove this host's part of the project. All volumes are kept.

    The last host also removes the project's networks and load-balanced services from the cluster. After that,
    `docker compose up` runs the whole project on one host again.
    """
    me = host_name(ctx.obj, changing=True)
    command = Selection.of(ctx).locate()[0]
    project = command.read()
    removed = [each["name"] for each in teardown.down(ctx.obj.client, me, command, project)]
    ctx.obj.emit({"project": project.name, "host": me, "removed": removed}, list)


@compose.command()
@project_options
@click.argument("services", metavar="[SERVICE]...", nargs=-1, type=WORD)
@click.pass_context
def forget(ctx: click.Context, /, services: tuple[str, ...], **_: Any) -> None:
    """Forget where a finished project's data is. No data is deleted.

    Run this on any one host, after `down` on all. It covers the named services, or else all of them. With
    --project-name, the project's files are not needed.
    """
    host_name(ctx.obj, changing=True)
    name = ctx.params["project_name"] or (ctx.parent or ctx).params["project_name"]
    name = name or Selection.of(ctx).locate()[0].read().name
    forgotten = locations.forget(ctx.obj.client, name, services)
    if not forgotten:
        note(f"the cluster knows no data of the project {name}")
    ctx.obj.emit({"project": name, "forgotten": forgotten}, lambda: forgotten)


@compose.command("worker", hidden=True)
@click.pass_obj
def run_worker(invocation: Invocation) -> None:
    """Run this host's operations for a command with --all."""
    worker.serve(invocation.client)


def _describe_plan(made: plan.Plan, balanced: Mapping[str, BalancingChanges]) -> Iterator[str]:
    """Describe a plan."""
    project = made.project
    hosts = made.placement.hosts
    for network in made.networks.values():
        settings = network.existing or network.request
        details = [
            *settings["subnets"],
            *(f"automatic addresses from {each}" for each in settings["ip_range"]),
        ]
        details += [
            key for key in ("ipv6", "internal", "encrypted") if (settings | settings["options"]).get(key)
        ]
        yield ", ".join([f"{'use' if network.existing else 'create'} network {network.name}", *details])
    if outdated := [each.name for each in made.networks.values() if each.outdated]:
        yield f"stop and recreate the containers, to replace Docker's network {format_names(outdated)}"
    for store in made.confirmed_stores():
        yield f"record that the data of {store} is on {format_names(made.hosts_of(store))}"
    for each in made.leaving():
        yield f"remove container {each['name']}, and keep its volumes"
    order = TopologicalSorter({name: project.dependencies(name) for name in made.starting()}).static_order()
    for name in (each for each in order if each in made.starting()):
        yield f"run {name}"
        for other, how in project.dependencies(name).items():
            if made.me not in hosts(other) and other in project.enabled:
                yield (
                    f"  wait for {other} on {format_names(hosts(other))} to {waiting.GOALS[how['condition']]}"
                )
        if name in balanced:
            yield f"  balance over {format_names(hosts(name))}: {balanced[name].label}"
    for name in sorted(project.enabled.difference(made.local())):
        yield f"leave {name} to {format_names(hosts(name))}"
