"""The Debian package's warning before a node that enforces NetworkPolicy is downgraded."""

import subprocess
from pathlib import Path

import pytest

from meshctl.setup.kubernetes import FOLDER

PRERM = Path(__file__).parents[4] / "systemd" / "deb" / "prerm"
FAKES = {"dpkg-query": "echo 2.0", "deb-systemd-invoke": "", "py3clean": ""}


@pytest.mark.parametrize(
    ("version", "set_up", "warns"), [("1.0", True, True), ("1.0", False, False), ("3.0", True, False)]
)
def test_only_the_downgrade_of_a_node_that_is_set_up_warns(tmp_path, version, set_up, warns):
    for name, script in FAKES.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    if set_up:
        (tmp_path / "server").touch()
    argv = ["sh", "-c", PRERM.read_text().replace(str(FOLDER), str(tmp_path)), "prerm", "upgrade", version]
    path = {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    done = subprocess.run(argv, env=path, capture_output=True, text=True, check=True)
    assert ("meshctl kubernetes teardown" in done.stderr) is warns
