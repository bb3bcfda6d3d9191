"""Removes pip's metadata for the package's former name, meshd.

The package is now called meshd-network. pip considers the two unrelated, so with the old metadata in place,
`pip uninstall meshd` would delete the new package's files.
"""

from contextlib import suppress
from importlib import metadata
from pathlib import Path

NAME = "meshd-network"
FORMER = "meshd"


def remove_old_pip_metadata(folder: Path) -> list[Path]:
    """Remove the files that pip lists for meshd but not for meshd-network, and return their paths.

    ``folder`` is the site-packages directory. Nothing is removed unless meshd-network is installed there.
    """
    ours = _distribution_files(NAME, folder)
    removed = sorted(_distribution_files(FORMER, folder) - ours) if ours else []
    for path in removed:
        path.unlink(missing_ok=True)
    for parent in {path.parent for path in removed}:
        with suppress(OSError):
            parent.rmdir()  # fails unless it is empty
    return removed


def _distribution_files(name: str, folder: Path) -> set[Path]:
    found = metadata.distributions(name=name, path=[str(folder)])
    return {Path(str(file.locate())) for each in found for file in each.files or ()}
