"""Makes a host's copies of a project's inputs equal to the origin's, without losing a file."""

import contextlib
import itertools
import os
import shlex
import stat
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from meshctl import dockercli
from meshctl.compose.files import inputfiles, inputmounts, override, references
from meshctl.compose.files.inputfiles import Entry, Manifest
from meshctl.compose.files.inputmounts import is_within
from meshctl.compose.files.inputs import Inputs
from meshctl.compose.model import data
from meshctl.compose.model.data import refusal
from meshctl.compose.model.paths import has_files
from meshctl.compose.model.placement import format_names
from meshctl.compose.model.plan import Plan
from meshctl.compose.model.project import Project
from meshctl.errors import Failed, os_error_text
from meshctl.listing import Record
from meshctl.report import warn
from meshctl.table import abbreviate_names

PER_HOST = 'if each host should keep its own, add "{}" to per_host in placement.toml'
REPEAT = "repeat the command to deploy the new version"


class Change(NamedTuple):
    """A path at which this host differs from the inputs."""

    path: Path
    name: str  # the path for messages
    present: Entry | None
    wanted: Entry | None
    deployed: str | None  # the digest in the manifest

    @property
    def discards_content(self) -> bool:
        """Whether a file or link is replaced or removed."""
        return bool(
            self.present and not self.present.is_folder and self.present.digest != _digest(self.wanted)
        )

    @property
    def changes_files(self) -> bool:
        """Whether a file or link is added, replaced or removed."""
        has_file = any(each and not each.is_folder for each in (self.present, self.wanted))
        return has_file and _digest(self.present) != _digest(self.wanted)

    @property
    def discards_edit(self) -> bool:
        """Whether content is discarded that no deployment has put here."""
        return self.discards_content and _digest(self.present) != self.deployed

    def __str__(self) -> str:
        if _digest(self.present) == _digest(self.wanted):
            return f"set the mode and owner of {self.name}"
        backup = ", and back up this host's own version" if self.discards_edit else ""
        return f"{'copy' if self.wanted else 'remove'} {self.name}{backup}"


def check(inputs: Inputs, plan: Plan, *, is_origin: bool) -> list[str]:
    """Describe what ``install`` would do. Raises Failed if it must not run."""
    manifest = inputfiles.read_manifest(plan.project.name)
    changes = _plan_changes(inputs, manifest, is_origin=is_origin)
    if not is_origin:
        if inputs.folder not in manifest.digests:
            _check_same_project(plan.project, [each.path for each in changes if each.discards_edit])
        _check_written_paths(inputs, plan, changes)
        _check_no_data_is_replaced(inputs, changes)
        _check_uncopied(inputs, plan)
        warn(*_warnings(inputs, changes))
    return [str(each) for each in changes if each.present or not (each.wanted and each.wanted.is_folder)]


def install(inputs: Inputs, project: Project, *, is_origin: bool) -> None:
    """Write the inputs that differ, and remove those that the origin has deleted. Raises Failed."""
    changes = _plan_changes(inputs, inputfiles.read_manifest(project.name), is_origin=is_origin)
    edits = time.strftime(f"edited-%Y%m%d-%H%M%S-{os.getpid()}")
    try:
        for change in changes:
            if change.present and change.discards_edit:
                copy = inputfiles.back_up(project.name, edits, change.path, change.present)
                warn(f"this host had its own version of {change.name}, which is saved as {copy}")
            elif change.present and change.discards_content:
                with contextlib.suppress(IsADirectoryError, NotADirectoryError, FileExistsError):
                    inputfiles.back_up(project.name, override.PREVIOUS_INPUTS, change.path, change.present)
            if change.wanted:
                inputfiles.write(change.path, change.wanted, change.present)
            elif change.discards_content:
                change.path.unlink()
            elif not any(change.path.iterdir()):
                change.path.rmdir()
        inputfiles.write_manifest(project.name, {path: each.digest for path, each in inputs.files.items()})
    except OSError as error:
        where = Path(error.filename).parent if error.filename else project.folder
        what = f"the files in {where} cannot be written: {os_error_text(error)}; no container was changed"
        raise Failed(what, "correct that, and repeat the command") from None


def require_unchanged(inputs: Inputs) -> None:
    """Raise Failed if a file that Compose reads has been edited since ``install``."""
    folder = Path(inputs.folder)
    links = {path for path, each in inputs.files.items() if stat.S_ISLNK(each.mode) and not each.is_mounted}
    edited = _forbidden_files(inputs)
    for path in inputs.compose_reads | links:
        if _digest(inputfiles.read(Path(path), folder)) != inputs.files[path].digest:
            edited.add(path)
    if edited:
        raise Failed(f"{format_names(edited)} was edited during the deployment", REPEAT)


def _plan_changes(inputs: Inputs, manifest: Manifest, *, is_origin: bool) -> list[Change]:
    """Return the changes in the order in which to make them. Raises Failed."""
    folder = Path(inputs.folder)
    changes = []
    for key in (*sorted(_obsolete_paths(inputs, manifest), reverse=True), *sorted(inputs.files)):
        path = Path(key)
        name = str(path.relative_to(folder)) if folder in path.parents else key
        present = inputfiles.read(path, folder)
        change = Change(path, name, present, inputs.files.get(key), manifest.digests.get(key))
        if not _is_needed(change):
            continue
        if is_origin and (
            manifest.deployment == inputs.last_deployment or _digest(present) != change.deployed
        ):
            if change.wanted and change.wanted.is_rewritable:
                continue
            raise Failed(f"{name} was edited during the deployment; no container was changed", REPEAT)
        _check_replaceable(change, inputs)
        changes.append(change)
    return changes


def _obsolete_paths(inputs: Inputs, manifest: Manifest) -> set[str]:
    folder = Path(inputs.folder)
    found = _forbidden_files(inputs)
    for path in map(Path, manifest.digests.keys() - inputs.files.keys()):
        is_deleted = is_within(path, inputs.mirrored) and not is_within(path, inputs.per_host)
        if is_deleted and folder in path.parents and inputmounts.resolve(path.parent, folder) == path.parent:
            found.add(str(path))
    return found


def _forbidden_files(inputs: Inputs) -> set[str]:
    return {
        each for each in inputs.forbidden if os.path.isfile(each) and not override.is_loader_path(Path(each))
    }


def _is_needed(change: Change) -> bool:
    present = change.present
    wanted = change.wanted
    if not present or not wanted:
        return present is not wanted
    if wanted.is_rewritable and wanted.digest == change.deployed and not present.is_folder:
        return False  # the origin has nothing new, so keep what the service has written
    if present.digest != wanted.digest:
        return True
    if wanted.is_folder and not wanted.is_mounted:
        return False
    return present.mode != wanted.mode or (present.uid, present.gid) != wanted.local_owner(present)


def _check_replaceable(change: Change, inputs: Inputs) -> None:
    """Raise Failed if something is in an input's way."""
    path = change.path
    folder = Path(inputs.folder)
    if change.discards_edit and is_within(path, inputs.per_host - {inputs.folder}):
        what = f"{path} differs on this host, and per_host covers it, but Compose needs it to be equal"
        raise refusal(what, "make the copies equal, or run meshctl compose up on each host, without --all")
    if not change.present or not change.wanted:
        return
    move = f"move it away on this host: mv {shlex.quote(str(path))} {shlex.quote(f'{path}.old')}"
    if change.wanted.is_folder and not change.present.is_folder:
        raise refusal(
            f"{path} should be a folder, but is a {'symbolic link' if path.is_symlink() else 'file'}", move
        )
    if change.present.is_folder and not change.wanted.is_folder and any(path.iterdir()):
        raise refusal(f"{path} should be a file or link, but is a folder with files", move)
    if folder not in path.parents and change.discards_content and (change.discards_edit or path.is_symlink()):
        what = f"{path} differs on this host, and is outside the project's folder"
        raise refusal(what, "copy it here yourself, or move it into the project's folder")


def _check_same_project(project: Project, replaced: list[Path]) -> None:
    """Raise Failed if a first deployment would replace the files of another application."""
    if not replaced:
        return
    label = "com.docker.compose.project"
    in_folder = f"--filter=label={label}.working_dir={project.folder}"
    names = dockercli.run_for_output(
        None, "ps", "--all", in_folder, f'--format={{{{.Label "{label}"}}}}'
    ).split()
    if project.name in names:
        return
    services = set[str]()
    for path in {*replaced} & {project.folder / name for name in override.BASES}:
        with contextlib.suppress(Failed, OSError):
            services.update(*(map(str, each.get("services") or ()) for each in references.read_yaml(path)))
    if names or (services and services.isdisjoint(project.services)):
        raise refusal(
            f"{project.folder} has another application on this host ({format_names({*names} or services)})",
            "move one of the two to another folder; if the other is finished, remove it",
        )


def _check_written_paths(inputs: Inputs, plan: Plan, changes: list[Change]) -> None:
    """Raise Failed if the inputs differ from files that a service may have written on this host."""
    never_data = inputs.compose_reads | inputs.forbidden
    for service, mount, root in _written_mounts(plan):
        below = [
            each for each in changes if each.path.is_relative_to(root) and str(each.path) not in never_data
        ]
        hints = ["copy the right version yourself, so that the hosts agree", PER_HOST.format(mount["source"])]
        if data.CONFIG_FILE.fullmatch(mount["target"]) and root.is_file():
            differs = any(each.discards_edit and each.wanted and each.wanted.is_rewritable for each in below)
            hints.append("if the service only reads it, mount it :ro")
        else:
            differs = any(each.changes_files for each in below)
            if is_within(root, inputs.mirrored) and _extra_files(inputs, root):
                differs = True
        if differs:
            raise refusal(
                f"{mount['source']} differs on this host, where {service} may have written to it", *hints
            )


def _written_mounts(plan: Plan) -> Iterator[tuple[str, Record, Path]]:
    """Yield the service, mount and path of this host's writable bind mounts that have files."""
    folder = plan.project.folder
    recorded = [each for each in plan.before.data.values() if each["host"] == plan.me]
    for writer in (*plan.before.started(plan.me), *recorded):
        for mount in writer["mounts"]:
            source = mount["source"]
            is_bind = source.startswith((".", "/")) and not data.HOST_PATH.fullmatch(source)
            if is_bind and has_files(folder / source):
                yield writer["service"], mount, inputmounts.resolve(folder / source, folder)


def _extra_files(inputs: Inputs, root: Path) -> set[str]:
    """Return this host's files at or below a path that the origin lacks."""
    paths = itertools.islice(inputmounts.walk(root, inputs.per_host), 2 * inputmounts.FILES_MAX)
    return {str(each) for each in paths if each.is_file()} - inputs.files.keys()


def _check_no_data_is_replaced(inputs: Inputs, changes: list[Change]) -> None:
    """Raise Failed if a mount that is configuration on the origin seems to be data on this host."""
    for source in sorted(inputs.mounts):
        root = inputmounts.resolve(Path(source), Path(inputs.folder))
        if any(each.discards_edit and each.path.is_relative_to(root) for each in changes):
            _, why = inputmounts.list_configuration(root, inputs.per_host)
            if why:
                what = f"{source} differs on this host, and is not replaced because {why}"
                raise refusal(what, "move it away if it is outdated", PER_HOST.format(source))


def _check_uncopied(inputs: Inputs, plan: Plan) -> None:
    """Raise Failed if a service of this host would lack files that are not copied."""
    for mount in inputs.uncopied:
        users = format_names(mount.users.intersection(plan.starting()))
        if not users or not mount.expected:
            continue
        what = f"{users} mounts {mount.name}, which is not copied because {mount.why}"
        hint = PER_HOST.format(mount.name)
        if missing := [each for each in mount.expected if each not in inputs.paths() and not has_files(each)]:
            raise refusal(
                f"{what}, and this host lacks {abbreviate_names(missing)}",
                "copy it here yourself, or mount only configuration from within the project's folder",
                hint,
            )
        warn(f"{what}, so this host's copy may differ; {hint}")


def _warnings(inputs: Inputs, changes: list[Change]) -> Iterator[str]:
    removed = {str(each.path) for each in changes}
    for root in sorted(inputs.mirrored):
        if extra := sorted(_extra_files(inputs, Path(root)) - removed):
            yield f"this host also has {abbreviate_names(extra)}; remove any such file that is outdated"
    for change in changes:
        entry = change.wanted
        if (
            entry
            and entry.needs_same_ids
            and (user := inputfiles.user_name(entry.uid)) not in ("", entry.user)
        ):
            yield f"{change.name} keeps uid {entry.uid} for its container; here, that is the user {user}"


def _digest(entry: Entry | None) -> str | None:
    return entry.digest if entry else None
