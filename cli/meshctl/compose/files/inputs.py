"""Collects a project's inputs on the origin: the files and variables that all its hosts need."""

import functools
import os
import re
import stat
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec

from meshctl.compose.files import inputfiles, inputmounts, manifest, override, references
from meshctl.compose.files.inputfiles import Entry
from meshctl.compose.files.inputmounts import InputMount, is_within
from meshctl.compose.model import data
from meshctl.compose.model.paths import has_files, is_empty_file, moved
from meshctl.compose.model.placement import FILE, Placement
from meshctl.compose.model.project import Compose, Project
from meshctl.errors import os_error_text

PEM = b"-----BEGIN "  # starts a certificate or key


class Placeholder(msgspec.Struct):
    """An empty file or folder that the user has prepared for services to write to."""

    entry: Entry
    users: set[str]


class Inputs(msgspec.Struct):
    """A project's inputs, as the origin has them. All paths are absolute."""

    folder: str
    classes: dict[str, str] = {}  # of all mounts, by name
    files: dict[str, Entry] = {}
    mounts: dict[str, set[str]] = {}  # the services of each copied mount, by its source
    compose_reads: set[str] = set()  # those of the files that Compose or meshctl itself reads
    secrets: set[str] = set()  # environment files, secrets, and private mounted files
    missing: set[str] = set()  # files and mounts that the project names, and that the origin lacks
    forbidden: set[str] = set()  # files that Compose loads by default, and that the origin lacks
    mirrored: set[str] = set()  # at and below these paths, the origin has nothing but ``files``
    per_host: set[str] = set()  # the exceptions to ``mirrored``
    placeholders: dict[str, Placeholder] = {}
    undeclared: dict[str, str] = {}  # the digests of the writable files that may later be named in `copy`
    team_gid: int | None = None  # the Compose file's group, if only that may read it, as with umask 027

    def paths(self) -> frozenset[str]:
        """Return the files and mounted folders that each host has after the installation."""
        return frozenset(self.mounts).union(path for path, entry in self.files.items() if not entry.is_folder)

    def may_delete(self, path: Path) -> bool:
        """Return whether a path is in the project's folder or a copied one, and is not each host's own."""
        roots = {self.folder} | (self.mirrored & self.files.keys())
        return is_within(path, roots) and not is_within(path, self.per_host)

    def digests(self) -> dict[str, str]:
        """Return the digest of each path."""
        return {path: entry.digest for path, entry in self.files.items()}

    def moved_to(self, folder: str) -> "Inputs":
        """Return the files and the sets of paths for another folder."""
        move = functools.partial(moved, old=self.folder, new=folder)
        sets = ("compose_reads", "secrets", "forbidden", "mirrored", "per_host")
        return msgspec.structs.replace(
            self,
            folder=folder,
            files={move(path): entry for path, entry in self.files.items()},
            mounts={move(path): users for path, users in self.mounts.items()},
            **{name: {*map(move, getattr(self, name))} for name in sets},
        )

    def without_contents(self) -> "Inputs":
        """Return the inputs for a host that leaves the project."""
        files = {path: msgspec.structs.replace(entry, content=b"") for path, entry in self.files.items()}
        return msgspec.structs.replace(self, files=files)


def find_variables(command: Compose, exported: Mapping[str, str]) -> dict[str, str | None]:
    """Return the user's value of each variable that the project uses, or None for none. Raises Failed."""
    return references.find(command, exported).variables()


def collect(
    command: Compose, project: Project, placement: Placement, variables: Mapping[str, str | None]
) -> Inputs:
    """Read a project's inputs. Raises Failed."""
    inputs = Inputs(str(project.folder), inputmounts.classify(project, placement))
    inputs.per_host = {*map(str, inputmounts.named_paths(project, placement.per_host))}
    try:
        _add_compose_files(inputs, command, project, variables)
        main = (project.folder / command.files[0]).stat()
        inputs.team_gid = main.st_gid if main.st_mode & 0o044 == stat.S_IRGRP else None
        for mount in inputmounts.find(project, placement):
            add_mount(inputs, mount)
        _add_writable_mounts(inputs, project, placement)
    except OSError as error:
        raise data.refusal(f"{error.filename} cannot be read: {os_error_text(error)}") from None
    for each in project.secrets.values():
        if (path := Path(each.get("file", "").replace("$$", "$"))).is_file() and str(path) in inputs.mounts:
            inputs.secrets.add(str(_add_path(inputs, path)))
    # A former input that is still mounted may be data now, or its host may have the only copy.
    stores = data.mounts_and_files(project)
    mounted = [inputmounts.resolve(Path(each.path), project.folder) for each in stores if each.path]
    for path in map(Path, manifest.read_base(project.name, project.folder).digests):
        if not os.path.lexists(path) and not is_within(path, mounted):
            inputs.mirrored.add(str(path))
    return inputs


def _add_compose_files(
    inputs: Inputs, command: Compose, project: Project, variables: Mapping[str, str | None]
) -> None:
    folder = project.folder
    exported = {name: value for name, value in variables.items() if value is not None}
    named = references.find(command._replace(name=project.name), exported)
    for path in {*named.files, *_seccomp_profiles(project), folder / FILE, folder / ".env"}:
        if path.is_file():
            real = str(_add_path(inputs, path))
            inputs.compose_reads.add(real)
            if path in named.env_files or path.name == ".env":
                inputs.secrets.add(real)
            continue
        if path in named.files or path != folder / ".env":  # --env-file takes the place of .env
            inputs.missing.add(str(path))
        if path.name == ".env" and folder in path.parents:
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


def add_mount(inputs: Inputs, mount: InputMount) -> None:
    """Add a mount's files, unless it cannot be copied. Raises OSError."""
    if mount.obstacle:
        return
    if not mount.contents:
        inputs.missing.add(str(mount.path))
        return
    root, *below = mount.contents
    if root.is_dir() and not below and mount.store.seems_to_be_a_file:
        inputs.missing.add(str(mount.path))  # Docker has created it in place of a missing file
        return
    top = _add_path(inputs, mount.path)  # unlike the root, it keeps the links outside the project's folder
    inputs.mirrored |= {str(top), str(mount.path)}  # also for a file or link, which may replace a folder
    inputs.mounts.setdefault(str(mount.path), set()).update(mount.store.users)
    for path in (top, *(top / each.relative_to(root) for each in below)):
        entry = _add_entry(inputs, path)
        entry.is_mounted = True
        entry.is_rewritable |= bool(mount.store.written_at)
        is_ordinary = entry.mode & stat.S_IRGRP and entry.gid == inputs.team_gid and PEM not in entry.content
        if not (entry.is_folder or entry.mode & stat.S_IROTH or is_ordinary):
            inputs.secrets.add(str(path))


def _add_writable_mounts(inputs: Inputs, project: Project, placement: Placement) -> None:
    declared = inputmounts.named_paths(project, placement.data + placement.per_host)
    for store in data.declared_mounts(project):
        path = Path(store.path or "")
        if store.kind != "folder" or not store.written_at or inputs.classes[store.name] == inputmounts.COPIED:
            continue
        is_empty = is_empty_file(path) or not has_files(path)
        if is_empty and project.folder in path.parents and not path.is_symlink():
            entry = inputfiles.read(path, project.folder)
            if entry and not (entry.is_folder and store.seems_to_be_a_file):
                entry.is_rewritable = True
                inputs.placeholders[str(path)] = Placeholder(entry, store.users)
        elif (
            path.is_file() and path not in declared and path.stat().st_size <= inputmounts.SIZE_MAX_MIB << 20
        ):
            inputs.undeclared[str(path)] = inputfiles.read_digest(path, project.folder) or ""


def _add_path(inputs: Inputs, path: Path) -> Path:
    """Add a path with its parent folders, and return where the project's symbolic links lead it."""
    folder = Path(inputs.folder)
    if path.is_relative_to(folder.resolve()):
        path = folder / path.relative_to(folder.resolve())
    for step in (*reversed(path.parents), path):
        entry = _add_entry(inputs, step)
        if folder in step.parents and step.is_symlink():
            target = step.parent / os.fsdecode(entry.content) / path.relative_to(step)
            return _add_path(inputs, Path(os.path.normpath(target)))
    return path


def _add_entry(inputs: Inputs, path: Path) -> Entry:
    entry = inputs.files.get(str(path)) or inputfiles.read(path, Path(inputs.folder))
    if entry is None:
        raise data.refusal(
            f"{path} has disappeared", "if a link leads there, make it absolute; repeat the command"
        )
    return inputs.files.setdefault(str(path), entry)
