"""Removes pip's metadata for the package's former name, meshd.

pip treats meshd and meshd-network as unrelated, so `pip uninstall meshd` would delete the files that they
share.
"""

from contextlib import suppress
from importlib import metadata
from pathlib import Path

NAME = "meshd-network"
FORMER = "meshd"


def forget_former(folder: Path) -> list[Path]:
    """Remove the files that belong only to the former distribution, and return their paths.

    ``folder`` is the directory in which pip installs modules. Nothing is removed unless the current
    distribution is installed there too.
    """
    ours = _files(NAME, folder)
    removed = sorted(_files(FORMER, folder) - ours) if ours else []
    for path in removed:
        path.unlink(missing_ok=True)
    for parent in {path.parent for path in removed}:
        with suppress(OSError):
            parent.rmdir()  # fails unless it is empty
    return removed


def _files(name: str, folder: Path) -> set[Path]:
    found = metadata.distributions(name=name, path=[str(folder)])
    return {Path(str(file.locate())) for each in found for file in each.files or ()}
