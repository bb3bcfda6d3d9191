"""Refuses a deployment that would undo a revision, lose an edit or delete a secret. No I/O.

As in Git, a host's manifest is the base to which its files are compared.
"""

import os
import shlex
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from meshctl.compose.files import inputmounts
from meshctl.compose.files.inputedits import Edits, display_name
from meshctl.compose.files.inputmounts import is_within
from meshctl.compose.files.inputs import Inputs
from meshctl.compose.files.manifest import Manifest
from meshctl.compose.model.data import refusal
from meshctl.compose.model.placement import Placement
from meshctl.compose.model.project import Project
from meshctl.report import note
from meshctl.table import abbreviate_names

FLAGS_MAX = 5  # a hint names the folder instead of more files than this


def unconfirmed(paths: Iterable[str], folder: str, overwrite: Collection[str]) -> list[str]:
    """Return the names of the paths that --overwrite does not cover."""
    covered = [os.path.normpath(Path(folder, each)) for each in overwrite]
    return sorted(display_name(each, folder) for each in paths if not is_within(Path(each), covered))


def flags(names: list[str]) -> str:
    """Return the options that confirm these names."""
    if len(names) > FLAGS_MAX:
        inside = [each for each in names if not os.path.isabs(each)]
        names = [*([os.path.commonpath(inside) or "."] if inside else []), *filter(os.path.isabs, names)]
    return " ".join(
        f"--overwrite={each}" if each[0] == "-" else f"--overwrite {each}" for each in map(shlex.quote, names)
    )


def missed_paths(inputs: Inputs, base: Manifest, other: Manifest) -> set[str]:
    """Return the files that a revision unknown to the origin has changed, and that the origin would undo."""
    if not other.deployment or other.deployment in base.ids():
        return set()
    before = base.files()
    after = other.moved_to(inputs.folder).files()
    wanted = inputs.digests()
    return {path for path in before | after if after.get(path) not in (before.get(path), wanted.get(path))}


def check_edits(
    inputs: Inputs,
    edits: Mapping[str, Edits],
    seen: Collection[tuple[str, str]],
    overwrite: Collection[str],
    fetch: str = "",
) -> None:
    """Raise Failed if a host's edit would be lost. The origin has had the ``seen`` paths and digests.

    ``fetch`` is the command that gets an edit, if that would help.
    """
    harmless = {*seen, *inputs.digests().items()}
    found = {
        host: names
        for host, own in edits.items()
        if (names := unconfirmed({path for path, _ in own - harmless}, inputs.folder, overwrite))
    }
    if not found:
        return
    first, *others = (
        f"{host} has its own version of {abbreviate_names(names)}" for host, names in found.items()
    )
    raise refusal(
        f"{first}, which would be replaced or left behind",
        *(f"also, {each}" for each in others),
        *([f"to keep it, run: {fetch} {min(found)}"] if fetch else []),
        f"to give it up, add: {flags(sorted(set().union(*found.values())))}",
        "if each host should keep its own mounted file or folder, name that in the placement's per_host",
    )


def check_deletions(
    inputs: Inputs, base: Manifest, gone: set[str], overwrite: Collection[str], fetch: str
) -> None:
    """Raise Failed if a secret or a file that the project still names is ``gone`` from the origin."""
    lost = (gone & (base.secrets | inputs.missing)) | (inputs.missing & base.files().keys())
    if names := unconfirmed(lost, inputs.folder, overwrite):
        raise refusal(
            f"{abbreviate_names(names)} was deployed, but is now missing on this host",
            f"to get it back, run: {fetch}",
            f"if you have deleted it on purpose, add: {flags(names)}",
        )


def check_classes(inputs: Inputs, before: Mapping[str, str], project: Project, placement: Placement) -> None:
    """Raise Failed if a mount would no longer be copied, unless the placement says so."""
    declared = inputmounts.named_paths(project, placement.data)
    reasons = {each.name: f", because {each.why}" for each in inputs.uncopied}
    for name, kind in inputs.classes.items():
        if before.get(name, kind) == kind:
            continue
        is_declared = Path(os.path.normpath(project.folder / name)) in declared
        if (before[name], kind) == (inputmounts.COPIED, inputmounts.DATA) and not is_declared:
            raise refusal(
                f"{name} has been copied so far, but would now count as data{reasons.get(name, '')}",
                f'to go on copying it, add "{name}" to `copy` in the placement',
                f'to leave it with its service, add "{name}" to `data`',
            )
        note(f"mount {name} was {before[name]}, and is now {kind}")
