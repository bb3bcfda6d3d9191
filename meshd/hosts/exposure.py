"""Finds secret files that users other than their owner can access."""

import stat
from collections.abc import Iterable
from pathlib import Path

from meshd.config import Settings

OTHERS = stat.S_IRWXG | stat.S_IRWXO


def secrets(settings: Settings) -> list[Path]:
    """Return the files that would let their reader act as a member: the keyrings and the identity."""
    state = Path(settings.host.state_dir)
    return [Path(settings.gossip.keyring), state / "keyring", state / "identity"]


def exposed(files: Iterable[Path]) -> str:
    """Return a warning about the files that other users can access, or ""."""
    found = []
    for file in files:
        try:
            mode = stat.S_IMODE(file.stat().st_mode)
        except OSError:
            continue
        if mode & OTHERS:
            found.append(f"{file} (mode {mode:04o})")
    if not found:
        return ""
    return (
        f"others than its owner may open {', '.join(found)}: "
        "who reads that is a member of the cluster; chmod 600"
    )
