"""Determines a build's version, and prints it when run as a script.

The sources say MAJOR.MINOR.0. A build replaces the last number with the number of commits in the history, so
every commit on main has a higher version than its parent. MESHD_VERSION overrides the result.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def current(root: Path = ROOT) -> str:
    """Return the version of a build of the sources in ``root``."""
    if given := os.environ.get("MESHD_VERSION"):
        return given
    (stated,) = re.findall(r'^__version__ = "(.*)"', (root / "meshd/__init__.py").read_text(), re.MULTILINE)
    series, _, build = stated.rpartition(".")
    if build != "0":  # a source distribution, which has its number already
        return str(stated)
    if (root / ".git").exists() and _git(root, "rev-parse", "--is-shallow-repository") == "false":
        return f"{series}.{_git(root, 'rev-list', '--count', 'HEAD') or 0}"
    print(
        f"warning: the Git history is missing or incomplete, so this build has the version {stated}\n"
        "hint: build from a full clone, or set MESHD_VERSION",
        file=sys.stderr,
    )
    return str(stated)


def _git(root: Path, *arguments: str) -> str:
    # root may build in a checkout that belongs to the user who ran sudo
    command = ["git", "-c", f"safe.directory={root}", "-C", str(root), *arguments]
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return ""


if __name__ == "__main__":
    print(current())
