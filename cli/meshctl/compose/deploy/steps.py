"""The operations with which a worker carries out its host's part of `up --all` and `down --all`."""

import contextlib
import json
from enum import Enum
from pathlib import Path
from typing import NamedTuple

from meshctl import dockercli
from meshctl.compose.checks import checks, mountclasses, plaincompose, renames
from meshctl.compose.deploy import snapshots
from meshctl.compose.files import inputcopies, inputedits, inputs, manifest, mountdigests, override
from meshctl.compose.files.inputedits import Edits
from meshctl.compose.files.inputs import Inputs
from meshctl.compose.files.mountdigests import Trees
from meshctl.compose.files.selection import Selection
from meshctl.compose.local import dryrun, lock, teardown
from meshctl.compose.local.readback import Comparison
from meshctl.compose.local.rollout import Rollout
from meshctl.compose.model.placement import format_names
from meshctl.compose.model.plan import UpOptions, plan_load_balancing
from meshctl.compose.model.project import Compose
from meshctl.compose.model.revision import Digests
from meshctl.compose.remote.session import Session, operation
from meshctl.errors import Failed
from meshctl.listing import Record
from meshctl.report import note


class Role(Enum):
    """How a host relates to a deployment's files."""

    SOURCE = "source"  # they were read from its folder
    COPY = "copy"
    LEAVING = "leaving"  # it gets none


class HostPlan(NamedTuple):
    """What a host will do."""

    starting: list[str]
    takes_over: bool  # whether it must stop its containers to replace Docker's networks
    balanced: list[str]  # the services that will be load-balanced
    labels: dict[str, str]  # the generated labels of those
    edits: Edits  # those that would be replaced or left behind
    reconfigured: set[str]  # the services whose mounted files change
    # Descriptions for the user:
    copies: list[str]
    preparations: list[str]
    removals: list[str]


@operation
def collect_inputs(session: Session, variables: dict[str, str | None], options: UpOptions) -> Inputs:
    """Read the files that all hosts need."""
    override.check_loader_is_used(session.command)
    checks.check_options(session.project, options)
    mountclasses.check(session.client, session.me, session.project, session.placement, all_hosts=True)
    for job in filter(session.project.is_awaited_to_complete, sorted(session.project.enabled)):
        if len(hosts := session.placement.hosts(job)) > 1:
            note(f"the job {job} runs on {format_names(hosts)} in turn; to run it once, place it on one host")
    return inputs.collect(session.command, session.project, session.placement, variables)


@operation
def check_name(session: Session, options: UpOptions, given_name: str | None) -> None:
    """Raise Failed if the origin's folder has been deployed under another project name."""
    renames.check(session.command, session.project, options, given_name)


@operation
def check_as_plain(session: Session, remembered: Record, given: Selection, exported: dict[str, str]) -> None:
    """Raise Failed if the user's own `docker compose` would resolve another project."""
    plaincompose.check(session.command, remembered, given, exported)


@operation
def take_lock(session: Session, timeout: float) -> None:
    """Wait for other commands that change the project, and keep them out until this worker ends."""
    session.cleanup.enter_context(lock.hold(session.project.name, timeout))


@operation
def check_host(session: Session, incoming: Inputs, options: UpOptions, role: Role) -> HostPlan:
    """Make this host's plan. It changes nothing, and does not need the project's files."""
    client = session.client
    plan = checks.make_plan(
        client,
        session.me,
        session.project,
        session.placement,
        options,
        incoming.paths(),
        {*incoming.placeholders},
        _dropped_services(session),
    )
    session.plan = plan
    session.inputs = incoming
    session.rollout = Rollout(
        client, session.command, plan, options, lambda: inputcopies.require_unchanged(incoming)
    )
    removals = [*dryrun.describe_removals(plan)]
    edits: Edits = set()
    if role is not Role.SOURCE or not manifest.read_base(plan.project.name, plan.project.folder).deployment:
        edits.update(inputedits.left_behind(incoming, plan, is_leaving=role is Role.LEAVING).items())
    if role is Role.LEAVING:
        return HostPlan([], False, [], {}, edits, set(), [], [], removals)
    if role is Role.COPY:
        _check_compose_knows_the_keys(session)
    changes = inputcopies.check(incoming, plan, is_source=role is Role.SOURCE)
    edits |= {
        (str(each.path), each.present.digest) for each in changes if each.present and each.discards_edit
    }
    return HostPlan(
        plan.starting(),
        any(each.outdated for each in plan.networks.values()),
        [*filter(plan.wants_balancing, plan.starting())],
        {name: each.label for name, each in plan_load_balancing(client, plan).items()},
        edits,
        inputcopies.affected_services(incoming, changes),
        [str(each) for each in changes if each.present or not (each.wanted and each.wanted.is_folder)],
        [*dryrun.describe_preparations(plan)],
        removals,
    )


def _dropped_services(session: Session) -> set[str]:
    """Return the services that the user has deleted or disabled. Leaving out a --file does not delete any."""
    project = session.project
    return {
        name
        for last in snapshots.recent_sources(project.name).values()
        for name in last.project.enabled - project.enabled
        if name in project.services or {*last.command.files} <= {*session.command.files}
    }


def _check_compose_knows_the_keys(session: Session) -> None:
    """Raise Failed if this host's Compose is missing, or is older than the origin's and lacks a feature."""
    command = Compose(Path("/"), ("-",), session.project.name, ("/dev/null",))
    version = command.output("version", "--short").strip()
    try:
        command.output("config", "--no-consistency", text=json.dumps({"services": session.project.services}))
    except Failed as error:
        if "not allowed" in error.what:  # other errors may be due to files that have yet to be copied
            what = f"Compose {version} cannot run the project: {error.what}"
            raise Failed(what, "upgrade Compose on that host", unchanged=True) from None


@operation
def verify_inputs(session: Session) -> None:
    """Verify that Compose reads this host's files as it did on the origin."""
    for name, config in (session.command.config().get("services") or {}).items():
        if _variable_settings(config) != _variable_settings(session.project.services.get(name, {})):
            raise Failed(
                f"{name} would get another image, command or environment here; no container was changed",
                "compare docker compose config on the hosts, and set exported variables in .env instead",
            )


def _variable_settings(config: Record) -> tuple[object, ...]:
    variables = {name: value for name, value in config.get("environment", {}).items() if value is not None}
    return config.get("image"), config.get("command"), variables


@operation
def digest_mounts(session: Session) -> dict[str, Trees]:
    """Digest the files that each service must see, as they are on this host."""
    return mountdigests.by_service(session.command, session.project, session.placement, session.inputs.mounts)


@operation
def prepare_host(session: Session, remembered: Record, images: Digests, files: dict[str, Trees]) -> None:
    """Create the networks and the generated files, and note what the containers must have."""
    dockercli.print_dns_setup_note(session.client)
    session.rollout.prepare(remembered, Comparison(session.plan, images, files))


@operation
def verify_containers(session: Session) -> None:
    """Raise Failed if one of this host's containers differs from the project or the origin's files."""
    session.rollout.verify()


@operation
def prepare_to_leave(session: Session, remembered: Record) -> None:
    """Keep plain Compose from starting the services that this host gives up."""
    session.is_deploying = True
    session.rollout.prepare_to_leave(remembered)


@operation
def reset_jobs(session: Session, jobs: set[str]) -> None:
    """Replace the containers of changed jobs, but do not run them."""
    session.rollout.reset(jobs)


@operation
def make_room(session: Session, services: set[str]) -> None:
    """Remove the old containers that would keep services from starting."""
    session.rollout.make_room(services)


@operation
def start_services(session: Session, services: set[str], updated: set[str]) -> set[str]:
    """Start or update services after others were ``updated``. Return those that were restarted or moved."""
    before = session.plan.before
    moved = {
        name
        for host in before.hosts
        for name in services & before.running(host) - before.running(session.me)
        if not session.plan.wants_balancing(name)
    }
    return session.rollout.start_in_order(sorted(services), updated) | moved


@operation
def retire_services(session: Session, services: set[str] | None) -> None:
    """Remove the containers that these services have left behind, or with None all such and the orphans."""
    session.rollout.retire(services)
    if services is None:
        session.rollout.wait_until_published()


@operation
def stop_services(session: Session, services: set[str]) -> None:
    """Stop services that have containers on this host."""
    _command_for_containers(session).run("stop", *sorted(services))


@operation
def remove_part(session: Session) -> list[str]:
    """Remove this host's part of the project, and return the names of its containers."""
    removed = teardown.remove_part(
        session.client, session.me, _command_for_containers(session), session.project
    )
    return [each["name"] for each in removed]


@operation
def remove_from_cluster(session: Session, foreign: set[str]) -> None:
    """Remove the project's networks and load-balanced services."""
    teardown.remove_from_cluster(session.client, session.me, session.project, foreign)


def _command_for_containers(session: Session) -> Compose:
    """Return a command with the project's files, or if this host's do not match, one that needs no files."""
    command = session.command._replace(name=session.project.name)
    with contextlib.suppress(Failed, OSError):
        if session.project.enabled <= command.config().get("services", {}).keys():
            return command
    return Compose(command.folder if command.folder.is_dir() else Path("/"), name=command.name)
