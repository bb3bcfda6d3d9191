"""A key that others may read is told."""

import subprocess

import pytest

from meshd.config import parse
from meshd.features.hosts.exposure import exposure_alarm, secret_files


@pytest.fixture
def files(tmp_path):
    (tmp_path / "state").mkdir()
    settings = parse(
        f'[host]\nstate_dir = "{tmp_path}/state"\n[gossip]\nkeyring = "{tmp_path}/keyring"\n', "f"
    )
    for file in secret_files(settings):
        file.write_text("secret")
        file.chmod(0o600)
    return secret_files(settings)


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620, 0o644])
def test_a_secret_that_others_may_open_is_told_until_it_is_closed(files, mode):
    assert exposure_alarm(files) is None
    for file in files:
        file.chmod(mode)
        assert f"can open {file} (mode {mode:04o})" in exposure_alarm(files).summary
        file.chmod(0o400)
    assert exposure_alarm(files) is None


def test_one_that_is_not_there_is_nobodys_to_read(files):
    files[0].unlink()
    assert exposure_alarm(files) is None


def test_both_keyrings_and_the_identity_are_secrets_and_all_open_ones_are_named(files, tmp_path):
    assert files == [tmp_path / name for name in ("keyring", "state/keyring", "state/identity")]
    for file in files:
        file.chmod(0o602)
    files[0].unlink()
    assert f"{files[1]} (mode 0602), {files[2]} (mode 0602)," in exposure_alarm(files).summary
    subprocess.run(["sh", "-c", exposure_alarm(files).remedy], check=True)
    assert exposure_alarm(files) is None
