"""Installs test programs that Debian lacks (Kubernetes, podman 5, Nomad, a newer runc) from conda-forge."""

import hashlib
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.platforms.common import CACHE, locked

INSTALL_TIMEOUT_S = 1500


def install(name: str, *packages: str) -> Path:
    """Return the prefix of an environment with these packages, such as "nomad=1.11". Programs are in bin/.

    The environment is created on first use and kept in the user's cache folder, or in MESHD_TEST_CACHE. Skips
    the calling test where micromamba is missing. The first call can take minutes, so callers need a
    `pytest.mark.timeout` that allows for INSTALL_TIMEOUT_S.
    """
    digest = hashlib.sha256(" ".join(sorted(packages)).encode()).hexdigest()[:8]
    prefix = CACHE / f"{name}-{digest}"
    complete = prefix / ".complete"
    if complete.exists():
        return prefix
    if shutil.which("micromamba") is None:
        pytest.skip(f"needs micromamba on PATH, to install {' '.join(packages)} from conda-forge")
    with locked(prefix.name):
        if not complete.exists():
            shutil.rmtree(prefix, ignore_errors=True)
            _create(prefix, packages)
            complete.touch()
    return prefix


def _create(prefix: Path, packages: tuple[str, ...]) -> None:
    command = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(prefix)]
    done = subprocess.run(
        [*command, "--override-channels", "--channel", "conda-forge", *packages],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=INSTALL_TIMEOUT_S,
        check=False,
    )
    if done.returncode:
        output = (done.stderr or done.stdout).strip()[-2000:]
        pytest.fail(f"micromamba could not install {' '.join(packages)}:\n{output}", pytrace=False)
