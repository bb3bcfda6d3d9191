"""Collects a project's inputs on the origin: the files and variables that all its hosts need."""

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec

from meshctl.compose.files import inputfiles, inputmounts, override, references
from meshctl.compose.files.inputfiles import Entry
from meshctl.compose.files.inputmounts import InputMount, is_within
from meshctl.compose.model import data
from meshctl.compose.model.paths import has_files
from meshctl.compose.model.placement import FILE, Placement
from meshctl.compose.model.project import Compose, Project
from meshctl.errors import os_error_text


class Uncopied(msgspec.Struct):
    """A read-only mount that the hosts of its services must already have."""

    name: str
    why: str
    users: set[str]
    expected: list[str]  # paths at which the origin has files


class Inputs(msgspec.Struct):
    """A project's inputs, as the origin has them. All paths are absolute."""

    folder: str
    variables: dict[str, str | None]  # None means that the variable must not be set
    last_deployment: str = ""  # the id in the origin's manifest when the files were read
    files: dict[str, Entry] = {}
    mounts: set[str] = set()  # the sources of the copied mounts
    compose_reads: set[str] = set()  # those of the files that Compose or meshctl itself reads
    forbidden: set[str] = set()  # files that Compose loads by default, and that the origin lacks
    mirrored: set[str] = set()  # at and below these paths, the origin has nothing but ``files``
    per_host: set[str] = set()  # the exceptions to ``mirrored``
    uncopied: list[Uncopied] = []

    def paths(self) -> frozenset[str]:
        """Return the files and mounted folders that each host has after the installation."""
        return frozenset(self.mounts).union(path for path, entry in self.files.items() if not entry.is_folder)


def find_variables(command: Compose, exported: Mapping[str, str]) -> dict[str, str | None]:
    """Return the user's value of each variable that the project uses, or None for none. Raises Failed."""
    return references.find(command, exported).variables()


def collect(
    command: Compose, project: Project, placement: Placement, variables: Mapping[str, str | None]
) -> Inputs:
    """Read a project's inputs. Raises Failed."""
    manifest = inputfiles.read_manifest(project.name)
    inputs = Inputs(str(project.folder), dict(variables), manifest.deployment)
    inputs.per_host = {*map(str, inputmounts.per_host_paths(project, placement))}
    try:
        _add_compose_files(inputs, command, project)
        for mount in inputmounts.find(project, placement):
            _add_mount(inputs, mount)
    except OSError as error:
        raise data.refusal(f"{error.filename} cannot be read: {os_error_text(error)}") from None
    # A former input that is still mounted may be data now, or its host may have the only copy.
    stores = data.mounts_and_files(project)
    mounted = [inputmounts.resolve(Path(each.path), project.folder) for each in stores if each.path]
    for path in map(Path, manifest.digests):
        if not os.path.lexists(path) and not is_within(path, mounted):
            inputs.mirrored.add(str(path))
    return inputs


def _add_compose_files(inputs: Inputs, command: Compose, project: Project) -> None:
    folder = project.folder
    exported = {name: value for name, value in inputs.variables.items() if value is not None}
    named = references.find(command._replace(name=project.name), exported).files
    for path in {*named, *_seccomp_profiles(project), folder / FILE, folder / ".env"}:
        if path.is_file():
            inputs.compose_reads.add(str(_add_path(inputs, path)))
        elif path.name == ".env" and folder in path.parents:
            inputs.forbidden.add(str(path))
        else:
            inputs.mirrored.add(str(path))
    if command.files[0] in override.BASES:
        for path in (folder / name for name in (*override.BASES, *override.OVERRIDES)):
            if not os.path.lexists(path) or override.is_loader_path(path):
                inputs.forbidden.add(str(path))


def _seccomp_profiles(project: Project) -> Iterator[Path]:
    for config in project.services.values():
        for option in config.get("security_opt", ()):
            if found := re.fullmatch(r"seccomp[:=](?!unconfined$|builtin$)(.+)", option):
                yield Path(os.path.normpath(project.folder / found[1].replace("$$", "$")))


def _add_mount(inputs: Inputs, mount: InputMount) -> None:
    folder = Path(inputs.folder)
    if mount.obstacle:
        paths = folder.glob("[!.]*") if mount.path == folder else [mount.path]
        expected = [str(each) for each in paths if has_files(each) and not override.is_loader_path(each)]
        inputs.uncopied.append(Uncopied(mount.store.name, mount.obstacle, mount.store.users, expected))
        return
    if not mount.contents:
        return
    root, *below = mount.contents
    if root.is_dir():
        if not below and mount.store.seems_to_be_a_file:
            return  # Docker has created it in place of a missing file
        inputs.mirrored.add(str(root))
    inputs.mounts.add(str(mount.path))
    for path in (_add_path(inputs, mount.path), *below):
        entry = _add_entry(inputs, path)
        entry.is_mounted = True
        entry.is_rewritable |= mount.is_rewritable


def _add_path(inputs: Inputs, path: Path) -> Path:
    """Add a path with its parent folders, and return where the project's symbolic links lead it."""
    folder = Path(inputs.folder)
    if path.is_relative_to(folder.resolve()):
        path = folder / path.relative_to(folder.resolve())
    for step in (*reversed(path.parents), path):
        _add_entry(inputs, step)
        if folder in step.parents and step.is_symlink():
            target = step.parent / step.readlink() / path.relative_to(step)
            return _add_path(inputs, Path(os.path.normpath(target)))
    return path


def _add_entry(inputs: Inputs, path: Path) -> Entry:
    entry = inputs.files.get(str(path)) or inputfiles.read(path, Path(inputs.folder))
    if entry is None:
        raise data.refusal(
            f"{path} has disappeared", "if a link leads there, make it absolute; repeat the command"
        )
    return inputs.files.setdefault(str(path), entry)
