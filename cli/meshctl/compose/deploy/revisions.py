"""Compares a deployment with the hosts' revisions, records it as a new one, and finds one to roll back to."""

import hashlib
import os
import secrets
import time
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec

from meshctl.compose.deploy import conflicts
from meshctl.compose.deploy.imageplan import Request
from meshctl.compose.files import history, inputcopies, inputfiles, manifest
from meshctl.compose.files.inputedits import Edits
from meshctl.compose.files.inputs import Inputs
from meshctl.compose.files.manifest import Manifest
from meshctl.compose.files.selection import Selection
from meshctl.compose.local import interrupts
from meshctl.compose.model import placement, revision
from meshctl.compose.model.data import refusal
from meshctl.compose.model.placement import format_names
from meshctl.compose.model.plan import UpOptions
from meshctl.compose.model.revision import Content, Digests, History, Revision
from meshctl.compose.remote import hosts
from meshctl.compose.remote import session as protocol
from meshctl.compose.remote.connection import Connection, on_each
from meshctl.compose.remote.hosts import Group, Source
from meshctl.compose.remote.session import Session, operation
from meshctl.report import note, warn
from meshctl.table import abbreviate_names


class Snapshot(NamedTuple):
    """All that a rollback needs of a revision. Hosts store it, so a new field in any part needs a default."""

    source: Source
    inputs: Inputs

    def encode(self) -> bytes:
        """Return the stored form."""
        return msgspec.msgpack.encode(self, enc_hook=Path.__fspath__)

    @classmethod
    def decode(cls, content: bytes) -> "Snapshot | None":
        """Read the stored form, unless it is missing or damaged."""
        try:
            found: Snapshot = protocol.convert(msgspec.msgpack.decode(content), cls)
        except (msgspec.DecodeError, TypeError):
            return None
        return found


class Restored(NamedTuple):
    """The revision that a rollback deploys."""

    target: Revision
    source: Source
    inputs: Inputs


class Base(NamedTuple):
    """The revision on which the origin's files are based."""

    manifest: Manifest
    gone: set[str]  # the paths in it that no longer exist
    seen: set[tuple[str, str]]  # the paths and digests that the origin has had, in any project


class Revisions:
    """The revisions of a project's hosts during one deployment."""

    def __init__(self, group: Group, inputs: Inputs, options: UpOptions, restored: Restored | None) -> None:
        self._group = group
        self._inputs = inputs
        self._options = options
        self._restored = restored
        self._base = group.origin.call(read_base)  # now, because the files have just been read
        name = group.source.options.get("name")
        self._meshctl = f"meshctl compose -p {name}" if name else "meshctl compose"  # for hints
        self._manifests: dict[str, Manifest] = {}
        self._history: History = []  # the newest of any host
        self._ancestors: list[str] = []
        self._known_images: set[str] = set()
        self._is_deployed = False  # whether a host has a container on the cluster's networks
        self._holders: list[Connection] = []  # the hosts that have the new revision
        self.number = 0  # the highest that any member knows, and after ``begin`` the new one

    def check_origin(self) -> None:
        """Raise Failed if the origin lacks a revision or a secret, or a mount would change its class."""
        group = self._group
        name = group.project.name
        states = on_each(group.connections.values(), lambda each: each.call(read_state, name))
        self._manifests = {host: state[0] for host, state in states.items()}
        self._history = revision.newest(state[1] for state in states.values())
        self._known_images = {
            digest
            for _, kept in states.values()
            for each in kept
            for digests in each.content.images.values()
            for digest in digests.values()
        }
        self._ancestors = [one for each in self._manifests.values() for one in each.ids()]
        self.number = self._history[-1].number if self._history else 0
        for host, (other, kept) in sorted(states.items(), key=lambda pair: -_last_number(pair[1][1])):
            if kept or not self._history:  # otherwise it has missed the first revision, and so is behind
                self._check_host(host, other, kept)
        self._check_other_members()
        if not self._restored:
            base = self._base
            me = group.origin.name
            # A deployment of 0.2.2161 has saved no copy on the origin.
            holder = me if states[me][1] else min(states.keys() - {me}, default=me)
            fetch = f"{self._meshctl} fetch {holder}"
            conflicts.check_deletions(self._inputs, base.manifest, base.gone, self._options.overwrite, fetch)
            before = self._history[-1].content.mounts if self._history else {}
            conflicts.check_classes(self._inputs, before, group.project, group.placement)

    def _check_host(self, host: str, other: Manifest, kept: History) -> None:
        base = self._base.manifest
        what = f"{host} has had another deployment than this folder, which may be older or newer"
        if kept and kept[-1].id == other.deployment:
            what = f"this folder lacks revision {kept[-1].number}, which {kept[-1].origin} has deployed"
        fetch = f"to get it, run: {self._meshctl} fetch {host}"
        if self._restored:
            if other.deployment not in ("", *base.ids()):
                raise refusal(what, fetch)
            return
        missed = conflicts.missed_paths(self._inputs, base, other)
        if not (names := conflicts.unconfirmed(missed, self._inputs.folder, self._options.overwrite)):
            return
        if host == self._group.origin.name and other.folder == base.folder:
            what = f"another deployment has just changed {abbreviate_names(names)}"
            raise refusal(what, "check the files, and repeat the command")
        raise refusal(
            f"{what}; they differ in {abbreviate_names(names)}",
            fetch,
            f"to deploy this folder's version instead, add: {conflicts.flags(names)}",
        )

    def _check_other_members(self) -> None:
        """Ask the daemons too, because a later revision may have left all the hosts that the origin knows."""
        group = self._group
        now = group.origin.call(hosts.survey_hosts, group.project.name)
        self._is_deployed = any(each["meshd"] for host in now.hosts for each in now.containers(host))
        for host, summary in now.revisions().items():
            if summary.number < self.number or summary.id in self._ancestors or host in group.connections:
                continue
            if "." not in self._options.overwrite:
                raise refusal(
                    f"this folder lacks revision {summary.number}, which {summary.origin} has deployed",
                    f"to get it, run: {self._meshctl} fetch {host}",
                    "to deploy this folder's files instead, add: --overwrite .",
                )
            self.number = summary.number
            self._ancestors.append(summary.id)

    def check_edits(self, edits: Mapping[str, Edits]) -> None:
        """Raise Failed if one of the hosts' edits would be lost without the user's word."""
        fetched = {} if self._restored else self._base.manifest.fetched
        seen = {*self._base.seen, *((path, digest) for path, (_, digest) in fetched.items())}
        fetch = "" if self._restored else f"{self._meshctl} fetch"
        conflicts.check_edits(self._inputs, edits, seen, self._options.overwrite, fetch)

    def image_request(self) -> Request:
        """Return the options and records that choose the images."""
        request = Request(self._options.build, self._options.pull, known=self._known_images)
        if self._restored:
            return request._replace(
                pull="missing", recorded=self._restored.target.content.images, is_rollback=True
            )
        if not self._history:
            return request
        latest = self._history[-1]
        behind = {
            host for host, each in self._manifests.items() if each.deployment and latest.id not in each.ids()
        }
        # The revision is outdated after `down` and `forget`, or if 0.2.2161 has deployed the project since.
        is_finished = not self._manifests[self._group.origin.name].deployment and not self._is_deployed
        if is_finished or all(latest.id not in each.ids() for each in self._manifests.values()):
            return request
        return request._replace(
            recorded=latest.content.images, is_binding=not latest.is_complete, behind=behind
        )

    def begin(self, images: Digests) -> None:
        """Make the new revision. A deployment that changes nothing continues the latest."""
        group = self._group
        source = group.source
        project = source.project
        settings = msgspec.json.encode((sorted(source.variables.items()), source.command.profiles))
        content = Content(
            self._inputs.folder,
            source.options,
            hashlib.sha256(settings).hexdigest(),
            {path: each.digest for path, each in self._inputs.files.items() if not each.is_folder},
            self._inputs.classes,
            {name: project.image(name) for name in project.services},
            images,
        )
        kept = self._history
        if not (kept and kept[-1].content == content and kept[-1].number == self.number):
            for each in kept:
                if self._restored:
                    each.is_undone |= each.number > self._restored.target.number
            self.number += 1
            now_ms = time.time_ns() // 1_000_000
            new = Revision(
                project.name,
                self.number,
                secrets.token_hex(8),
                group.origin.name,
                now_ms,
                sorted(group.placement.all_hosts()),
                content,
            )
            self._history = revision.extend(kept, new)

    def install(self, host: Connection, expendable: Edits, *, is_source: bool) -> None:
        """Give a host the revision and its files. Of its edits, only the ``expendable`` ones are replaced."""
        host.call(install_revision, self._history, self._ancestors, self._group.source, expendable, is_source)
        self._holders.append(host)

    def record_jobs(self, jobs: set[str]) -> None:
        """Record that jobs are about to run, because they may change data that earlier revisions need."""
        for each in self._history[:-1]:
            each.jobs_since |= jobs
        self._update()

    def complete(self) -> None:
        """Record that all services are ready."""
        self._history[-1].is_complete = True
        self._update()
        like = f", which restores revision {self._restored.target.number}" if self._restored else ""
        note(f"{self._group.project.name} is at revision {self.number}{like}")

    def _update(self) -> None:
        on_each(self._holders, lambda each: each.call(update_history, self._history))

    def way_out(self) -> str:
        """Say what to do after a failure."""
        repeat = "repeat the command to finish the deployment"
        if self._restored or not self._holders or self._history[-1].is_complete:
            return repeat
        if target := revision.rollback_target(self._history):
            return f"{repeat}, or go back to revision {target.number}: {self._meshctl} rollback"
        return f"{repeat}, or restore the former files first to go back"


def _last_number(kept: History) -> int:
    return kept[-1].number if kept else 0


def restore(group: Group, selection: Selection, number: int | None, *, keep_placement: bool) -> Restored:
    """Connect to the hosts of the revision to roll back to. Raises Failed."""
    name, folder = group.origin.call(hosts.find_project, selection, os.getcwd(), hosts.user_environment())
    restored = group.origin.call(load_revision, name, folder, number, keep_placement)
    group.source = restored.source
    group.connect_others(optional=False)
    target = restored.target
    if target.jobs_since:
        warn(
            f"the job {format_names(target.jobs_since)} has run since revision {target.number}; "
            "its changes to your data stay, and the old version must work with them"
        )
    return restored


@operation
def load_revision(
    session: Session, project: str, folder: Path, number: int | None, keep_placement: bool
) -> Restored:
    """Read a revision from this host's store, and use its project from now on."""
    kept = history.read(project)
    if not kept:
        raise refusal(
            f"this host has no revision of {project}", "meshctl compose ps shows the hosts that have one"
        )
    target = revision.rollback_target(kept)
    if number is not None:
        target = next((each for each in kept if each.number == number), None)
    if not target:
        what = "no earlier good revision" if number is None else f"no revision {number}"
        listed = ", ".join(f"{each.number}{'' if each.is_complete else ' (failed)'}" for each in kept)
        raise refusal(f"{project} has {what}", f"the kept revisions are: {listed}")
    if not (snapshot := Snapshot.decode(history.read_snapshot(project, target.id))):
        others = format_names({*target.hosts, target.origin} - {session.me})
        hint = (
            f"run the command on a host that has had it: {others}" if others else "restore the files yourself"
        )
        raise refusal(f"this host lacks the files of revision {target.number}", hint)
    if os.path.realpath(target.content.folder) != os.path.realpath(folder):
        what = f"revision {target.number} was deployed from {target.content.folder}"
        raise refusal(what, "run the command in that folder; if it has been renamed, give it that name again")
    state = "complete" if kept[-1].is_complete else "incomplete"
    note(f"revision {kept[-1].number} is {state}; rolling back to revision {target.number}")
    _keep_outside_files(snapshot.inputs)
    source, inputs = _with_current_placement(session, snapshot) if keep_placement else snapshot
    hosts.set_project(session, source)
    return Restored(target, source, inputs)


def _keep_outside_files(inputs: Inputs) -> None:
    """Take today's version of the files that other programs may own, such as a renewed certificate."""
    folder = Path(inputs.folder)
    for key, entry in inputs.files.items():
        present = None if Path(key).is_relative_to(folder) else inputfiles.read(Path(key), folder)
        if present and not present.is_folder and present.digest != entry.digest:
            warn(f"{key} is outside the project's folder, and is not rolled back")
            entry.content = present.content


def _with_current_placement(session: Session, snapshot: Snapshot) -> Snapshot:
    source, inputs = snapshot
    path = source.project.folder / placement.FILE
    now = placement.read(path, session.me)
    old = source.placement
    if (now.per_host, now.copy, now.data) != (old.per_host, old.copy, old.data):
        what = "the placement now gives the mounts other classes"
        raise refusal(what, "restore per_host, copy and data in it, or omit --keep-placement")
    for each in {path, path.resolve()}:
        if (entry := inputfiles.read(each, source.project.folder)) and str(each) in inputs.files:
            inputs.files[str(each)] = entry
    return Snapshot(source._replace(placement=now), inputs)


@operation
def read_state(_session: Session, project: str) -> tuple[Manifest, History]:
    """Return this host's manifest and revisions."""
    return manifest.read(project), history.read(project)


@operation
def read_base(session: Session) -> Base:
    """Return the revision on which the files in the project's folder are based."""
    folder = session.project.folder
    base = manifest.read_base(session.project.name, folder)
    # Several projects may share the folder.
    shared = [each for each in manifest.read_all().values() if each.folder == str(folder)]
    seen = {pair for each in (base, *shared) for pair in each.files().items()}
    return Base(base, {path for path in base.digests if not os.path.lexists(path)}, seen)


@operation
def install_revision(
    session: Session,
    kept: History,
    ancestors: list[str],
    source: Source,
    expendable: Edits,
    is_source: bool,
) -> None:
    """Write the files of the last of these revisions, and record that this host has them."""
    name = session.project.name
    inputs = session.inputs
    current = kept[-1]
    used = {path for path, users in inputs.mounts.items() if not users.isdisjoint(session.plan.local())}
    with interrupts.deferred():  # files that the manifest lacks would count as edits
        inputcopies.install(inputs, session.plan, expendable, is_source=is_source)
        history.write_snapshot(name, current.id, Snapshot(source, inputs).encode())
        history.write(name, kept)
        manifest.write(
            name, Manifest(current.id, inputs.digests(), inputs.folder, ancestors, inputs.secrets, used)
        )
    history.prune(name, kept)


@operation
def update_history(session: Session, kept: History) -> None:
    """Record a deployment's progress."""
    history.write(session.project.name, kept)
