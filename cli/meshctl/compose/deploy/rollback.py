"""Chooses the revision to roll back to, and refuses to replace a file that another program has renewed."""

import hashlib
import os
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

import msgspec

from meshctl.compose.deploy import conflicts, envfiles, snapshots
from meshctl.compose.deploy.snapshots import Snapshot
from meshctl.compose.files import history, inputcopies, inputfiles, inputmounts, manifest
from meshctl.compose.files.inputs import PEM, Inputs, add_mount
from meshctl.compose.files.selection import Selection
from meshctl.compose.local import lock
from meshctl.compose.model import placement, revision
from meshctl.compose.model.data import refusal
from meshctl.compose.model.paths import moved
from meshctl.compose.model.placement import format_names
from meshctl.compose.model.revision import History, Revision
from meshctl.compose.remote import hosts
from meshctl.compose.remote.hosts import Group, Source
from meshctl.compose.remote.session import Session, operation
from meshctl.errors import Failed
from meshctl.report import note, warn
from meshctl.table import abbreviate_names


class Choice(NamedTuple):
    """The options of `rollback`."""

    number: int | None
    keep_placement: bool
    keep: tuple[str, ...]
    overwrite: tuple[str, ...]


class Restored(NamedTuple):
    """The revision that a rollback deploys."""

    number: int | None  # as the user has given it
    target: Revision
    source: Source
    inputs: Inputs
    rewritten: list[str]  # the origin's files that it writes or deletes


def restore(group: Group, selection: Selection, choice: Choice) -> Restored:
    """Connect to the hosts of the revision to roll back to. Raises Failed."""
    name, folder = group.origin.call(hosts.find_project, selection, os.getcwd(), hosts.user_environment())
    restored = group.origin.call(load_revision, name, folder, choice)
    group.source = restored.source
    group.connect_others(optional=False)
    target = restored.target
    if target.jobs_since:
        warn(
            f"the job {format_names(target.jobs_since)} has run since revision {target.number}; "
            "its changes to your data stay, and the old version must work with them"
        )
    return restored


def choose(project: str, kept: History, number: int | None) -> Revision:
    """Return the revision with a number, or else the one that has failed to be replaced. Raises Failed."""
    if not kept:
        raise refusal(
            f"this host has no revision of {project}", "meshctl compose ps shows the hosts that have one"
        )
    latest = kept[-1]
    if number is not None:
        target = next((each for each in kept if each.number == number), None)
        what = f"{project} has no revision {number}"
    else:
        target = revision.rollback_target(kept)
        what = f"{project} has no earlier good revision"
        if latest.is_complete:  # the command that has failed may have changed nothing
            what = f"revision {latest.number} is complete, so there is no failed deployment to undo"
        elif latest.restores:
            what = f"revision {latest.number} is an incomplete rollback to revision {latest.restores}"
    if not target:
        listed = ", ".join(f"{each.number}{'' if each.is_complete else ' (failed)'}" for each in kept)
        raise refusal(what, f"to deploy a kept revision, add its number: {listed}")
    return target


@operation
def mark_attempt(_session: Session, folder: Path) -> None:
    """Record that `up --all` has started in a folder. The mark stays if it fails before it has a revision."""
    lock.FOLDER.mkdir(mode=0o700, exist_ok=True)
    attempt_mark(folder).touch()


def attempt_mark(folder: Path) -> Path:
    """Return the path of a folder's mark."""
    return lock.FOLDER / f"{hashlib.sha256(bytes(folder.resolve())).hexdigest()[:16]}.attempt.lock"


@operation
def load_revision(session: Session, project: str, folder: Path, choice: Choice) -> Restored:
    """Read a revision from this host's store, and use its project from now on."""
    kept = history.read(project)
    target = choose(project, kept, choice.number)
    if choice.number is None and attempt_mark(folder).exists():  # the incomplete one may run well by now
        raise refusal(
            "the last `up --all` has failed before it made a revision, so it has left nothing to undo",
            f"to undo the earlier, incomplete revision {kept[-1].number}, add the number {target.number}",
        )
    if not (snapshot := snapshots.read(project, target.id)):
        holders = format_names({*target.hosts, target.origin})
        hint = f"only {holders} got them, and `down` keeps only those of the last complete revision"
        raise refusal(f"this host lacks the files of revision {target.number}", hint)
    former = snapshot.source.project.folder
    if former.resolve() != folder.resolve() and not (former / placement.FILE).exists():
        what = f"revision {target.number} was deployed from {former}, which is gone"
        raise refusal(what, "give the folder that name again, or check out the project there")
    latest = (snapshots.read(project, kept[-1].id) or snapshot).inputs
    deployed = latest.moved_to(str(former))
    # Another checkout has the same files at the same relative paths, also above the project's folder.
    for path, entry in latest.files.items():
        deployed.files.setdefault(os.path.normpath(former / os.path.relpath(path, latest.folder)), entry)
    _check_unsaved_mounts(target, kept[-1], choice.keep, envfiles.find(snapshot.inputs, deployed))
    if envfiles.protect(snapshot.inputs, deployed, choice.keep, choice.overwrite):
        hosts.set_project(session, snapshot.source)  # for its exported variables
        snapshot = snapshot._replace(source=envfiles.resolve(*snapshot))
    running = deployed.digests() | kept[-1].content.files
    _keep_files(snapshot, choice, running, {*target.fetched_since, *manifest.read(project).fetched})
    note(f"rolling back to revision {target.number}")
    source, inputs = _with_placement(session, snapshot, folder) if choice.keep_placement else snapshot
    hosts.set_project(session, source)
    changes = inputcopies.plan_changes(inputs, manifest.locate(project, folder))
    rewritten = sorted(each.name for each in changes if each.changes_files)
    return Restored(choice.number, target, source, inputs, rewritten)


def _check_unsaved_mounts(target: Revision, latest: Revision, keep: Collection[str], files: set[str]) -> None:
    """Raise Failed if the target lacks a mount's files, because the mount was not yet copied."""
    folder = target.content.folder
    paths = {name: os.path.normpath(Path(folder, name)) for name in target.content.mounts}
    known = {*paths.values(), *files, str(Path(folder, ".env"))}
    for each in keep:
        if len(others := conflicts.unconfirmed(known, folder, [each])) == len(known):
            what = f"--keep {each} names no mount or environment file of revision {target.number}"
            raise refusal(what, f"choose from: {format_names(others)}")
    unsaved = (
        paths[name]
        for name, kind in target.content.mounts.items()
        if kind != inputmounts.COPIED == latest.content.mounts.get(name)
    )
    if names := conflicts.unconfirmed(unsaved, folder, keep):
        raise refusal(
            f"revision {target.number} has no copy of {format_names(names)}",
            f"restore the files yourself if they should change, and add: {conflicts.flags(names, '--keep')}",
        )


def _keep_files(snapshot: Snapshot, choice: Choice, latest: dict[str, str], fetched: Collection[str]) -> None:
    """Take today's version of the mounts in --keep. Raises Failed if another one may have been renewed."""
    source, inputs = snapshot
    folder = Path(inputs.folder)
    before = inputs.digests()
    replaced = {key for key, digest in latest.items() if before.get(key, digest) != digest}
    projects = (each for name, each in manifest.read_all().items() if name != source.project.name)
    shared = {path for each in projects for path in each.digests}
    unsure = set()
    single: dict[str, set[str]] = {}  # the services of each changed mount of one file
    copied = msgspec.structs.replace(source.placement, copy=(*inputs.mounts,))
    for mount in inputmounts.find(source.project, copied):
        path = str(mount.path)
        now = Inputs(inputs.folder, team_gid=inputs.team_gid)
        if path in inputs.mounts:
            add_mount(now, mount)
        changed = {key: now.files[key] for key, digest in now.digests().items() if digest != before.get(key)}
        root = inputmounts.resolve(mount.path, folder)
        # After a checkout, only the other hosts may have the renewed file.
        lost = {key: inputs.files[key] for key in replaced - changed.keys() if Path(key).is_relative_to(root)}
        for key, each in (changed | lost).items():
            is_private = key in inputs.secrets | now.secrets or each.content.startswith(PEM)
            is_beside = mount.store.is_relative and root == mount.path and key not in shared
            is_in_checkout = folder in Path(key).parents or is_beside
            if is_private or each.is_rewritable or key in fetched or not is_in_checkout:
                unsure.add(path)
        if (changed or lost) and not mount.path.is_dir():
            single[path] = mount.store.users
        if conflicts.unconfirmed([path], inputs.folder, choice.keep):
            continue
        if lost:
            raise refusal(f"{path} lacks the deployed version", "copy it from another host or folder")
        if now.files:
            others = {key: each for key, each in inputs.files.items() if not Path(key).is_relative_to(root)}
            inputs.files = now.files | others | changed
            inputs.secrets |= now.secrets
    # A key and its certificate may be mounted separately, and must not end up with different versions.
    paired = {user for path in unsure for user in single.get(path, ())}
    unsure.update(path for path, users in single.items() if users & paired)
    if names := conflicts.unconfirmed(unsure, inputs.folder, (*choice.keep, *choice.overwrite)):
        raise refusal(
            f"{format_names(names)} has changed since that revision, and another program may have renewed it",
            f"to leave a mount as it is, add: {conflicts.flags_for('--keep', names)}",
            f"to roll it back too, add: {conflicts.flags(names)}",
        )


def _with_placement(session: Session, snapshot: Snapshot, folder: Path) -> Snapshot:
    source, inputs = snapshot
    path = folder / placement.FILE
    now = placement.read(path, session.me)
    old = source.placement
    if (now.per_host, now.copy, now.data) != (old.per_host, old.copy, old.data):
        what = "the placement now gives the mounts other classes"
        raise refusal(what, "restore per_host, copy and data in it, or omit --keep-placement")
    for each in {path, inputmounts.resolve(path, folder)}:
        key = moved(str(each), str(folder), inputs.folder)
        if (entry := inputfiles.read(each, folder)) and key in inputs.files:
            inputs.files[key] = entry
    return Snapshot(source._replace(placement=now), inputs)


@operation
def check_rewritten_files(session: Session, kept: History, overwrite: tuple[str, ...]) -> None:
    """Raise Failed if new code would be deployed with a file that a rollback has rewritten or deleted."""
    folder = session.project.folder.resolve()
    tree = next((each for each in (folder, *folder.parents) if (each / ".git").exists()), None)
    has_code = tree or any("build" in each for each in session.project.services.values())
    if not has_code or kept[-1].content.folder != session.inputs.folder:
        return
    index = (tree / ".git/index").read_bytes() if tree and (tree / ".git/index").is_file() else b""
    undone = next((each for each in reversed(kept) if not each.restores), kept[0]).content.files
    stale = set()
    for path, _ in undone.items() ^ kept[-1].content.files.items():
        entry = session.inputs.files.get(path)
        is_same = (entry and entry.digest) == kept[-1].content.files.get(path)
        name = os.path.relpath(folder / os.path.relpath(path, session.inputs.folder), tree)
        if is_same and (entry or not os.path.lexists(path)) and not _git_agrees(index, name, entry):
            stale.add(path)
    if names := conflicts.unconfirmed(stale, session.inputs.folder, overwrite):
        raise Failed(
            f"a rollback has rewritten or deleted {abbreviate_names(names)}; no container was changed",
            "restore the current version, as with `git checkout -- FILE`, or delete a file that is obsolete\n"
            f"to deploy the rolled-back version, add: {conflicts.flags(names)}",
        )


def _git_agrees(index: bytes, name: str, entry: inputfiles.Entry | None) -> bool:
    """Return whether Git's index has a file's content, or also lacks the file. Root must not run Git."""
    # In versions 2 and 3, an entry ends with the blob's hash, the name's length and the name.
    ending = len(name.encode()).to_bytes(2) + name.encode() + b"\0"
    if not entry:
        return index[7:8] in (b"\2", b"\3") and ending not in index
    blob = b"blob %d\0%b" % (len(entry.content), entry.content)
    return hashlib.sha1(blob, usedforsecurity=False).digest() + ending in index
