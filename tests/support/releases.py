"""The releases in the table of CHANGELOG.md, and their sources from the Git history."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from meshd.core.state.capabilities import FIRST_SAFE_VERSION

ROOT = Path(__file__).parents[2]
_ROWS = re.findall(r"(?m)^\| (\d[^|]*) \| `?(\w+)`? \|", (ROOT / "CHANGELOG.md").read_text())

COMMITS: dict[str, str] = dict(reversed(_ROWS))
"""The commit of each release, oldest first."""
ALL = list(COMMITS)
FIRST = ALL[0]
PREVIOUS = ALL[-1]
"""The only release that a host can roll back to, and that a mixed cluster serves fully.

A test that uses it must pass whichever release it is. A test of one release's behaviour names that release.
"""
SAFE = ALL[ALL.index(FIRST_SAFE_VERSION) :]
"""The releases beside which a host raises no alarm and refuses no change."""


def is_before(release: str, other: str) -> bool:
    """Return whether ``release`` is older than ``other``."""
    return ALL.index(release) < ALL.index(other)


def upgrade_steps(release: str, package: Path) -> list[Path | None]:
    """Return the packages to start in turn on a host that runs a release's ``package``. None is this version.

    The steps are an upgrade and, if the release allows them, a rollback and another upgrade.
    """
    return [None, package, None] if release == PREVIOUS else [None]


def git(*arguments: str) -> bytes:
    """Return the output of a Git command that reads the history. Skip the test if there is no whole history."""
    if shutil.which("git") is None or not (ROOT / ".git").exists():
        pytest.skip("needs git and a clone, to check out a release")
    command = ["git", "-c", f"safe.directory={ROOT}", "-C", ROOT]
    if subprocess.check_output([*command, "rev-parse", "--is-shallow-repository"]).strip() == b"true":
        pytest.skip("needs the whole history, to check out a release")
    return subprocess.check_output([*command, *arguments])


def unpack(release: str, folder: Path, *trees: str) -> None:
    """Write the sources of a release, or of any Git revision, into a new folder. ``trees`` selects subfolders."""
    archive = git("archive", COMMITS.get(release, release), *trees)
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
