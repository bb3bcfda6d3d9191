"""Makes a host's copies of a project's inputs equal to the origin's, without losing a file."""

import contextlib
import os
import shlex
import stat
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from meshctl.compose.files import inputedits, inputfiles, inputmounts, manifest, override
from meshctl.compose.files.inputfiles import Entry
from meshctl.compose.files.inputmounts import is_within
from meshctl.compose.files.inputs import Inputs
from meshctl.compose.files.manifest import Manifest
from meshctl.compose.model.data import refusal
from meshctl.compose.model.paths import is_empty_file
from meshctl.compose.model.placement import format_names
from meshctl.compose.model.plan import Plan
from meshctl.errors import Failed, os_error_text
from meshctl.report import warn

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


def check(inputs: Inputs, plan: Plan, *, is_source: bool) -> list[Change]:
    """Return the changes that give this host the inputs, unless it ``is_source`` of them. Raises Failed."""
    if is_source:
        _require_source_unchanged(inputs)
        return []
    changes = plan_changes(inputs, manifest.locate(plan.project.name, plan.project.folder))
    check_secrets_stay_private(inputs)
    warn(*_owner_warnings(changes))
    return changes


def install(inputs: Inputs, plan: Plan, expendable: inputedits.Edits, *, is_source: bool) -> None:
    """Write and remove inputs. Of this host's edits, only ``expendable`` digests may go. Raises Failed."""
    changes = []
    if is_source:
        _require_source_unchanged(inputs)
    else:
        changes = plan_changes(inputs, manifest.locate(plan.project.name, plan.project.folder))
    for change in changes:
        if change.discards_edit and (str(change.path), _digest(change.present)) not in expendable:
            raise Failed(f"{change.name} was edited during the deployment; no container was changed")
    apply(plan.project.name, changes)
    for key, placeholder in inputs.placeholders.items():
        if not placeholder.users.isdisjoint(plan.starting()) and not os.path.lexists(key):
            Path(key).parent.mkdir(parents=True, exist_ok=True)
            inputfiles.write(Path(key), placeholder.entry, None)


def apply(project: str, changes: list[Change]) -> None:
    """Make the changes, and back up each file that they discard. Raises Failed."""
    edits = time.strftime(f"edited-%Y%m%d-%H%M%S-{os.getpid()}")
    for change in changes:
        try:
            if change.present and change.discards_edit:
                copy = inputfiles.back_up(project, edits, change.path, change.present)
                warn(f"this host had its own version of {change.name}, which is saved as {copy}")
            elif change.present and change.discards_content:
                with contextlib.suppress(IsADirectoryError, NotADirectoryError, FileExistsError):
                    inputfiles.back_up(project, override.PREVIOUS_INPUTS, change.path, change.present)
            if change.wanted:
                inputfiles.write(change.path, change.wanted, change.present)
            elif change.discards_content:
                change.path.unlink()
            elif not any(change.path.iterdir()):
                change.path.rmdir()
        except OSError as error:
            what = f"{change.path} cannot be written: {os_error_text(error)}; no container was changed"
            raise Failed(what, "correct that, and repeat the command") from None


def affected_services(inputs: Inputs, changes: list[Change]) -> set[str]:
    """Return the services in whose mounts a file changes."""
    paths = [each.path for each in changes if each.changes_files]
    found = set()
    for source, users in inputs.mounts.items():
        root = inputmounts.resolve(Path(source), Path(inputs.folder))
        if any(each.is_relative_to(root) for each in paths):
            found |= users
    return found


def require_unchanged(inputs: Inputs) -> None:
    """Raise Failed if a file that Compose reads has been edited since ``install``."""
    links = {path for path, each in inputs.files.items() if stat.S_ISLNK(each.mode) and not each.is_mounted}
    if edited := forbidden_files(inputs) | edited_files(inputs, inputs.compose_reads | links):
        raise Failed(f"{format_names(edited)} was edited during the deployment", REPEAT)


def _require_source_unchanged(inputs: Inputs) -> None:
    if edited := forbidden_files(inputs) | edited_files(inputs, inputs.files):
        hint = f"{REPEAT}; if a program keeps writing there, name the mount in the placement's `data`"
        raise Failed(f"{min(edited)} was edited during the deployment; no container was changed", hint)


def edited_files(inputs: Inputs, paths: Iterable[str]) -> set[str]:
    """Return those of the paths at which this host lacks the inputs' version."""
    folder = Path(inputs.folder)
    return {each for each in paths if inputfiles.read_digest(Path(each), folder) != inputs.files[each].digest}


def plan_changes(inputs: Inputs, last: Manifest) -> list[Change]:
    """Return the changes in order. Raises Failed."""
    folder = Path(inputs.folder)
    changes: list[Change] = []
    replaced: list[Path] = []  # the files and links that become folders
    for key in (*sorted(_obsolete_paths(inputs, last), reverse=True), *sorted(inputs.files)):
        path = Path(key)
        present = None if is_within(path, replaced) else inputfiles.read(path, folder)
        wanted = inputs.files.get(key)
        if present and wanted and present.is_folder and wanted.is_folder and not wanted.is_mounted:
            # A folder may protect a secret, so it gets no wider mode. Those above the project are not ours.
            wanted = present.no_more_open_than(wanted)
            if not wanted or not path.is_relative_to(folder):
                continue
        change = Change(
            path, inputedits.display_name(key, inputs.folder), present, wanted, last.digests.get(key)
        )
        if _is_needed(change):
            _check_replaceable(change, inputs, changes)
            replaced += [path] if wanted and wanted.is_folder and change.discards_content else []
            changes.append(change)
    return changes


def _obsolete_paths(inputs: Inputs, last: Manifest) -> set[str]:
    folder = Path(inputs.folder)
    found = forbidden_files(inputs)
    for path in map(Path, last.digests.keys() - inputs.files.keys()):
        is_deleted = is_within(path, inputs.mirrored) and inputs.may_delete(path)
        if is_deleted and inputmounts.resolve(path.parent, folder) == path.parent:
            found.add(str(path))
    for root in inputs.mirrored & inputs.files.keys():
        extra = inputedits.list_files(root, inputs.per_host) - inputs.files.keys()
        # In a writable folder, Docker creates an empty file on which to mount another.
        found.update(each for each in extra if not (inputs.files[root].is_rewritable and is_empty_file(each)))
    return found


def forbidden_files(inputs: Inputs) -> set[str]:
    """Return this host's files that Compose would load, and that the inputs lack."""
    return {
        each for each in inputs.forbidden if os.path.isfile(each) and not override.is_loader_path(Path(each))
    }


def _is_needed(change: Change) -> bool:
    present = change.present
    wanted = change.wanted
    if not present or not wanted:
        return present is not wanted
    if present.digest != wanted.digest:
        return True
    return present.mode != wanted.mode or (present.uid, present.gid) != wanted.local_owner(present)


def _check_replaceable(change: Change, inputs: Inputs, earlier: list[Change]) -> None:
    """Raise Failed if something is in an input's way."""
    path = change.path
    folder = Path(inputs.folder)
    if change.discards_edit and is_within(path, inputs.per_host - {inputs.folder}):
        what = f"{path} differs on this host, and per_host covers it, but Compose needs it to be equal"
        raise refusal(what, "make the copies equal, or run meshctl compose up on each host, without --all")
    if not change.present or not change.wanted:
        return
    move = f"move it away on this host: mv {shlex.quote(str(path))} {shlex.quote(f'{path}.old')}"
    if change.wanted.is_folder and change.discards_edit:
        raise refusal(
            f"{path} should be a folder, but is a {'symbolic link' if path.is_symlink() else 'file'}", move
        )
    stops_being_folder = change.present.is_folder and not change.wanted.is_folder
    if stops_being_folder and {*path.rglob("*")} - {each.path for each in earlier}:
        raise refusal(f"{path} should be a file or link, but is a folder with files", move)
    if folder not in path.parents and change.discards_content and path.is_symlink():
        what = f"{path} differs on this host, and is a symbolic link outside the project's folder"
        raise refusal(what, "copy it here yourself, or move it into the project's folder")


def check_secrets_stay_private(inputs: Inputs) -> None:
    """Raise Failed if only a folder above the project protects a secret, and that folder is open here."""

    def origin_mode(path: Path) -> int:
        return inputs.files[str(path)].mode if str(path) in inputs.files else 0o755

    def is_open(path: Path) -> bool:
        is_kept = path.exists() and not path.is_relative_to(inputs.folder)
        return bool((path.stat().st_mode if is_kept else origin_mode(path)) & stat.S_IXOTH)

    for path in map(Path, sorted(inputs.secrets & inputs.files.keys())):
        closed = [each for each in path.parents if not origin_mode(each) & stat.S_IXOTH]
        if closed and origin_mode(path) & stat.S_IROTH and all(map(is_open, path.parents)):
            raise refusal(
                f"all users of this host could read {path}, because {closed[0]} is open here",
                f"close that folder here, or on the other host run: chmod o= {shlex.quote(str(path.parent))}",
            )


def _owner_warnings(changes: list[Change]) -> Iterator[str]:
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
