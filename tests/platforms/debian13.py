"""Runs a command in a Debian 13 root folder, on this machine's kernel.

The folder starts as a minimal system. The project's own ``.ci/setup`` installs the rest, so a package that it
forgets is missing here too."""

import hashlib
import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from tests.platforms.common import CHECKOUT, apt_source, cached, call, environment, locked, snapshot

NAME = "debian13"
PYTHON_VERSION = "3.13"
INSIDE = Path("/srv/meshd")
"""Where the checkout is inside the root folder."""

PACKAGES = ("mount", "wireguard-go", "wireguard-tools", "busybox-static", "prometheus")
"""mount is for debian13-enter. Tests need the others, which ``make test`` installs with large container runtimes."""

SETUP = ".ci/setup || { dpkg --configure --pending; apt-get install --yes --fix-broken; .ci/setup; }"
"""The second attempt recovers from a failed download, or from an earlier run that was interrupted."""

NETWORK_FILES = ("/etc/hosts", "/etc/resolv.conf", "/etc/ssl/certs/ca-certificates.crt")
"""Copied into the root folder, so that its apt reaches the mirror as this machine's does."""


def run(command: Sequence[str], scratch: Path) -> int:
    """Run ``command`` in a snapshot of the checkout on Debian 13, print its output and return its status."""
    root = cached(f"{NAME}-{_digest(PACKAGES)}", _bootstrap)
    requirements = _requirements()
    wheels = cached(f"wheels-{PYTHON_VERSION}-{_digest(requirements)}", partial(_download, requirements))
    snapshot(scratch / "checkout")
    enter = [
        "unshare", "--mount", "--propagation", "private", "--pid", "--fork", "--kill-child",
        Path(__file__).with_name("debian13-enter"), root, scratch, wheels, INSIDE,
    ]  # fmt: skip
    variables = environment(NAME, INSIDE / ".venv") | {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": "/srv/wheels"}
    proxies = {key: value for key, value in os.environ.items() if key.lower().endswith("_proxy")}
    with locked(NAME):
        for file in filter(os.path.exists, NETWORK_FILES):
            copy = root / file.lstrip("/")
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.unlink(missing_ok=True)  # an absolute symlink would lead out of the root folder
            shutil.copy(file, copy)
        call(*enter, "sh", "-c", SETUP, env=variables | proxies | {"DEBIAN_FRONTEND": "noninteractive"})
    return subprocess.run([*enter, *command], env=variables, stdin=subprocess.DEVNULL, check=False).returncode


def _digest(names: Sequence[str]) -> str:
    return hashlib.sha256(" ".join(names).encode()).hexdigest()[:8]


def _bootstrap(folder: Path) -> None:
    proxies = call("apt-config", "dump", "--no-empty", "Acquire::http", "Acquire::https").splitlines()
    call(
        "unshare", "--mount", "--propagation", "private",  # an interrupted build leaves no mounts behind
        "mmdebstrap", "--variant=apt", f"--include={','.join(PACKAGES)}", *(f"--aptopt={line}" for line in proxies),
        "--dpkgopt=force-unsafe-io", "--dpkgopt=path-exclude=/usr/share/locale/*",
        "--skip=cleanup/apt/lists", "trixie", folder, apt_source("trixie"),
    )  # fmt: skip
    folder.chmod(0o755)


def _requirements() -> list[str]:
    """Return every Python package that ``.ci/setup`` installs or builds with."""
    project = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())
    pinned = [line for line in (CHECKOUT / ".ci/constraints.txt").read_text().splitlines() if line[:1] != "#"]
    return [*pinned, *project["dependency-groups"]["dev"], *project["project"]["dependencies"]]


def _download(requirements: Sequence[str], folder: Path) -> None:
    """Download wheels for Debian 13's Python with this machine's pip, which knows the index to use."""
    target = ("--python-version", PYTHON_VERSION, "--only-binary", ":all:")
    call(sys.executable, "-m", "pip", "download", "--quiet", *target, "--dest", folder, *requirements)
