"""Finds the project's files that have changed on this host since its last deployment."""

import itertools
import os
from collections.abc import Collection
from pathlib import Path

from meshctl.compose.files import inputfiles, inputmounts, manifest
from meshctl.compose.files.inputmounts import is_within
from meshctl.compose.files.inputs import Inputs
from meshctl.compose.files.manifest import Manifest
from meshctl.compose.model.data import refusal
from meshctl.compose.model.paths import PLACEHOLDER_FILES, moved
from meshctl.compose.model.plan import Plan

Edits = set[tuple[str, str]]  # paths and digests; a host with two folders may have two versions of a file


def find(last: Manifest, mounts: Collection[str], per_host: Collection[str]) -> dict[str, str]:
    """Return the digests of the edited inputs, and of the files that were added to these mounts."""
    folder = Path(last.folder)
    roots = (str(inputmounts.resolve(Path(each), folder)) for each in mounts)
    found = {}
    for path in {*last.files()}.union(*(list_files(root, per_host) for root in roots)):
        digest = inputfiles.read_digest(Path(path), folder)
        if digest and digest not in (last.digests.get(path), inputfiles.FOLDER_DIGEST):
            found[path] = digest
    return found


def left_behind(inputs: Inputs, plan: Plan, *, is_leaving: bool) -> dict[str, str]:
    """Return the edits that stay on the disk, but that no service would see any more, by their new paths."""
    last = manifest.locate(plan.project.name, plan.project.folder)
    if last.mounts and plan.before.containers(plan.me) and _has_vanished(last):
        raise refusal(
            f"this host's containers mount the project's files, but {last.folder} is missing",
            "if the folder has been renamed, give it that name, and restart the containers",
            "otherwise, make it an empty folder",
        )
    if is_leaving or last.folder != inputs.folder:
        found = find(last, last.mounts, inputs.per_host)
        return {moved(path, last.folder, inputs.folder): digest for path, digest in found.items()}
    leaving = {each["service"] for each in plan.leaving()}
    unused = [
        source
        for source, users in inputs.mounts.items()
        if users.isdisjoint(plan.local()) and (source in last.mounts or users & leaving)
    ]
    roots = [inputmounts.resolve(Path(each), Path(inputs.folder)) for each in unused]
    found = find(last, unused, inputs.per_host)
    return {path: digest for path, digest in found.items() if is_within(Path(path), roots)}


def _has_vanished(last: Manifest) -> bool:
    """Return whether the folder is missing, or has only the mount points that Docker recreates at a boot."""
    if not os.path.isdir(last.folder):
        return True
    return bool(os.listdir(last.folder)) and not any(map(os.path.isfile, last.files()))


def list_files(root: str, per_host: Collection[str]) -> set[str]:
    """Return this host's files at or below a path."""
    paths = itertools.islice(inputmounts.walk(Path(root), per_host), 2 * inputmounts.FILES_MAX)
    return {str(each) for each in paths if each.is_file() and each.name not in PLACEHOLDER_FILES}


def display_name(path: str, folder: str) -> str:
    """Return a path for messages: relative to the project's folder if it is in it."""
    return os.path.relpath(path, folder) if Path(folder) in Path(path).parents else path
