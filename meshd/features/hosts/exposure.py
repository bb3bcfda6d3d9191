"""Finds secret files that users other than their owner can access."""

import stat
from collections.abc import Iterable
from pathlib import Path

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.config import Settings

EXPOSED = AlarmKind("exposed-secrets", check="keys")
OTHERS = stat.S_IRWXG | stat.S_IRWXO


def secret_files(settings: Settings) -> list[Path]:
    """Return the keyring and identity files. Anyone who can read them can act as a cluster member."""
    state = Path(settings.host.state_dir)
    return [Path(settings.gossip.keyring), state / "keyring", state / "identity"]


def exposure_alarm(files: Iterable[Path]) -> Alarm | None:
    """Return an alarm about the files that other users can access."""
    found = {}
    for file in files:
        try:
            mode = stat.S_IMODE(file.stat().st_mode)
        except OSError:
            continue
        if mode & OTHERS:
            found[file] = f"{file} (mode {mode:04o})"
    if not found:
        return None
    summary = f"other users can open {', '.join(found.values())}, and so act as a member of the cluster"
    return EXPOSED(summary, remedy=shell.quote_command("chmod", "600", *found))
