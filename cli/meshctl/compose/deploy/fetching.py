"""Brings another host's revision and edits into this host's folder, for `meshctl compose fetch`."""

import contextlib
import os
import stat
from pathlib import Path
from typing import NamedTuple

import msgspec

from meshctl.compose.deploy import conflicts, snapshots
from meshctl.compose.deploy.snapshots import Snapshot
from meshctl.compose.files import (
    history,
    inputcopies,
    inputedits,
    inputfiles,
    inputmounts,
    manifest,
    override,
)
from meshctl.compose.files.inputcopies import Change
from meshctl.compose.files.inputfiles import Entry
from meshctl.compose.files.inputmounts import is_within
from meshctl.compose.files.inputs import Inputs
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
    """A host's version of a project. Its paths are those of the host that fetches it."""

    host: str
    manifest: Manifest
    kept: History
    snapshot: Snapshot | None
    inputs: Inputs  # those of its revision, with its edits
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
    """Read this host's version of a project, for a host that has it in ``folder``."""
    with lock.hold(project, timeout):
        last = manifest.locate(project, folder)
        if not last.deployment:
            hint = f"copy the files that you need from {folder} there yourself"
            raise refusal(f"`up --all` has never deployed {project} to that host", hint)
        saved = snapshots.read(project, last.deployment)
        # Release 0.2.2161 has saved no snapshot.
        inputs = Inputs(last.folder, secrets={*last.files()}, mirrored={last.folder})
        inputs = saved.inputs.moved_to(last.folder) if saved else inputs
        inputs.files = _with_edits(inputs, last)
        own = Path(last.folder)
        loaders = override.generated_loader_files(own) if override.deployed_project(own) == project else []
        return Offer(
            session.me,
            last.moved_to(str(folder)),
            history.read(project),
            saved,
            inputs.moved_to(str(folder)),
            {each.name: entry for each in loaders if (entry := inputfiles.read(each, own))},
        )


def _with_edits(inputs: Inputs, last: Manifest) -> dict[str, Entry]:
    folder = Path(last.folder)
    edited = {*inputedits.find(last, inputs.mounts, inputs.per_host), *inputcopies.forbidden_files(inputs)}
    targets = (inputmounts.resolve(Path(each), folder) for each in edited)  # a renewal may be a new link
    edited |= {str(each) for each in targets if folder in each.parents}
    files = dict(inputs.files)
    for path in {*last.digests, *edited, *(str(one) for each in edited for one in Path(each).parents)}:
        if (path in edited or path not in files) and (entry := inputfiles.read(Path(path), folder)):
            entry.is_mounted = (
                files[path].is_mounted if path in files else is_within(Path(path), inputs.mounts)
            )
            files[path] = entry
    return files


@operation
def merge_offer(
    session: Session, project: str, folder: Path, offer: Offer, overwrite: tuple[str, ...], timeout: float
) -> list[str]:
    """Apply another host's changes to this host's files, and describe them."""
    with lock.hold(project, timeout):
        base = manifest.read_base(project, folder)
        theirs = offer.manifest
        is_news = theirs.deployment not in base.ids()
        changes = _plan_merge(base, offer, folder)
        lost = [
            str(each.path)
            for each in changes
            if each.present
            and each.discards_edit
            and (offer.host, each.present.digest) != base.fetched.get(str(each.path))
        ]
        if names := conflicts.unconfirmed(lost, str(folder), overwrite):
            raise refusal(
                f"{abbreviate_names(names)} has changed on both hosts",
                f"to take the other host's version and back up this one, add: {conflicts.flags(names)}",
                "to keep this host's version, give the same options to meshctl compose up --all",
            )
        inputcopies.check_secrets_stay_private(offer.inputs)
        inputcopies.apply(project, changes)
        edits = {
            key: (offer.host, each.digest)
            for key, each in offer.inputs.files.items()
            if each.digest != theirs.digests.get(key)
        }
        if is_news:
            _adopt_revision(project, folder, offer)
        merged = msgspec.structs.replace(
            theirs if is_news else base,
            ancestors=base.ids() + theirs.ids(),
            mounts=base.mounts,
            undeclared=base.undeclared,
            fetched=base.fetched | ({} if offer.host == session.me else edits),
        )
        manifest.write(project, merged)
    lines = [str(each) for each in changes if each.changes_files]
    return lines + [f"this folder has revision {each.number}" for each in offer.kept[-1:] if is_news]


def _plan_merge(base: Manifest, offer: Offer, folder: Path) -> list[Change]:
    """Return the changes that bring in what the other host has changed since the common revision."""
    theirs = offer.manifest
    common = dict(base.digests.items() & theirs.digests.items())
    if theirs.deployment in base.ids():
        common = theirs.digests
    elif base.deployment in theirs.ids():
        common = base.digests
    inputs = offer.inputs
    needed = {path for path, each in inputs.files.items() if stat.S_ISLNK(each.mode) and not each.is_mounted}
    needed.update(inputs.compose_reads, inputs.mounts, inputs.secrets)
    # If one of those is gone, as after `git clean`, the other missing files are hardly deliberate either.
    has_lost_files = not all(map(has_files, needed & base.digests.keys()))
    changes = []
    for key in sorted(offer.inputs.files.keys() | base.digests.keys() | common.keys()):
        path = Path(key)
        wanted = offer.inputs.files.get(key)
        present = inputfiles.read(path, folder)
        change = Change(path, inputedits.display_name(key, str(folder)), present, wanted, common.get(key))
        if not wanted:
            is_mirrored = is_within(path, inputs.mirrored | inputs.forbidden)
            if key in common and change.discards_content and is_mirrored and inputs.may_delete(path):
                changes.append(change)
        elif not present:
            if has_lost_files or wanted.digest != common.get(key) or _has_news_below(path, offer, common):
                changes.append(change)
        elif present.digest == wanted.digest:
            if path.is_relative_to(folder) and (closed := present.no_more_open_than(wanted)):
                changes.append(change._replace(wanted=closed))
        elif wanted.digest != common.get(key) and not wanted.is_folder:
            changes.append(change)
    return changes


def _has_news_below(path: Path, offer: Offer, common: dict[str, str]) -> bool:
    return any(
        path in Path(key).parents and each.digest != common.get(key)
        for key, each in offer.inputs.files.items()
    )


def _adopt_revision(project: str, folder: Path, offer: Offer) -> None:
    if kept := revision.newest([history.read(project), offer.kept]):
        history.write(project, kept)
    if offer.snapshot:
        snapshots.write(project, offer.manifest.deployment, offer.snapshot)
    for name, entry in offer.loader.items():
        if override.is_loader_path(folder / name) or not (folder / name).exists():
            inputfiles.write(folder / name, entry, inputfiles.read(folder / name, folder))
