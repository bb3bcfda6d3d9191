"""``meshctl compose up``, ``down`` and ``forget``."""

import contextlib
import io
import os
from typing import Any

import click

from meshctl import closedports, dockercli
from meshctl.client import Client
from meshctl.compose import execute, logs, ps
from meshctl.compose.checks import checks, mountclasses, plaincompose, renames
from meshctl.compose.deploy import conflicts, fetching, images, rollback, snapshots, steps
from meshctl.compose.deploy.deployment import Deployment, take_down
from meshctl.compose.files import inputmounts, inputs, override, references
from meshctl.compose.files.selection import Selection, host_name, project_options
from meshctl.compose.local import dryrun, interrupts, locations, lock, teardown
from meshctl.compose.local.rollout import Rollout
from meshctl.compose.model import data, networks, placement, plan, survey
from meshctl.compose.model.placement import format_names
from meshctl.compose.model.plan import UpOptions
from meshctl.compose.remote import hosts, worker
from meshctl.errors import WrongUsage
from meshctl.group import SuggestingGroup, combine_options, repeatable_option
from meshctl.listing import Record
from meshctl.output import Invocation
from meshctl.params import DURATION, WORD, ParsedParamType
from meshctl.report import note
from meshctl.table import abbreviate_names

LOCK_S = 300.0  # how long `down` and `fetch` wait for a deployment


def _parse_path(value: str) -> str:
    if not value:  # as from an unset variable; it would mean the whole project
        raise ValueError("the path is empty")
    return os.path.normpath(value)


PATH = ParsedParamType("path", _parse_path)
ALL_HOSTS = click.option(
    "--all", "all_hosts", is_flag=True, help="Do this on all of the project's hosts, over ssh."
)
OVERWRITE = repeatable_option(
    "--overwrite",
    type=PATH,
    metavar="PATH",
    text="Confirm that edits to a file, or below a folder, are replaced or deleted.",
)
deployment_options = combine_options(
    click.option(
        "--dry-run", is_flag=True, help="Check the placement and print the plan, but change nothing."
    ),
    click.option(
        "--timeout",
        type=DURATION,
        default="5m",
        show_default=True,
        help="How long to wait for each dependency, job or replica.",
    ),
    repeatable_option(
        "--copied",
        type=WORD,
        metavar="VOLUME",
        text="Confirm that a volume or folder was copied to its new place.",
    ),
    repeatable_option(
        "--abandon",
        type=WORD,
        metavar="VOLUME",
        text="Confirm that a service goes on without its former data, which is not deleted.",
    ),
    OVERWRITE,
    click.option("--no-drain", is_flag=True, help="Replace replicas at once, even if requests are lost."),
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
@ALL_HOSTS
@deployment_options
@repeatable_option(
    "--recreate", type=WORD, metavar="SERVICE", text="Recreate a service even if it is unchanged."
)
@click.option("--build", is_flag=True, help="Build the images even if they exist, as --all does by default.")
@click.option("--no-build", is_flag=True, help="Build no image, even if it is missing.")
@click.option("--build-here", is_flag=True, help="Confirm a build, although another host has built last.")
@click.option(
    "--pull",
    type=click.Choice(["always", "missing", "never"]),
    is_flag=False,
    flag_value="always",
    help="When to pull images, instead of each service's pull_policy. Without a value: always.",
)
@repeatable_option(
    "--use-image", type=WORD, metavar="IMAGE", text="Deploy the image that has this name on this host."
)
@repeatable_option(
    "--keep-image", type=WORD, metavar="IMAGE", text="Keep the running image, although this host has another."
)
@repeatable_option(
    "--unset",
    type=WORD,
    metavar="NAME",
    text="Confirm that an exported variable or a profile of the last revision is left out.",
)
@click.option(
    "--remove-orphans",
    is_flag=True,
    envvar="COMPOSE_REMOVE_ORPHANS",
    help="Remove the containers of unknown services. With --all, deleted services are removed anyway.",
)
@click.option(
    "-d", "--detach", is_flag=True, expose_value=False, help="Run in the background, as is always done."
)
@click.pass_context
def up(ctx: click.Context, /, dry_run: bool, **flags: Any) -> None:
    """Start or update the project, on this host or on all.

    With --all, it checks all hosts, builds the images, brings the hosts the project's files and images,
    starts the services in the order of depends_on, and updates replicas in turn. Each change is a numbered
    revision. You need ssh to the hosts, as root or with sudo.

    Without --all, it starts only this host's part, and waits up to --timeout for dependencies on other hosts.
    Copy the files yourself, and run it on each host, starting with the one that the others depend on, such
    as the database's. If two hosts depend on each other, run it on both at once.

    A project that already runs is taken over with its volumes. A placement that would split data, or move a
    service away from it, is refused before anything changes.
    """
    options = _up_options(flags)
    needs_all = {*options.overwrite} - {"."} or options.use_image or options.keep_image or options.build_here
    if needs_all and not options.all_hosts:
        raise WrongUsage("--overwrite PATH, --use-image, --keep-image and --build-here need --all")
    if options.no_build and (options.build or options.build_here):
        raise WrongUsage("--no-build cannot be combined with --build or --build-here")
    if {*options.use_image} & {*options.keep_image}:
        raise WrongUsage("--use-image and --keep-image name the same image")
    run = _up_on_all_hosts if options.all_hosts else _up_on_this_host
    run(ctx.obj, Selection.of(ctx), options, dry_run=dry_run)


def _up_options(flags: Record) -> UpOptions:
    return UpOptions(**{name: flags[name] for name in flags.keys() & UpOptions.__struct_fields__})


def _up_on_all_hosts(
    invocation: Invocation, selection: Selection, options: UpOptions, *, dry_run: bool
) -> None:
    with hosts.start(invocation.socket) as group:
        if not dry_run:
            group.origin.call(rollback.mark_attempt, override.project_folder(selection.files))
        group.connect_project(selection)
        group.origin.call(steps.check_as_plain, group.source.options, selection, hosts.user_environment())
        group.origin.call(steps.check_name, options, selection.name)
        _deploy(invocation, group, Deployment(group, options), dry_run=dry_run)


def _deploy(
    invocation: Invocation, group: hosts.Group, deployment: Deployment, *, dry_run: bool, **more: object
) -> None:
    name = group.project.name
    if dry_run:
        lines = [f"{host}: {step}" for host, step in deployment.describe()]
        result: Record = {"steps": lines}
    else:
        deployment.run()
        lines = [_describe_result(name, *each) for each in deployment.starting.items()]
        result = {
            "hosts": [{"host": host, "services": names} for host, names in deployment.starting.items()],
            "revision": deployment.revisions.number,
            **more,
        }
    group.disconnect()  # the workers' last lines come first
    invocation.emit({"project": name} | result, lambda: lines)
    if not dry_run:
        closedports.warn_about(invocation.client, project=name)


def _up_on_this_host(
    invocation: Invocation, selection: Selection, options: UpOptions, *, dry_run: bool
) -> None:
    client = invocation.client
    me = host_name(invocation, changing=not dry_run)
    command, remembered = selection.locate()
    override.check_loader_is_used(command)

    def read() -> hosts.Source:
        placed = placement.read(command.folder / placement.FILE, me)
        return hosts.Source(command, remembered, networks.read_project(command), placed, {})

    def check(source: hosts.Source) -> plan.Plan:
        if not os.geteuid():  # only root can read the files and revisions
            _check_revision(client, me, source, selection, options)
            mountclasses.check(client, me, source.project, source.placement, all_hosts=False)
        made = checks.make_plan(client, me, source.project, source.placement, options)
        renames.check(command, source.project, options, selection.name)
        return made

    source = read()
    project = source.project
    plaincompose.check(command, remembered, selection, dict(os.environ))
    checks.check_options(project, options)
    if dry_run:
        made = check(source)
        lines = inputmounts.describe({} if os.geteuid() else inputmounts.classify(project, made.placement))
        lines += dryrun.describe_plan(command, made, plan.plan_load_balancing(client, made), options)
        invocation.emit({"project": project.name, "host": me, "steps": lines}, lambda: lines)
        return
    with lock.hold(project.name, options.timeout) as has_waited:
        made = check(read() if has_waited else source)  # the other command may have replaced the files
        dockercli.print_dns_setup_note(client)
        interrupts.treat_signals_as_ctrl_c()
        if images.provide_local_images(command, made, options):
            with contextlib.redirect_stderr(io.StringIO()):  # the warnings have been shown
                # The volumes may have changed.
                made = checks.make_plan(client, me, made.project, made.placement, options)
        Rollout(client, command, made, options).run(remembered)
    said = _describe_result(project.name, me, made.starting())
    invocation.emit({"project": project.name, "host": me, "services": made.starting()}, lambda: [said])
    closedports.warn_about(client, project=project.name)


def _check_revision(client: Client, me: str, now: hosts.Source, given: Selection, options: UpOptions) -> None:
    """Raise Failed if `up` on this host alone would undo the revision that `up --all` has deployed."""
    name = now.project.name
    numbers = {host: each.number for host, each in survey.query_hosts(client, name).revisions().items()}
    latest = max(numbers, key=numbers.__getitem__, default=me)
    if me in numbers and numbers[me] < numbers[latest] and not options.overwrite:
        raise data.refusal(
            f"this host lacks revision {numbers[latest]}",
            f"to get it, run: meshctl compose fetch {latest}",
            "to run this folder's files instead, add: --overwrite .",
        )
    if recent := snapshots.recent_sources(name):
        now = now._replace(variables=inputs.find_variables(now.command, hosts.user_environment()))
        for number, last in recent.items():
            needed = last._replace(variables=references.unmatched(now.command, last.variables))
            conflicts.check_settings(number, needed, now, given, options.unset)


def _describe_result(project: str, host: str, services: list[str]) -> str:
    return f"{project} on {host}: {format_names(services) or 'no service is placed here'}"


@compose.command("rollback")
@project_options
@click.argument("number", metavar="[REVISION]", type=click.IntRange(1), required=False)
@deployment_options
@click.option("--keep-placement", is_flag=True, help="Leave the services on the hosts that they have now.")
@repeatable_option(
    "--keep", type=PATH, metavar="PATH", text="Leave a mount or environment file as it is now."
)
@click.pass_context
def roll_back(ctx: click.Context, /, dry_run: bool, **flags: Any) -> None:
    """Undo a failed deployment, or go back to a revision.

    It deploys the last complete revision's files, variables and images to all hosts as a new revision, and
    removes the services that were added since. It restores no data and runs no job, but Compose runs the
    services' hooks.

    If the last deployment was complete, it refuses unless you name a revision. So a script may run it after
    any failure of `up --all`.
    """
    options = _up_options(flags | {"all_hosts": True, "remove_orphans": True, "skip_jobs": True})
    choice = rollback.Choice(*(flags[name] for name in rollback.Choice._fields))
    with hosts.start(ctx.obj.socket) as group:
        restored = rollback.restore(group, Selection.of(ctx), choice)
        deployment = Deployment(group, options, restored)
        try:
            _deploy(ctx.obj, group, deployment, dry_run=dry_run, rewritten=restored.rewritten)
        finally:
            if deployment.revisions.holders and restored.rewritten:
                note(f"rewritten or deleted on this host: {abbreviate_names(restored.rewritten, 30)}")


@compose.command()
@project_options
@click.argument("host", type=WORD)
@OVERWRITE
@click.pass_context
def fetch(ctx: click.Context, /, host: str, overwrite: tuple[str, ...], **_: Any) -> None:
    """Get another host's revision and edited files.

    Run this when `up --all` says that this host is behind, or that a file has changed on HOST. It keeps this
    host's own edits, and changes no container. In an empty folder, name the project with --project-name.
    """
    with hosts.start(ctx.obj.socket) as group:
        name, lines = fetching.fetch(group, Selection.of(ctx), host, overwrite, LOCK_S)
    nothing = f"{host} has nothing new in the files and mounts that were deployed to it"
    ctx.obj.emit({"project": name, "steps": lines}, lambda: lines or [nothing])


compose.add_command(ps.ps)
compose.add_command(logs.logs)
compose.add_command(execute.execute)


@compose.command()
@project_options
@ALL_HOSTS
@click.pass_context
def down(ctx: click.Context, /, all_hosts: bool, **_: Any) -> None:
    """Remove the project, from this host or from all.

    Without --all, it removes only this host's part. All volumes are kept.

    The last host also removes the project's networks and load-balanced services from the cluster. A network
    stays if it is encrypted or has a policy. After that, `docker compose up` runs the whole project on one
    host again.
    """
    if all_hosts:
        with hosts.connect(ctx.obj.socket, Selection.of(ctx)) as group:
            group.origin.call(steps.check_name, UpOptions(), Selection.of(ctx).name)
            parts = [{"host": host, "removed": names} for host, names in take_down(group, LOCK_S).items()]
        ctx.obj.emit({"project": group.project.name, "hosts": parts}, list)
        return
    me = host_name(ctx.obj, changing=True)
    command = Selection.of(ctx).locate()[0]
    project = command.read()
    renames.check(command, project, UpOptions(), Selection.of(ctx).name)
    with lock.hold(project.name, LOCK_S):
        removed = [each["name"] for each in teardown.down(ctx.obj.client, me, command, project)]
    ctx.obj.emit({"project": project.name, "host": me, "removed": removed}, list)


@compose.command()
@project_options
@click.argument("services", metavar="[SERVICE]...", nargs=-1, type=WORD)
@click.pass_context
def forget(ctx: click.Context, /, services: tuple[str, ...], **_: Any) -> None:
    """Forget where a finished project's data is. No data is deleted.

    Run this on any one host, after `down` on all. It covers the named services, or else all of them. With
    --project-name, the project's files are not needed. Without services, it also removes this host's
    revisions.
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
