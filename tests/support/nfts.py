"""The versions of nft that the tests run: this machine's, and those of two newer Debian releases."""

import os
import shutil
from pathlib import Path

import pytest

from tests.support import debian

INSTALLED = "installed"
NEWER = ("trixie", "forky")  # nft 1.1.3, and 1.1.7 or later
PACKAGES = (
    "nftables", "libnftables1", "libnftnl11", "libmnl0", "libjansson4", "libgmp10", "libxtables12", "libedit2",
    "libtinfo6", "libbsd0", "libmd0",
)  # fmt: skip
DOWNLOADS = pytest.mark.long
"""The mark of a test that uses a newer nft, which must be downloaded first."""

_PATH = os.environ.get("PATH", os.defpath)


def use(monkeypatch: pytest.MonkeyPatch, release: str) -> None:
    """Make a release's nft the one that meshd and the test run."""
    first = [] if release == INSTALLED else [debian.program(release, "/usr/sbin/nft", *PACKAGES).parent]
    monkeypatch.setenv("PATH", os.pathsep.join([*map(str, first), _PATH]))


def use_faulty(monkeypatch: pytest.MonkeyPatch, folder: Path, edit: str) -> None:
    """Make meshd run an nft that applies the sed script ``edit`` to its input."""
    program = folder / "nft"
    program.write_text(f"#!/bin/sh\nsed '{edit}' | PATH='{_PATH}:/usr/sbin' nft \"$@\"\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", os.pathsep.join([str(folder), _PATH]))


def refusing(folder: Path, pattern: str) -> Path:
    """Write an nft that refuses scripts which match ``pattern``, as on a kernel without some option.

    It adds a line to the file ``refused`` in ``folder`` each time, and behaves normally once that is deleted.
    """
    program, log = folder / "nft", folder / "refused"
    real = shutil.copy(shutil.which("nft", path=f"{_PATH}:/usr/sbin"), folder / "real-nft")
    program.write_text(f"""#!/bin/bash
script=$(cat)
if [ -e {log} ] && grep -qE '{pattern}' <<<"$script"; then
  echo >>{log}
  echo 'Error: Could not process rule: No such file or directory' >&2
  exit 1
fi
printf '%s\\n' "$script" | {real} "$@"
""")
    program.chmod(0o755)
    log.touch()
    log.chmod(0o666)
    return program
