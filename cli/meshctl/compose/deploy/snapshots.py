"""Stores and reads a revision's files and variables."""

from pathlib import Path
from typing import NamedTuple

import msgspec

from meshctl.compose.files import history, inputfiles
from meshctl.compose.files.inputs import Inputs
from meshctl.compose.model import revision
from meshctl.compose.remote import session
from meshctl.compose.remote.hosts import Source
from meshctl.setup.files import replace_atomically


class Snapshot(NamedTuple):
    """All that a rollback needs of a revision. Hosts store it, so a new field in any part needs a default."""

    source: Source
    inputs: Inputs


def read(project: str, revision_id: str) -> Snapshot | None:
    """Return a revision's snapshot, unless this host lacks it. Raises Failed."""
    return inputfiles.read_state(
        project,
        f"{revision_id}.snapshot",
        lambda each: session.convert(msgspec.msgpack.decode(each), Snapshot),
    )


def write(project: str, revision_id: str, snapshot: Snapshot) -> None:
    """Save a revision's snapshot."""
    content = msgspec.msgpack.encode(snapshot, enc_hook=Path.__fspath__)
    replace_atomically(inputfiles.private_folder(project) / f"{revision_id}.snapshot", content, 0o600)


def sources(project: str) -> dict[str, Source]:
    """Return the project as it was in each revision whose snapshot this host has, by id. Raises Failed."""
    return {each.id: found.source for each in history.read(project) if (found := read(project, each.id))}


def recent_sources(project: str) -> dict[int, Source]:
    """Return those of the revisions whose containers may still run, by number. Raises Failed."""
    recent = revision.since_complete(history.read(project))
    return {each.number: found.source for each in recent if (found := read(project, each.id))}
