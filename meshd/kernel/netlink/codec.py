"""Imports pyroute2's message class for links without the rest of pyroute2.

A plain import runs the package's ``__init__``, which loads 332 modules in 92 ms and takes 24 MB. The class
itself needs only 24 modules (19 ms, 4 MB). An empty package therefore stands in for pyroute2 during the
import. It is removed afterwards, so that tests can import the real package.
"""

import importlib
import importlib.util
import sys
import types
from typing import Any, cast

_PACKAGE = "pyroute2"


def _message_class() -> Any:
    stand_in = None
    if _PACKAGE not in sys.modules:
        spec = importlib.util.find_spec(_PACKAGE)
        if spec is None or spec.submodule_search_locations is None:
            raise ImportError(f"no package {_PACKAGE}")
        stand_in = types.ModuleType(_PACKAGE)
        stand_in.__path__ = list(spec.submodule_search_locations)
        sys.modules[_PACKAGE] = stand_in
    try:
        return importlib.import_module(f"{_PACKAGE}.netlink.rtnl.ifinfmsg").ifinfmsg
    finally:
        if stand_in is not None and sys.modules.get(_PACKAGE) is stand_in:
            del sys.modules[_PACKAGE]


_ifinfmsg = _message_class()


def link_message(
    kind: int, flags: int, attrs: list[tuple[str, Any]], *, index: int = 0, up: bool | None = None
) -> bytes:
    """Encode a link request from pyroute2-style ``attrs``. If ``up`` is None, that flag is left unchanged."""
    message = _ifinfmsg()
    message["header"]["type"] = kind
    message["header"]["flags"] = flags
    message["index"] = index
    if up is not None:
        message["flags"] = int(up)
        message["change"] = 1
    message["attrs"] = attrs
    message.encode()
    return bytes(cast("bytearray", message.data))
