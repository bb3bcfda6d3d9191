"""Refuses a deployment that would undo a revision, lose an edit, or drop a secret or setting. No I/O.

As in Git, a host's manifest is the base to which its files are compared.
"""

import os
import shlex
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from meshctl.compose.files import override
from meshctl.compose.files.inputedits import Edits, display_name
from meshctl.compose.files.inputmounts import is_within
from meshctl.compose.files.inputs import Inputs
from meshctl.compose.files.manifest import Manifest
from meshctl.compose.files.selection import Selection
from meshctl.compose.model.data import refusal
from meshctl.compose.remote.hosts import Source
from meshctl.table import abbreviate_names

FLAGS_MAX = 5  # a hint names the folder instead of more files than this
# Compose's own variables that choose the project's files and services.
SELECTING = ("COMPOSE_FILE", "COMPOSE_ENV_FILES", "COMPOSE_PROFILES")


def unconfirmed(paths: Iterable[str], folder: str, overwrite: Collection[str]) -> list[str]:
    """Return the names of the paths that --overwrite does not cover."""
    covered = [os.path.normpath(Path(folder, each)) for each in overwrite]
    return sorted(display_name(each, folder) for each in paths if not is_within(Path(each), covered))


def flags(names: list[str], option: str = "--overwrite") -> str:
    """Return the options that confirm these names."""
    if len(names) > FLAGS_MAX:
        inside = [each for each in names if not os.path.isabs(each)]
        names = [*([os.path.commonpath(inside) or "."] if inside else []), *filter(os.path.isabs, names)]
    return flags_for(option, names)


def flags_for(option: str, values: Iterable[str]) -> str:
    """Return an option once for each value."""
    return " ".join(f"{option}{'=' if each[0] == '-' else ' '}{each}" for each in map(shlex.quote, values))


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
    keep: str,
) -> None:
    """Raise Failed if a host's edit would be lost. The origin has had the ``seen`` paths and digests.

    ``keep`` says how to keep the edit of the host ``{}``.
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
        keep.format(min(found)),
        f"to give it up, add: {flags(sorted(set().union(*found.values())))}",
        "if each host should keep its own mounted file or folder, name that in the placement's per_host",
    )


def check_deletions(
    inputs: Inputs, base: Manifest, gone: set[str], overwrite: Collection[str], fetch: str
) -> None:
    """Raise Failed if a secret or a file that the project still names is ``gone`` from the origin."""
    overrides = {str(Path(inputs.folder, each)) for each in override.OVERRIDES}
    added = {digest for path, digest in inputs.digests().items() if path not in base.digests}
    secrets = {path for path in base.secrets if base.digests.get(path) not in added}  # the others are renamed
    lost = (gone & (secrets | inputs.missing | overrides)) | (inputs.missing & base.files().keys())
    # The other hosts would go on using their copies of a mount.
    mounts = lost & inputs.missing & {os.path.normpath(Path(inputs.folder, each)) for each in inputs.classes}
    if names := unconfirmed(mounts, inputs.folder, ()) or unconfirmed(lost, inputs.folder, overwrite):
        remedy = "remove its mount, or name it in per_host" if mounts else f"add: {flags(names)}"
        raise refusal(
            f"{abbreviate_names(names)} was deployed, but is now missing on this host",
            f"to get it back, run: {fetch}",
            f"if you have deleted it on purpose, {remedy}",
        )


def check_settings(number: int, last: Source, now: Source, given: Selection, unset: Collection[str]) -> None:
    """Raise Failed if the command lacks an option or an exported variable that revision ``number`` had."""
    missing = []
    hints = []
    for key, option in (("files", "--file"), ("env_files", "--env-file")):
        paths = last.options.get(key)
        if paths and paths != now.options.get(key) and not getattr(given, key):
            missing.append(flags_for(option, paths))
            hints.append(f"to use the same files, add: {missing[-1]}\nfor other files, give another {option}")
    used = {*now.variables, *SELECTING} - {*unset}
    exported = {name: value for name, value in last.variables.items() if name in used and value is not None}
    variables = [
        name
        for name, value in exported.items()
        if now.variables.get(name) != value and not now.variables.get(name)
    ]
    # A --profile also replaces those in COMPOSE_PROFILES.
    stopping = (last.project.enabled & now.project.services.keys()) - now.project.enabled
    needed = (now.project.services[name].get("profiles", ()) for name in stopping)
    is_changed = {*last.command.profiles} != {*now.command.profiles}
    profiles = sorted({each[0] for each in needed if is_changed and each and {*unset}.isdisjoint(each)})
    if variables:
        missing.append(f"the exported variable {', '.join(variables)}")
        hints.append(
            "export each variable again; sudo passes one on only with its option --preserve-env=NAME"
        )
    if profiles:
        missing.append(flags_for("--profile", profiles))
        hints.append(f"to keep {abbreviate_names(sorted(stopping))} running, add: {missing[-1]}")
    if variables or profiles:
        hints.append(f"to deploy without them, add: {flags_for('--unset', variables + profiles)}")
    if missing:
        raise refusal(
            f"revision {number} was deployed with {' and '.join(missing)}, which this command lacks", *hints
        )
