"""Keeps a private copy of the libraries that the daemon has not imported yet, and imports them from there.

dpkg and pip replace or delete the installed files while the daemon runs, and after pip the restart may come
days later. A late import from those files would mix two versions, or fail. An upgrade of the distribution
likewise deletes the running interpreter's standard library.

The copy is a temporary file without a name, so it is not resident and disappears with the process.
"""

import importlib.util
import marshal
import os
import struct
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from importlib.machinery import ExtensionFileLoader, ModuleSpec, SourceFileLoader
from types import CodeType
from typing import NamedTuple

PACKAGES = ("attr", "cryptography", "idna", "msgspec", "prometheus_client", "pyroute2", "structlog", "trio")
"""The libraries of which the daemon may import a module late. It loads their extension modules at start."""

STANDARD = (
    "_asyncio", "_compression", "_sqlite3", "_ssl", "asyncio", "calendar", "compression", "concurrent",
    "difflib", "email", "encodings.idna", "encodings.punycode", "gzip", "html", "http", "logging",
    "mimetypes", "mmap", "multiprocessing", "pkgutil", "pprint", "quopri", "socketserver", "sqlite3", "ssl",
    "stringprep", "tarfile", "tempfile", "timeit", "unicodedata", "unittest", "urllib", "wsgiref",
)  # fmt: skip
"""The parts of the standard library that they import late. Copying all of it would slow down each start."""

FOLDER = "/var/tmp"  # noqa: S108 - unlike /tmp, it is on a disk
_SKIPPED_FOLDERS = ("__pycache__", "_tests", "_tools", "test")
_PYC_HEADER = struct.Struct("<4sIII")  # PEP 552: magic number, flags, and the source's mtime and size


class _ModuleLocation(NamedTuple):
    """Locates a module in the copy."""

    path: str  # the installed source file or extension module
    offset: int
    size: int


def install(packages: Collection[str] = PACKAGES) -> None:
    """Copy the remaining modules of the packages and the standard library, and serve later imports."""
    try:
        finder = _Finder(packages, os.open(FOLDER, os.O_TMPFILE | os.O_RDWR, 0o600))
    except OSError:  # the daemon must also start if the disk is full or read-only
        finder = _Finder(packages, os.memfd_create("meshd-code"))
    sys.meta_path.insert(0, finder)


class _Finder:
    """Writes the copy to ``file``, and finds modules in it."""

    def __init__(self, packages: Collection[str], file: int) -> None:
        self._packages = packages
        self._file = file
        self._entries: dict[str, _ModuleLocation] = {}
        try:
            self._write_module_copy()
        except OSError:
            os.close(file)
            raise

    def _write_module_copy(self) -> None:
        offset = 0
        with open(self._file, "wb", buffering=1 << 18, closefd=False) as copy:
            for name, path in _files([*self._packages, *STANDARD]):
                if name not in sys.modules:
                    size = copy.write(_bytecode_or_source(path) if path.endswith(".py") else _read(path))
                    self._entries[name] = _ModuleLocation(path, offset, size)
                    offset += size

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        if (entry := self._entries.get(name)) is None:
            if name.partition(".")[0] in self._packages:  # only another version can have it
                raise ModuleNotFoundError(f"No module named {name!r}", name=name)
            return None
        if not entry.path.endswith(".py"):
            return self._find_extension_module(name, entry)
        loader = _Loader(name, entry, self._file)
        return importlib.util.spec_from_file_location(name, entry.path, loader=loader)

    def _find_extension_module(self, name: str, entry: _ModuleLocation) -> ModuleSpec | None:
        """Find an extension module. Prefer the installed file, which may find libraries by its own path."""
        path = entry.path
        if not os.path.exists(path):
            file = os.memfd_create(name)  # stays open, because the dynamic linker identifies it by its path
            os.write(file, os.pread(self._file, entry.size, entry.offset))
            path = f"/proc/self/fd/{file}"
        return importlib.util.spec_from_file_location(name, path, loader=ExtensionFileLoader(name, path))


class _Loader(SourceFileLoader):
    """Loads a module from the copy. Its ``__file__`` still names the installed file."""

    def __init__(self, name: str, entry: _ModuleLocation, file: int) -> None:
        super().__init__(name, entry.path)
        self._entry = entry
        self._file = file

    def get_code(self, _name: str) -> CodeType:
        data = os.pread(self._file, self._entry.size, self._entry.offset)
        if not data.startswith(importlib.util.MAGIC_NUMBER):
            return self.source_to_code(data, self.path)
        code: CodeType = marshal.loads(data[_PYC_HEADER.size :])  # noqa: S302 - the daemon wrote the copy
        return code


def _files(names: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield the name and file of these modules and all modules below them, if they have files."""
    for spec in filter(None, map(importlib.util.find_spec, names)):
        if spec.submodule_search_locations:
            yield from _walk_package_modules(spec.name, spec.submodule_search_locations[0])
        elif isinstance(spec.loader, SourceFileLoader | ExtensionFileLoader):
            yield spec.name, spec.loader.path


def _walk_package_modules(package: str, folder: str) -> Iterator[tuple[str, str]]:
    """Yield the name and source file of a package and of all modules below it."""
    for each in [*os.scandir(folder)]:
        if each.name == "__init__.py":
            yield package, each.path
        elif each.name.endswith(".py") and each.is_file():
            yield f"{package}.{each.name.removesuffix('.py')}", each.path
        elif each.name not in _SKIPPED_FOLDERS and each.is_dir():
            yield from _walk_package_modules(f"{package}.{each.name}", each.path)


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
