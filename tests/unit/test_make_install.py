"""`make install` refuses an unsuitable interpreter before it changes anything.

A whole installation is in tests/real/systemd/test_real_systemd_pip.py."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.root


def refusal(tmp_path, python):
    """Run the target with a PREFIX that cannot be created, so that a missed refusal installs nothing."""
    (tmp_path / "file").touch()
    command = ["make", "install", f"PYTHON={python}", f"PREFIX={tmp_path}/file/meshd"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert "; nothing was changed\nhint: " in done.stderr
    return done.stderr


def test_a_missing_interpreter_is_refused(tmp_path):
    assert "python2.9 was not found" in refusal(tmp_path, "python2.9")


def test_an_old_interpreter_is_refused_with_its_version(tmp_path):
    old = tmp_path / "python3"
    old.write_text('#!/bin/sh\n[ "$1" = -V ] && echo Python 3.9.18\n')
    old.chmod(0o755)
    assert f"needs Python 3.11 or later, but {old} is Python 3.9.18" in refusal(tmp_path, old)


def test_an_interpreter_that_the_unit_cannot_reach_is_refused(tmp_path):
    tmp_path.chmod(0o700)
    private = shutil.copy(Path(sys.executable).resolve(), tmp_path)
    assert f"the unit's user cannot run {private}" in refusal(tmp_path, private)


def test_an_old_nft_is_refused(tmp_path, monkeypatch):
    (tmp_path / "nft").write_text("#!/bin/sh\necho nftables v1.0.2\n")
    (tmp_path / "nft").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    assert "needs nftables 1.0.6 or later, but this host has 1.0.2" in refusal(tmp_path, "python3")
