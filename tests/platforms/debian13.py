"""Runs a command in a Debian 13 root folder, on this machine's kernel.

The folder starts as a minimal system. The project's own ``.ci/setup`` installs the rest, so a package that it
forgets is missing here too."""

import hashlib
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from tests.platforms import rootfolder
from tests.platforms.common import CHECKOUT, apt_source, cached, call, environment, locked, snapshot
from tests.support import debian

NAME = "debian13"
PYTHON_VERSION = "3.13"

SETUP = (
    '.ci/setup "$0" || { dpkg --configure --pending; apt-get install --yes --fix-broken; .ci/setup "$0"; }'
)
"""The second attempt recovers from a failed download, or from an earlier run that was interrupted."""

OLDER_WIREGUARD = "build/wireguard-go"
WITH_OLDER_WIREGUARD = ("sh", "-c", f'PATH=$PWD/{OLDER_WIREGUARD}:$PATH exec "$@"', "sh")
"""A command prefix that selects Debian 12's wireguard-go, which relays need (docs/guides/routing.md)."""


def run(command: Sequence[str], scratch: Path) -> int:
    """Run ``command`` in a snapshot of the checkout on Debian 13, print its output and return its status."""
    root = cached(NAME, lambda folder: rootfolder.bootstrap(folder, "trixie", [apt_source("trixie")]))
    requirements = _requirements()
    wheels = cached(f"wheels-{PYTHON_VERSION}-{_digest(requirements)}", partial(_download, requirements))
    snapshot(scratch / "checkout")
    if "pytest" in command:
        programs = debian.unpack("bookworm", "wireguard-go") / "usr/bin"
        shutil.copytree(programs, scratch / "checkout" / OLDER_WIREGUARD)
    enter = rootfolder.enter(root, scratch, wheels)
    variables = environment(NAME, rootfolder.INSIDE / ".venv")
    variables |= {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": "/srv/wheels"}
    needs = "test" if "pytest" in command else "demo"
    with locked(NAME):
        rootfolder.copy_network_files(root)
        installing = variables | rootfolder.proxies() | {"DEBIAN_FRONTEND": "noninteractive"}
        call(*enter, "sh", "-c", SETUP, needs, env=installing)
    return subprocess.run([*enter, *command], env=variables, stdin=subprocess.DEVNULL, check=False).returncode


def _digest(names: Sequence[str]) -> str:
    return hashlib.sha256(" ".join(names).encode()).hexdigest()[:8]


def _requirements() -> list[str]:
    """Return every Python package that ``.ci/setup`` installs or builds with."""
    project = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())
    pinned = [line for line in (CHECKOUT / ".ci/constraints.txt").read_text().splitlines() if line[:1] != "#"]
    return [*pinned, *project["dependency-groups"]["dev"], *project["project"]["dependencies"]]


def _download(requirements: Sequence[str], folder: Path) -> None:
    """Download wheels for Debian 13's Python with this machine's pip, which knows the index to use."""
    target = ("--python-version", PYTHON_VERSION, "--only-binary", ":all:")
    call(sys.executable, "-m", "pip", "download", "--quiet", *target, "--dest", folder, *requirements)
