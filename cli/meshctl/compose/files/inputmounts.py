"""Decides whether each mount is copied, is data, or is each host's own."""

import os
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from meshctl.compose.model import data
from meshctl.compose.model.data import DataMount
from meshctl.compose.model.placement import Placement
from meshctl.compose.model.project import Project

# A larger mount is not copied.
FILES_MAX = 32_000
SIZE_MAX_MIB = 256
COPIED, DATA, OWN = "copied", "data", "each host's own"  # the classes of mounts


class InputMount(NamedTuple):
    """A bind mount, config or secret that is read-only, or that the placement names in `copy`."""

    path: Path
    store: DataMount
    contents: list[Path]  # the path with its links resolved, and all below it; empty if missing or not copied
    obstacle: str = ""  # why it cannot be copied
    is_declared: bool = False  # whether the placement names it in `copy`


def find(project: Project, placement: Placement) -> Iterator[InputMount]:
    """Yield the mounts, except writable or declared data, and paths of which each host has its own."""
    per_host = named_paths(project, placement.per_host)
    copies = named_paths(project, placement.copy)
    declared = named_paths(project, placement.data)
    stores = [each for each in data.mounts_and_files(project) if each.path]
    stores = [each for each in stores if each.path in copies or not data.HOST_PATH.fullmatch(str(each.path))]
    written = [
        each for each in stores if each.path in declared or (each.written_at and each.path not in copies)
    ]
    for store in stores:
        path = Path(str(store.path))
        if store.kind == "volume" or store in written or is_within(path, per_host) or _is_socket(path):
            continue
        real = resolve(path, project.folder)
        is_declared = path in copies
        others = [each for each in written if not (is_declared and each.path in per_host)]
        contents: list[Path] = []
        may_be_outside = is_declared or (store.is_relative and real == path)
        obstacle = _location_obstacle(store, real, project.folder, others, may_be_outside)
        if not obstacle and os.path.exists(real):
            contents, obstacle = _list_contents(real, project.folder, per_host)
        yield InputMount(path, store, contents, obstacle, is_declared)


def classify(project: Project, placement: Placement) -> dict[str, str]:
    """Return the class of each mount, by its name. Raises Failed if a declared one cannot be copied."""
    per_host = named_paths(project, placement.per_host)
    candidates = {each.store.name: each for each in find(project, placement)}
    found = {}
    for store in data.mounts_and_files(project):
        path = Path(store.path or "")
        mount = candidates.get(store.name)
        if mount and mount.obstacle and mount.is_declared:
            what = f"{store.name} cannot be copied, because {mount.obstacle}"
            raise data.refusal(what, "mount only the files that are needed, or build them into the image")
        if mount and not mount.obstacle:
            found[store.name] = COPIED if mount.contents else OWN
        elif path in named_paths(project, placement.data):
            found[store.name] = DATA
        else:
            is_named = is_within(path, per_host) or not {store.name, store.source}.isdisjoint(
                placement.per_host
            )
            is_own = is_named or data.HOST_PATH.fullmatch(str(path)) or _is_socket(path)
            found[store.name] = OWN if is_own else DATA
    return found


def describe(classes: Mapping[str, str]) -> list[str]:
    """List the classes of mounts for --dry-run."""
    return [f"mount {name} is {kind}" for name, kind in sorted(classes.items())]


def named_paths(project: Project, names: Collection[str]) -> list[Path]:
    """Return the files and folders in one of the placement's lists."""
    paths = {*names} - project.volumes.keys() - project.networks.keys()
    bound = (each for each in data.declared_mounts(project) if each.is_bound and not each.written_at)
    paths.update(str(each.path) for each in bound if each.name in names or each.source in names)
    return [Path(os.path.normpath(project.folder / name)) for name in paths]


def is_within(path: Path, others: Collection[Path | str]) -> bool:
    """Return whether a path is one of the others, or below one."""
    return any(map(path.is_relative_to, others))


def resolve(path: Path, folder: Path) -> Path:
    """Resolve the symbolic links in a path, except those that lead to the project's folder or above it."""
    real = Path(os.path.realpath(path))
    base = next(each for each in (folder, *folder.parents) if real.is_relative_to(each.resolve()))
    return base / real.relative_to(base.resolve())


def walk(path: Path, skipped: Collection[Path | str]) -> Iterator[Path]:
    """Yield a path and all below it, without following symbolic links."""
    if path.name != ".git" and not is_within(path, skipped):
        yield path
        if path.is_dir() and not path.is_symlink():
            for child in sorted(path.iterdir()):
                yield from walk(child, skipped)


def _is_socket(path: Path) -> bool:
    return os.path.exists(path) and path.is_socket()  # a dry run may lack the right to look


def _location_obstacle(
    store: DataMount, real: Path, folder: Path, written: list[DataMount], may_be_outside: bool
) -> str:
    if folder.is_relative_to(real):
        return "it contains the project's whole folder"
    if not (may_be_outside or folder in real.parents) and (store.kind == "folder" or os.path.isdir(real)):
        return "it is outside the project's folder"
    for other in written:
        path = resolve(Path(str(other.path)), folder)
        if path.is_relative_to(real) or real.is_relative_to(path):
            return f"a service may write to {other.name}"
    return ""


def _list_contents(root: Path, folder: Path, per_host: Collection[Path]) -> tuple[list[Path], str]:
    """Return the contents of a mount, or else the reason not to copy them."""
    found = []
    size = 0
    try:
        for path in walk(root, per_host):
            found.append(path)
            size += 0 if path.is_dir() else path.lstat().st_size
            if len(found) > FILES_MAX or size > SIZE_MAX_MIB << 20:
                return [], f"it has more than {FILES_MAX} files or {SIZE_MAX_MIB} MiB"
            if path.name != path.name.encode(errors="replace").decode():
                return [], f"the name {os.fsencode(path.name)!r} is not UTF-8"
            if path.is_symlink() and folder not in root.parents:  # its target would be copied
                return [], f"it is outside the project's folder, and {path.name} is a symbolic link"
            if not (path.is_symlink() or path.is_dir() or path.is_file()):
                return [], f"{path.name} is a socket, pipe or device"
    except OSError as error:
        return [], f"{error.filename} cannot be read"
    return found, ""
