"""Keeps a private copy of the modules that the daemon has not imported yet, and imports them from there.

dpkg and pip replace or delete the installed files while the daemon runs, and after pip the restart may come
days later. A late import (ondemand.py) from those files would mix two versions, or fail.

The copy is a temporary file without a name, so it is not resident and disappears with the process. It omits
the standard library, which an upgrade of meshd leaves alone.
"""

import importlib.util
import marshal
import os
import struct
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import CodeType
from typing import NamedTuple

PACKAGES = (
    "meshd", "attr", "cryptography", "idna", "msgspec", "prometheus_client", "pyroute2", "structlog", "trio",
)  # fmt: skip
"""The packages of which the daemon may import a module late. It loads their extension modules at start-up."""

FOLDER = "/var/tmp"  # noqa: S108 - unlike /tmp, it is on a disk
_SKIPPED_FOLDERS = ("__pycache__", "_tests", "_tools")
_PYC_HEADER = struct.Struct("<4sIII")  # PEP 552: magic number, flags, and the source's mtime and size


class _Entry(NamedTuple):
    """Locates a module in the copy."""

    path: str  # the installed source file
    offset: int
    size: int


def install(packages: Iterable[str] = PACKAGES) -> None:
    """Copy the packages' remaining modules, and serve all later imports of those from the copy."""
    roots = {}
    for name in packages:
        if (spec := importlib.util.find_spec(name)) and spec.submodule_search_locations:
            roots[name] = spec.submodule_search_locations[0]
    try:
        finder = _Finder(roots, os.open(FOLDER, os.O_TMPFILE | os.O_RDWR, 0o600))
    except OSError:  # the daemon must also start if the disk is full or read-only
        finder = _Finder(roots, os.memfd_create("meshd-code"))
    sys.meta_path.insert(0, finder)


class _Finder:
    """Writes the copy to ``file``, and finds modules in it. ``roots`` maps packages to their folders."""

    def __init__(self, roots: dict[str, str], file: int) -> None:
        self._roots, self._file = roots, file
        self._entries: dict[str, _Entry] = {}
        try:
            self._write()
        except OSError:
            os.close(file)
            raise

    def _write(self) -> None:
        offset = 0
        with open(self._file, "wb", buffering=1 << 18, closefd=False) as copy:
            for root in self._roots.items():
                for name, path in _modules(*root):
                    if name not in sys.modules:
                        size = copy.write(_bytecode_or_source(path))
                        self._entries[name] = _Entry(path, offset, size)
                        offset += size

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        if name.partition(".")[0] not in self._roots:
            return None
        if (entry := self._entries.get(name)) is None:  # only another version can have it
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        loader = _Loader(name, entry, self._file)
        return importlib.util.spec_from_file_location(name, entry.path, loader=loader)


class _Loader(SourceFileLoader):
    """Loads a module from the copy. Its ``__file__`` still names the installed file."""

    def __init__(self, name: str, entry: _Entry, file: int) -> None:
        super().__init__(name, entry.path)
        self._entry, self._file = entry, file

    def get_code(self, _name: str) -> CodeType:
        data = os.pread(self._file, self._entry.size, self._entry.offset)
        if not data.startswith(importlib.util.MAGIC_NUMBER):
            return self.source_to_code(data, self.path)
        code: CodeType = marshal.loads(data[_PYC_HEADER.size :])  # noqa: S302 - the daemon's own code
        return code


def _modules(package: str, folder: str) -> Iterator[tuple[str, str]]:
    """Yield the name and source file of a package and of all modules below it."""
    for each in [*os.scandir(folder)]:
        if each.name == "__init__.py":
            yield package, each.path
        elif each.name.endswith(".py") and each.is_file():
            yield f"{package}.{each.name.removesuffix('.py')}", each.path
        elif each.name not in _SKIPPED_FOLDERS and each.is_dir():
            yield from _modules(f"{package}.{each.name}", each.path)


def _bytecode_or_source(path: str) -> bytes:
    """Return a module's cached bytecode if it is up to date, and otherwise its source."""
    source = os.stat(path)
    header = _PYC_HEADER.pack(importlib.util.MAGIC_NUMBER, 0, int(source.st_mtime) % 2**32, source.st_size)
    with suppress(OSError):
        if (cached := _read(importlib.util.cache_from_source(path))).startswith(header):
            return cached
    return _read(path)


def _read(path: str) -> bytes:
    with open(path, "rb", buffering=0) as file:
        return file.readall()
