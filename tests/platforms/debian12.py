"""Runs a command in a new, minimal Debian 12 root folder, to show that the project installs all that it needs.

The folder has only make, micromamba and a clone of the last commit. It is built anew for each command, and so are
the tests' downloads."""

import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.platforms import rootfolder
from tests.platforms.common import CHECKOUT, apt_source, call

NAME = "debian12"
CERTIFICATES = "/srv/certificates.crt"
"""A copy of this machine's certificate authorities. Installing ca-certificates overwrites the usual file."""


def run(command: Sequence[str], scratch: Path) -> int:
    """Run ``command`` in the clone, print its output and return its status."""
    root = scratch / "root"
    sources = (apt_source("bookworm"), apt_source("bookworm", "-security"))
    rootfolder.bootstrap(root, "bookworm", sources, ["make"])
    rootfolder.copy_network_files(root)
    shutil.copy(rootfolder.CERTIFICATES, root / CERTIFICATES.lstrip("/"))
    if micromamba := shutil.which("micromamba"):
        shutil.copy(micromamba, root / "usr/bin")
    no_services = root / "usr/sbin/policy-rc.d"  # they would run in this machine's network namespace
    no_services.write_text("#!/bin/sh\nexit 101\n")
    no_services.chmod(0o755)
    call("git", "clone", "--quiet", "--no-hardlinks", CHECKOUT, scratch / "checkout")
    (scratch / "wheels").mkdir()
    variables = {key: value for key, value in os.environ.items() if key == "PIP_INDEX_URL"}
    variables |= dict.fromkeys(("PIP_CERT", "MAMBA_SSL_VERIFY"), CERTIFICATES)
    variables |= rootfolder.proxies() | {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root"}
    argv = [*rootfolder.enter(root, scratch, scratch / "wheels"), *command]
    return subprocess.run(argv, env=variables, stdin=subprocess.DEVNULL, check=False).returncode
