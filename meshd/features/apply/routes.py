"""The API's routes for `meshctl apply` and `meshctl export`, which run the features' sections."""

import hashlib
import re
from collections.abc import Callable
from contextlib import nullcontext
from typing import Annotated

import msgspec
import trio

from meshd.config import APPLY_FILE_MAX_BYTES
from meshd.errors import BadRequest, Conflict, MeshdError, NotFound
from meshd.features.apply import tables
from meshd.features.apply.output import TomlWriter
from meshd.features.apply.ownership import PIPE, ExtraChoice, ObjectKey, Ownership
from meshd.features.apply.section import ApplyStage, Difference, ManifestRunState
from meshd.features.apply.tables import TomlTable
from meshd.model import Short
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.clusterlock import ClusterLock
from meshd.system.agent.rollout import Rollout
from meshd.system.http.route import OFFLINE, RequestContext, Route, offline_hosts

FORMAT = 1
WAIT_S = 300.0  # the limit on waiting for `apply` on other hosts, which is half the timeout of meshctl
ATTEMPTS = 8
_EXPORT = "# meshctl export "  # and a digest of the export
_TOO_LARGE = f"is larger than {APPLY_FILE_MAX_BYTES >> 20} MiB"

NewRun = Callable[[Rollout, Ownership, bool], ManifestRunState]  # the last argument is ``prune``


class ApplyRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A TOML file, in base64. ``name`` is what error messages call it.

    ``path`` is any text that identifies the file, so that objects which are deleted from it are removed.
    ``extra`` applies to objects that the file lacks and whose origin is in doubt.
    """

    content: bytes
    name: Annotated[str, msgspec.Meta(min_length=1, max_length=255)] = "mesh.toml"
    dry_run: bool = False
    prune: bool = False
    path: Short = PIPE
    extra: ExtraChoice = "refuse"


class Applied(msgspec.Struct, frozen=True):
    """The changes that were made, or with ``dry_run`` would be. ``tests`` counts the tests that passed."""

    changes: list[Difference]
    tests: int
    dry_run: bool
    warnings: list[str]


class Exported(msgspec.Struct, frozen=True):
    """The text of a file for POST /v1/apply. ``warnings`` name exceeded limits and omitted objects."""

    toml: str
    warnings: list[str] = []


async def _apply_file(
    cluster: Cluster,
    new_run: NewRun,
    cluster_lock: ClusterLock,
    edit_lock: trio.Lock,
    call: RequestContext,
    body: ApplyRequest,
) -> Applied:
    """Make the networks, services, clients, DNS records and policy match a file."""
    if body.prune and body.extra == "keep":
        raise BadRequest("--prune cannot be combined with --keep-extra", "omit one of them", unchanged=True)
    offline = offline_hosts(cluster, call)

    def start() -> ManifestRunState:
        ownership = Ownership(cluster, body.path, "remove" if body.prune else body.extra)
        return new_run(Rollout(cluster, offline), ownership, body.prune)

    run = start()
    top = await trio.to_thread.run_sync(_read, run, body)
    async with nullcontext() if body.dry_run else cluster_lock.held("apply", WAIT_S), edit_lock:
        await cluster.peers.catch_up()  # an object that this host has not heard of could not be removed
        await _plan_changes(run, top)
        warnings = [*run.warnings, *run.ownership.warnings]
        if not body.dry_run:
            last = await _execute_with_retry(start, run, body)
            warnings = [*dict.fromkeys((*warnings, *last.warnings))]  # a step may repeat those of the plan
            if last.rollout.unconfirmed():  # the error takes the place of the list of changes
                warnings += map(_describe_change, run.differences())
            warnings = last.rollout.finish("the file is applied", warnings)
    if not top.values:
        warnings.append(f"{body.name} is empty")
    return Applied(
        run.differences(), run.tests_passed, body.dry_run, warnings + _omitted_object_warnings(run)
    )


def _describe_change(change: Difference) -> str:
    return f"done: {change.action} {change.kind} {change.name}: {change.detail}".removesuffix(": ")


def _read(run: ManifestRunState, body: ApplyRequest) -> TomlTable:
    """Have the sections parse a file, and return its top-level table. Raises BadRequest."""
    if len(body.content) > APPLY_FILE_MAX_BYTES:
        raise BadRequest(f"{body.name} {_TOO_LARGE}", unchanged=True)
    top = tables.read(body.name, body.content)
    if top.text("version", str(FORMAT)) != str(FORMAT):
        raise top.error(f"this version of meshd reads only version = {FORMAT}", "", "version")
    top.check_keys("version", *run.keys_under(""))
    if stamp := re.search(f"{_EXPORT}([0-9a-f]{{8}})", top.source.text):
        run.ownership.export = ObjectKey("", "export", stamp[1])
        run.ownership.listed.add(run.ownership.export)
    for section in run.sections:
        section.read(top)
    return top


async def _plan_changes(run: ManifestRunState, top: TomlTable) -> None:
    """Work out and validate all changes, without making any. Raises BadRequest, Conflict, Unavailable."""
    if run.prune and not top.values:
        what = f"{top.source.name}: the file is empty, so --prune would remove everything"
        raise Conflict(what, f"to do that, write: version = {FORMAT}", unchanged=True)
    run.ownership.load()
    run.rollout.settled = run.ownership.confirmed_digests()
    for section in run.sections:
        await section.fetch()
    for section in run.sections:
        section.load()
    for section in run.sections:
        await section.compare(top.source)
    run.ownership.check(top.source.name)
    for section in run.sections:
        await section.check(top.source)


async def _execute_with_retry(
    start: Callable[[], ManifestRunState], run: ManifestRunState, body: ApplyRequest
) -> ManifestRunState:
    """Make the changes, and plan again if a concurrent command got in their way. Return the last run."""
    attempts = 0
    while True:
        changes = run.differences()
        try:
            await _execute_changes(run)
            return run
        except (Conflict, NotFound) as error:
            attempts += 1
            try:
                run = start()
                await _plan_changes(run, await trio.to_thread.run_sync(_read, run, body))
            except MeshdError:
                raise error from None  # only this error says that the file was applied in part
            if attempts == ATTEMPTS or run.differences() == changes:
                raise


async def _execute_changes(run: ManifestRunState) -> None:
    """Make the changes, and have the hosts confirm them. If it raises MeshdError, some may have been made."""
    run.warnings.clear()
    steps = [section.steps() for section in run.sections] if run.differences() else []
    try:
        await run.rollout.commit(run.ownership.records_before_changes())
        for step in (each[stage] for stage in ApplyStage for each in steps if stage in each):
            await step()
        for section in run.sections:
            await section.confirm()
        if not run.rollout.unconfirmed():
            await run.rollout.commit(run.ownership.records_of_confirmation(run.rollout.digests))
        if not run.rollout.lagging():  # otherwise the next run must ask about the removals again
            await run.rollout.commit(run.ownership.records_after_changes())
    except MeshdError as error:
        error.what = f"{error.what}; the file may have been applied in part"
        error.partial = True
        error.unchanged = False
        again = "apply the file again to finish; --dry-run shows what is left"
        error.hint = f"{error.hint}; then {again}" if error.hint else again
        raise


async def _export_file(
    cluster: Cluster, new_run: NewRun, edit_lock: trio.Lock, call: RequestContext
) -> Exported:
    """Write the networks, services, clients, DNS records and policy as a file."""
    run = new_run(Rollout(cluster), Ownership(cluster), False)
    output = TomlWriter()
    for section in run.sections:
        await section.fetch()
    async with edit_lock:  # a running `apply` has temporary rules: don't export them
        for section in run.sections:
            section.load()
    for section in run.sections:
        await trio.to_thread.run_sync(section.export, output)
    tables_text = "".join(f"\n{block}\n" for block in output.blocks())
    digest = hashlib.blake2b(tables_text.encode(), digest_size=4).hexdigest()
    text = f"version = {FORMAT}\n{_EXPORT}{digest}\n{tables_text}"
    if len(text.encode()) > APPLY_FILE_MAX_BYTES:
        run.warnings.insert(0, f"the file {_TOO_LARGE}, which is the most that apply reads")
    return Exported(text, run.warnings + _omitted_object_warnings(run))


def _omitted_object_warnings(run: ManifestRunState) -> list[str]:
    return [text for section in run.sections for text in section.omissions()]


ROUTES = (
    Route("POST", "/v1/apply", _apply_file, "apply", (OFFLINE,)),
    Route("GET", "/v1/export", _export_file),
)
