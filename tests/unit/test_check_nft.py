"""The installers' check of nft's version."""

import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "systemd/install-scripts/check-nft"


@pytest.mark.parametrize(
    ("version", "too_old"),
    [("0.9.8", True), ("1.0.2", True), ("1.0.6", False), ("1.0.6.1", False), ("1.0.10", False), ("1.1.3", False)],
)  # fmt: skip
def test_only_a_version_before_1_0_6_is_reported(tmp_path, version, too_old):
    (tmp_path / "nft").write_text(f"#!/bin/sh\necho 'nftables v{version} (Name #5)'\n")
    (tmp_path / "nft").chmod(0o755)
    said = subprocess.check_output(["sh", SCRIPT], env={"PATH": f"{tmp_path}:/usr/bin:/bin"}, text=True)
    assert said == (f"meshd needs nftables 1.0.6 or later, but this host has {version}\n" if too_old else "")
