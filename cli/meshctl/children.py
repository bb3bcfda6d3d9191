"""Starts meshd's modules as separate programs, however meshd was installed."""

import os
import sys
from collections.abc import Sequence
from pathlib import Path


def module_command_line(module: str, *arguments: str, search_first: Sequence[Path] = ()) -> list[str]:
    """Return a command line that runs a module with this process's interpreter and module path.

    A new interpreter would not find the Debian package's modules, which only its scripts add to the path.
    """
    path = os.pathsep.join(map(os.path.abspath, [*map(str, search_first), *sys.path]))
    return ["/usr/bin/env", f"PYTHONPATH={path}", sys.executable, "-P", "-m", module, *arguments]
