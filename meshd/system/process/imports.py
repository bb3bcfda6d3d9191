"""Keeps modules that an idle daemon never uses out of its memory.

trio, structlog and the standard library import them for features such as TLS and asyncio. Together they
take a tenth of the daemon's memory, mostly for a second copy of OpenSSL beside the one in ``cryptography``.
"""

import importlib
import importlib.util
import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any

DEFERRED = ("asyncio", "bz2", "difflib", "idna", "lzma", "ssl", "tarfile", "tempfile")
"""Modules that are loaded at the first use of one of their attributes."""

_OPENSSL_HASHES = "_hashlib"
_OWN_SHA256 = "_sha256" if sys.version_info < (3, 12) else "_sha2"


class _LazyModule(ModuleType):
    """Stands in for a module. importlib's LazyLoader would load it at the next ``import`` statement."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # the import system and dataclasses look for these
            raise AttributeError(name)
        if sys.modules.get(self.__name__) is self:
            del sys.modules[self.__name__]
        return getattr(importlib.import_module(self.__name__), name)


@contextmanager
def sparingly() -> Iterator[None]:
    """Defer the optional modules for the imports within. Later imports work as usual."""
    if sys.version_info >= (3, 12):
        logging.logAsyncioTasks = False  # otherwise the log record that structlog creates would load asyncio
    placeholders: dict[str, Any] = {name: _LazyModule(name) for name in DEFERRED}
    placeholders["rich"] = None  # structlog imports it if it is installed, to colour tracebacks
    # hashlib then uses Python's own implementations, unless the distribution has left them out.
    if all(map(importlib.util.find_spec, ("_md5", "_sha1", _OWN_SHA256, "_sha3"))):
        placeholders[_OPENSSL_HASHES] = None
    added = {name: each for name, each in placeholders.items() if name not in sys.modules}
    sys.modules.update(added)
    try:
        yield
    finally:
        for name, each in added.items():
            if sys.modules.get(name) is each:
                sys.modules.pop(name, None)
