"""The versions of nft that the tests run: this machine's, and those of three Debian releases."""

import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from meshctl.lab.cluster import Lab
from tests.support import debian

INSTALLED = "installed"
OLDEST = "bookworm"  # nft 1.0.6, also on a machine that has a later one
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
    first = [] if release == INSTALLED else [Path(program(release)).parent]
    monkeypatch.setenv("PATH", os.pathsep.join([*map(str, first), _PATH]))


def program(release: str) -> str:
    """Return the path of a release's nft."""
    return str(debian.program(release, "/usr/sbin/nft", *PACKAGES))


@contextmanager
def replaceable(lab: Lab) -> Iterator[Callable[[str], None]]:
    """Yield a function that installs a release's nft for the daemons that start within the block."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)
        script = folder / "nft"
        script.touch()
        script.chmod(0o755)

        def install(release: str) -> None:
            root = debian.unpack(release, *PACKAGES, "libc6")
            shutil.copytree(root, folder / release, symlinks=True)  # the daemons cannot read the cache
            script.write_text(Path(program(release)).read_text().replace(str(root), str(folder / release)))

        lab.mounts[script] = Path("/usr/sbin/nft")
        try:
            yield install
        finally:
            del lab.mounts[script]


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
