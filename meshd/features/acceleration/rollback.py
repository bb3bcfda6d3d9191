"""Prepares the configuration file for an older version, which refuses the settings that it does not know.

The Debian package runs this file as a script while the other files are already the older version's, so it
imports nothing from meshd.
"""

import contextlib
import os
import re
import sys
import tempfile
import tomllib
from pathlib import Path

TABLE = "acceleration"
_HEADER = re.compile(r"\s*\[")
_OURS = re.compile(rf"""\s*\[?\s*["']?{TABLE}["']?\s*[\].=]""")
KEYS = {"gossip": "second_bind", "wireguard": "relay"}  # settings of the same version in older tables
_KEY = re.compile(rf"""\s*(\w+\.)?["']?({"|".join(KEYS.values())})["']?\s*=""")


def without_setting(text: str) -> str:
    """Return the configuration with the setting turned into comments. Raises ValueError if that fails."""
    lines, inside = [], False
    for line in text.splitlines(keepends=True):
        if _HEADER.match(line):
            inside = bool(_OURS.match(line))
        is_setting = (
            (inside or _OURS.match(line) or _KEY.match(line))
            and line.strip()
            and not line.lstrip().startswith("#")
        )
        lines.append(f"#{line}" if is_setting else line)
    wanted = {name: table for name, table in tomllib.loads(text).items() if name != TABLE}
    for name, key in KEYS.items():
        if isinstance(wanted.get(name), dict):
            wanted[name].pop(key, None)
    if tomllib.loads(edited := "".join(lines)) != wanted:
        raise ValueError("other settings would change too")
    return edited


def main(config: Path) -> str:
    """Comment the setting out, and return a warning for the operator, or "" if the file does not have it.

    The file is replaced in one step, so a full disk or a crash leaves it as it was.
    """
    try:
        path = config.resolve()
        text = path.read_bytes().decode()
        if (edited := without_setting(text)) == text:
            return ""
        _replace(path, edited.encode())
    except (OSError, ValueError) as error:
        what = f"cannot comment out [{TABLE}] in {config}, which was left unchanged: {error}"
        return f"{what}; remove that table, then run: systemctl restart meshd"
    found = [f"[{TABLE}]"] if TABLE in tomllib.loads(text) else []
    found += [key for name, key in KEYS.items() if key in tomllib.loads(text).get(name, ())]
    refused = "it" if len(found) == 1 else "them"
    return f"commented out {' and '.join(found)} in {config}, because the older version refuses {refused}"


def _replace(path: Path, content: bytes) -> None:
    before = path.stat()
    descriptor, fresh = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with open(descriptor, "wb") as file:
            os.fchown(descriptor, before.st_uid, before.st_gid)
            os.fchmod(descriptor, before.st_mode & 0o777)
            file.write(content)
            file.flush()
            os.fsync(descriptor)
        os.replace(fresh, path)
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(fresh)


if __name__ == "__main__" and (warning := main(Path(sys.argv[1]))):
    sys.stderr.write(f"meshd: warning: {warning}\n")
