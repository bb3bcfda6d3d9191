"""Digests the content of a mount, so that a container's view of it can be compared with the origin's."""

import hashlib
import os
import stat
from collections.abc import Collection, Iterator, Set
from pathlib import Path

from meshctl.compose.files import inputdigests, inputmounts
from meshctl.compose.model import data
from meshctl.compose.model.data import DataMount
from meshctl.compose.model.paths import PLACEHOLDER_FILES
from meshctl.compose.model.placement import Placement
from meshctl.compose.model.project import Compose, Project

Tree = dict[str, str]  # the digests of files and links, by their paths in a mount; "" is the mount itself
Trees = dict[str, Tree]  # by the mount's path in the container
IGNORED = (".git", *PLACEHOLDER_FILES)  # hosts may differ in these


def by_service(
    command: Compose, project: Project, placement: Placement, copied: Collection[str]
) -> dict[str, Trees]:
    """Digest each service's inline configs and secrets, and its mounts of the ``copied`` paths."""
    found: dict[str, Trees] = {}
    for service in project.services:
        texts = inputdigests.inline_texts(command, project, service).items()
        found[service] = {
            target: {"": hashlib.sha256(text.encode()).hexdigest()} for target, text in texts if text.strip()
        }
    trees: dict[Path, Tree] = {}
    for store in (each for each in data.mounts_and_files(project) if str(each.path) in copied):
        for service, target in store.mounted:
            path = source(project, store, service, target)
            if path not in trees:
                trees[path] = read(path, own_paths(project, placement, path))
            found[service][target] = trees[path]
    return found


def source(project: Project, store: DataMount, service: str, target: str) -> Path:
    """Return the host's path that a service mounts at ``target``."""
    return Path(str(store.path), data.mount_settings(project.services[service], target)["subpath"])


def own_paths(project: Project, placement: Placement, mount: Path) -> set[str]:
    """Return the paths in a mount of which each host has its own."""
    root = inputmounts.resolve(mount, project.folder)
    named = inputmounts.named_paths(project, placement.per_host)
    return {f"/{each.relative_to(root)}" for each in named if root in each.parents}


def read(mount: Path, skipped: Set[str] = frozenset()) -> Tree:
    """Digest a file, or all below a folder. Raises OSError."""
    return dict(_digests(str(mount), "", skipped))


def _digests(mount: str, name: str, skipped: Set[str]) -> Iterator[tuple[str, str]]:
    path = mount + name
    mode = os.stat(path, follow_symlinks=not name).st_mode
    if stat.S_ISDIR(mode):
        for child in os.listdir(path):
            if child not in IGNORED and f"{name}/{child}" not in skipped:
                yield from _digests(mount, f"{name}/{child}", skipped)
    elif stat.S_ISLNK(mode):
        yield name, f"link {os.readlink(path)!r}"
    elif stat.S_ISREG(mode):
        digest = hashlib.sha256()
        with open(path, "rb", buffering=0) as file:
            while chunk := file.read(1 << 16):
                digest.update(chunk)
        yield name, digest.hexdigest()
