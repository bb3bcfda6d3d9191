"""Builds a minimal Debian root folder, and runs commands in it on this machine's kernel."""

import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from tests.platforms.common import call

INSIDE = Path("/srv/meshd")
"""Where the checkout is inside the root folder."""
CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt"
MIRROR_SETTINGS = ("Acquire::http", "Acquire::https", "Acquire::Check-Valid-Until", "Acquire::Check-Date")
"""The apt settings that a root folder takes over with this machine's mirror, which may be a dated snapshot."""


def mirror_options() -> list[str]:
    """Return the options that give mmdebstrap this machine's MIRROR_SETTINGS."""
    settings = call("apt-config", "dump", "--no-empty", *MIRROR_SETTINGS).splitlines()
    return [f"--aptopt={line}" for line in settings]


def bootstrap(folder: Path, release: str, sources: Sequence[str], packages: Sequence[str] = ()) -> None:
    """Install apt and ``packages`` into a folder. ``sources`` are lines of sources.list."""
    call(
        "unshare", "--mount", "--propagation", "private",  # an interrupted build leaves no mounts behind
        "mmdebstrap", "--variant=apt", f"--include={','.join(['mount', *packages])}",  # enter-root needs mount
        *mirror_options(),
        "--dpkgopt=force-unsafe-io", "--dpkgopt=path-exclude=/usr/share/locale/*",
        "--skip=cleanup/apt/lists", release, folder, *sources,
    )  # fmt: skip
    folder.chmod(0o755)


def copy_network_files(root: Path) -> None:
    """Let the root folder's apt reach the mirror as this machine's does."""
    for file in filter(os.path.exists, ("/etc/hosts", "/etc/resolv.conf", CERTIFICATES)):
        copy = root / file.lstrip("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.unlink(missing_ok=True)  # an absolute symlink would lead out of the root folder
        shutil.copy(file, copy)


def proxies() -> dict[str, str]:
    """Return the environment variables that name proxies."""
    return {key: value for key, value in os.environ.items() if key.lower().endswith("_proxy")}


def enter(root: Path, scratch: Path, wheels: Path) -> list[str | Path]:
    """Return the prefix that runs a command in the root folder, with ``scratch``/checkout as its directory."""
    return [
        "unshare", "--mount", "--propagation", "private", "--pid", "--fork", "--kill-child",
        Path(__file__).with_name("enter-root"), root, scratch, wheels, INSIDE,
    ]  # fmt: skip
