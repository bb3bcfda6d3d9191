"""The Debian package's warning about a rollback that goes too far."""

import subprocess
from pathlib import Path

import pytest

from tests.support import releases

PRERM = Path(__file__).parents[2] / "systemd" / "deb" / "prerm"
FAKES = {"dpkg-query": "echo 2.0", "py3clean": ""}


@pytest.mark.parametrize(
    ("version", "warns"), [(releases.ALL[-2], True), (releases.PREVIOUS, False), ("3.0", False)]
)
def test_only_a_downgrade_past_the_limit_warns(tmp_path, version, warns):
    for name, script in FAKES.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    argv = ["sh", PRERM, "upgrade", version]
    path = {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    done = subprocess.run(argv, env=path, capture_output=True, text=True, check=True)
    assert ("one release at a time" in done.stderr) is warns
