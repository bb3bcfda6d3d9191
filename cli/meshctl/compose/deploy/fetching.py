"""Brings another host's revision and edits into this host's folder, for `meshctl compose fetch`."""

import contextlib
import os
from pathlib import Path
from typing import NamedTuple

import msgspec

from meshctl.compose.deploy import conflicts
from meshctl.compose.deploy.revisions import Snapshot
from meshctl.compose.files import history, inputcopies, inputedits, inputfiles, manifest, override
from meshctl.compose.files.inputcopies import Change
from meshctl.compose.files.inputfiles import Entry
from meshctl.compose.files.inputmounts import is_within
from meshctl.compose.files.manifest import Manifest
from meshctl.compose.files.selection import Selection
from meshctl.compose.local import lock
from meshctl.compose.model import placement, revision
from meshctl.compose.model.data import refusal
from meshctl.compose.model.paths import has_files
from meshctl.compose.model.revision import History
from meshctl.compose.remote import hosts
from meshctl.compose.remote.hosts import Group
from meshctl.compose.remote.session import Session, operation
from meshctl.errors import Failed
from meshctl.table import abbreviate_names


class Offer(NamedTuple):
    """A host's version of a project."""

    host: str
    manifest: Manifest
    kept: History
    snapshot: bytes
    files: dict[str, Entry]  # by path: those of its revision, with its edits
    needed: set[str]  # the paths without which the project does not work
    loader: dict[str, Entry]  # it has the remembered options


def fetch(
    group: Group, selection: Selection, host: str, overwrite: tuple[str, ...], timeout: float
) -> tuple[str, list[str]]:
    """Fetch from a host. Return the project's name and the changes. Raises Failed."""
    origin = group.origin
    name, folder = origin.call(hosts.find_project, selection, os.getcwd(), hosts.user_environment())
    if host != origin.name:
        members = origin.call(hosts.find_members, [host])
        group.connect_members(members, origin.call(read_destinations, folder), folder, optional=False)
    offer = group.connections[host].call(read_offer, name, folder, timeout)
    return name, origin.call(merge_offer, name, folder, offer, overwrite, timeout)


@operation
def read_destinations(session: Session, folder: Path) -> dict[str, str]:
    """Return the placement's ssh destinations, if this host has one."""
    with contextlib.suppress(Failed):
        return placement.read(folder / placement.FILE, session.me).ssh
    return {}


@operation
def read_offer(session: Session, project: str, folder: Path, timeout: float) -> Offer:
    """Read this host's version of a project."""
    with lock.hold(project, timeout):
        last = manifest.read(project)
        if not last.deployment:
            hint = f"copy the files that you need from {folder} there yourself"
            raise refusal(f"`up --all` has never deployed {project} to that host", hint)
        folder = Path(last.folder)
        content = history.read_snapshot(project, last.deployment)
        saved = Snapshot.decode(content)
        files = dict(saved.inputs.files) if saved else {}
        edits = inputedits.find(last, last.mounts, saved.inputs.per_host if saved else ())
        for path in {*last.digests, *edits, *(str(one) for each in edits for one in Path(each).parents)}:
            if (path in edits or path not in files) and (entry := inputfiles.read(Path(path), folder)):
                entry.is_mounted = (
                    files[path].is_mounted if path in files else is_within(Path(path), last.mounts)
                )
                files[path] = entry
        needed = {*saved.inputs.compose_reads, *saved.inputs.mounts} if saved else {str(folder / ".env")}
        loaders = {
            each.name: inputfiles.read(each, folder) for each in override.generated_loader_files(folder)
        }
        loader = {name: entry for name, entry in loaders.items() if entry}
        is_own = override.deployed_project(folder) == project
        return Offer(
            session.me,
            last,
            history.read(project),
            content,
            files,
            needed | last.secrets,
            loader if is_own else {},
        )


@operation
def merge_offer(
    session: Session, project: str, folder: Path, offer: Offer, overwrite: tuple[str, ...], timeout: float
) -> list[str]:
    """Apply another host's changes to this host's files, and describe them."""
    with lock.hold(project, timeout):
        base = manifest.read_base(project, folder)
        theirs = offer.manifest.moved_to(str(folder))
        is_news = theirs.deployment not in base.ids()
        changes, lost, fetched = _plan_merge(base, offer, folder)
        if names := conflicts.unconfirmed(lost, str(folder), overwrite):
            raise refusal(
                f"{abbreviate_names(names)} has changed on both hosts",
                f"to take the other host's version and back up this one, add: {conflicts.flags(names)}",
                "to keep this host's version, give the same options to meshctl compose up --all",
            )
        inputcopies.apply(project, changes)
        if is_news:
            _adopt_revision(project, folder, offer)
        merged = msgspec.structs.replace(
            theirs if is_news else base,
            ancestors=base.ids() + theirs.ids(),
            mounts=base.mounts,
            fetched=base.fetched | ({} if offer.host == session.me else fetched),
        )
        manifest.write(project, merged)
    lines = [str(each) for each in changes if each.changes_files]
    return lines + [f"this folder has revision {each.number}" for each in offer.kept[-1:] if is_news]


def _plan_merge(base: Manifest, offer: Offer, folder: Path) -> tuple[list[Change], set[str], dict[str, str]]:
    """Return the changes to this host's files, the conflicting paths, and the other host's edits."""
    theirs = offer.manifest.moved_to(str(folder))
    files = {offer.manifest.moved_path(path, str(folder)): entry for path, entry in offer.files.items()}
    needed = {offer.manifest.moved_path(path, str(folder)) for path in offer.needed}
    absent = [each for each in needed & base.digests.keys() if not has_files(each)]
    common = {}  # if neither revision includes the other, each difference may be this host's change
    if theirs.deployment in base.ids():
        common = theirs.digests
    elif base.deployment in theirs.ids():
        common = base.digests
    changes = []
    lost = set()
    for key in sorted(files.keys() | (common or base.digests).keys()):
        path = Path(key)
        wanted = files.get(key)
        present = inputfiles.read(path, folder)
        change = Change(path, inputedits.display_name(key, str(folder)), present, wanted, common.get(key))
        if not wanted:
            is_taken = change.discards_content and folder in path.parents
        elif wanted.is_folder:
            is_taken = not present
        else:
            is_taken = change.changes_files and (wanted.digest != common.get(key) or is_within(path, absent))
        if is_taken:
            changes.append(change)
            if present and change.discards_edit and present.digest != base.fetched.get(key):
                lost.add(key)
    edits = {key: each.digest for key, each in files.items() if each.digest != theirs.digests.get(key)}
    return changes, lost, edits


def _adopt_revision(project: str, folder: Path, offer: Offer) -> None:
    if kept := revision.newest([history.read(project), offer.kept]):
        history.write(project, kept)
        history.write_snapshot(project, offer.manifest.deployment, offer.snapshot)
    for name, entry in offer.loader.items():
        if override.is_loader_path(folder / name) or not (folder / name).exists():
            inputfiles.write(folder / name, entry, inputfiles.read(folder / name, folder))
