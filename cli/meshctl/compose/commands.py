"""``meshctl compose up``, ``ps``, ``down`` and ``forget``."""

import contextlib
import io
import os
import signal
from collections.abc import Iterator, Mapping
from graphlib import TopologicalSorter
from typing import Any

import click

from meshctl import dockercli
from meshctl.compose import checks, locations, override, placement, plan, survey, teardown, waiting
from meshctl.compose.balance import BalancingChanges
from meshctl.compose.placement import format_names
from meshctl.compose.project import Compose
from meshctl.compose.rollout import Rollout
from meshctl.errors import Failed
from meshctl.group import SuggestingGroup, combine_options, repeatable_option
from meshctl.listing import Column, ListTable, Record
from meshctl.output import Invocation
from meshctl.params import DURATION, WORD
from meshctl.report import note, warn

CONTAINERS = ListTable(
    Column("SERVICE", "service"),
    Column("HOST", "host"),
    Column("NAME", "name", cut=True),
    Column("IMAGE", "image", cut=True),
    Column("STATE", survey.describe_container_state),
    Column("DATA", "data_host"),
)
NO_CONTAINER = {"name": "", "image": "", "health": "", "exit_code": 0}
FILE = click.Path(exists=True, dir_okay=False)

project_options = combine_options(
    repeatable_option("-f", "--file", "files", type=FILE, text="Compose file, as in docker compose."),
    click.option(
        "-p", "--project-name", type=WORD, metavar="NAME", help="Project name, as in docker compose."
    ),
    repeatable_option(
        "--env-file", "env_files", type=FILE, text="File with variables, as in docker compose."
    ),
    repeatable_option("--profile", "profiles", type=WORD, metavar="NAME", text="Enable a Compose profile."),
)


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
    me = _host_name(ctx.obj, changing=not dry_run)
    command, options = _locate_project(ctx)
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


@compose.command()
@project_options
@CONTAINERS.command
def ps(invocation: Invocation, **_: Any) -> list[Record]:
    """List the project's containers on all hosts.

    A service is "missing" if the placement gives it a host on which it has no container. DATA is the
    host that has the service's data.
    """
    me = _host_name(invocation, changing=False)
    project = _locate_project(click.get_current_context())[0].read()
    now = survey.query_hosts(invocation.client, project.name)
    warn(*now.silent().values())
    keys = ("service", "state", *NO_CONTAINER)
    found = [
        {"host": host} | {key: each[key] for key in keys}
        for host in now.hosts
        for each in now.containers(host)
    ]
    if (path := project.folder / placement.FILE).exists():
        placed = placement.read(path, me)
        for each in found:
            if each["service"] not in project.services:
                note(f"the project no longer has {each['service']}; remove {each['name']} on {each['host']}")
            elif each["host"] in placed.hosts(each["service"]):
                continue
            elif each["host"] == now.data.get(each["service"], {}).get("host"):
                note(f"the data of {each['service']} is on {each['host']}, but {path} places it elsewhere")
            else:
                note(f"{each['service']} is not placed on {each['host']}; run meshctl compose up there")
        found += [
            {"host": host, "service": name, "state": "unknown" if host in now.silent() else "missing"}
            | NO_CONTAINER
            for name in filter(project.scale, project.enabled)
            for host in placed.hosts(name)
            if not now.containers(host, name)
        ]
    for name, location in now.data.items():
        if name not in project.services:
            note(f"the project no longer has {name}; to drop its record: meshctl compose forget {name}")
        if not any(each["service"] == name for each in found):
            state = "unknown" if location["host"] in now.silent() else "missing"
            found.append({"host": location["host"], "service": name, "state": state} | NO_CONTAINER)
    for each in found:
        each["data_host"] = now.data.get(each["service"], {}).get("host", "")
        if each["name"] and each["data_host"] not in ("", each["host"]):
            note(f"{each['name']} on {each['host']} is a second copy: the data is on {each['data_host']}")
    return sorted(found, key=lambda each: (each["service"], each["host"], each["name"]))


@compose.command()
@project_options
@click.pass_context
def down(ctx: click.Context, /, **_: Any) -> None:
    """Remove this host's part of the project. All volumes are kept.

    The last host also removes the project's networks and load-balanced services from the cluster. After that,
    `docker compose up` runs the whole project on one host again.
    """
    me = _host_name(ctx.obj, changing=True)
    command = _locate_project(ctx)[0]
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
    _host_name(ctx.obj, changing=True)
    name = ctx.params["project_name"] or (ctx.parent or ctx).params["project_name"]
    name = name or _locate_project(ctx)[0].read().name
    forgotten = locations.forget(ctx.obj.client, name, services)
    if not forgotten:
        note(f"the cluster knows no data of the project {name}")
    ctx.obj.emit({"project": name, "forgotten": forgotten}, lambda: forgotten)


def _host_name(invocation: Invocation, *, changing: bool) -> str:
    name = str(invocation.client.get("status")["host"]["name"])
    if changing and os.geteuid():
        raise Failed("this command needs root; nothing was changed", "run it with sudo")
    return name


def _locate_project(ctx: click.Context) -> tuple[Compose, Record]:
    """Find the project from the options before and after the command."""
    before = (ctx.parent or ctx).params
    after = ctx.params
    files, env_files, profiles = (before[key] + after[key] for key in ("files", "env_files", "profiles"))
    command, options = override.locate_user_files(
        files, after["project_name"] or before["project_name"], env_files
    )
    return command._replace(profiles=profiles), options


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
