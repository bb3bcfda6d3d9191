"""Files are whole on the disk before they have their names, and belong to whoever must read them."""

import os
import pwd
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshctl.errors import Failed, WrongUsage
from meshctl.setup.files import NewFile, build_config_files, replace_atomically, write_new_files
from meshctl.setup.token import Token

KEYRING = NewFile("keyring", 0o600, "key\n")
UNNAMED = {"name": None, "bind": None, "advertise": None}


def test_a_configuration_has_no_defaults_and_its_secrets_are_the_owners_alone(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    assert build_config_files(Path("etc"), Token((), "key", (), "aa", "bb"), 7947, **UNNAMED) == [
        ("keyring", 0o600, "key\n"),
        ("cluster.toml", 0o600, 'operator = "aa"\nsecret = "bb"\n'),
        ("meshd.toml", 0o640, f'[gossip]\nkeyring = "{tmp_path}/etc/keyring"\n'),
    ]


def test_a_directory_that_toml_cannot_name_is_wrong_usage(tmp_path):
    with pytest.raises(WrongUsage, match="--config-dir"):
        build_config_files(tmp_path / "\udcff", Token((), "key"), None, **UNNAMED)


def test_content_is_synced_before_it_has_its_name_and_the_name_afterwards(tmp_path, monkeypatch):
    synced = []

    def fsync(descriptor):
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        synced.append((path if path.is_dir() else path.read_text(), (tmp_path / "keyring").exists()))

    monkeypatch.setattr(os, "fsync", fsync)
    before = set(os.listdir("/proc/self/fd"))
    write_new_files(tmp_path, [KEYRING])
    assert synced == [("key\n", False), (tmp_path, True)]
    assert set(os.listdir("/proc/self/fd")) <= before


def test_nobody_else_can_open_a_key_while_it_is_written(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fchmod", lambda *_: None)
    write_new_files(tmp_path, [KEYRING])
    assert (tmp_path / "keyring").stat().st_mode & 0o777 == 0o600


@pytest.mark.root
@pytest.mark.parametrize(
    ("user", "folder", "owners"),
    [(0, "new", [(71, 72), (71, 72)]), (0, "", [(0, 0), (71, 72)]), (1000, "new", [(0, 0), (0, 0)])],
)
def test_root_gives_what_it_makes_to_the_daemons_user(tmp_path, monkeypatch, user, folder, owners):
    monkeypatch.setattr(pwd, "getpwnam", {"meshd": SimpleNamespace(pw_uid=71, pw_gid=72)}.__getitem__)
    monkeypatch.setattr(os, "geteuid", lambda: user)
    write_new_files(tmp_path / folder, [KEYRING])
    found = [(tmp_path / folder / name).stat() for name in ("", "keyring")]
    assert [(each.st_uid, each.st_gid) for each in found] == owners


def test_a_failure_leaves_the_empty_directory_that_was_there(tmp_path):
    with pytest.raises(Failed, match="keyring already exists"):
        write_new_files(tmp_path, [KEYRING, NewFile("cluster.toml", 0o600, ""), KEYRING])
    assert os.listdir(tmp_path) == []


def test_a_failure_is_told_and_undone_also_where_somebody_has_removed_a_file_meanwhile(tmp_path):
    def files():
        yield from (KEYRING, NewFile("cluster.toml", 0o600, ""))
        (tmp_path / "keyring").unlink()
        yield NewFile("cluster.toml", 0o600, "")

    with pytest.raises(Failed, match=r"cluster\.toml already exists"):
        write_new_files(tmp_path, files())
    assert os.listdir(tmp_path) == []


def test_a_file_in_place_of_the_directory_is_no_configuration(tmp_path):
    (tmp_path / "etc").touch()
    with pytest.raises(Failed, match="etc cannot be written: file exists"):
        write_new_files(tmp_path / "etc", [KEYRING])


@pytest.mark.parametrize(
    ("code", "hint"), [(13, "run as root, or choose a writable directory with --config-dir"), (28, "")]
)
def test_a_name_that_cannot_be_given_is_not_taken_for_one_that_exists(tmp_path, monkeypatch, code, hint):
    def refuse(draft, path):
        raise OSError(code, "No", draft, None, path)

    monkeypatch.setattr(os, "link", refuse)
    with pytest.raises(Failed, match="cannot be written: no;") as caught:
        write_new_files(tmp_path, [KEYRING])
    assert caught.value.hint == hint


@pytest.mark.parametrize(
    ("content", "mode", "changed"), [(b"a", 0o644, False), (b"b", 0o644, True), (b"a", 0o755, True)]
)
def test_a_file_is_replaced_where_content_or_mode_differ_and_its_reader_keeps_the_old(
    tmp_path, content, mode, changed
):
    path = tmp_path / "meshd"
    assert replace_atomically(path, b"a", 0o644)
    with path.open("rb") as reader:
        assert replace_atomically(path, content, mode) is changed
        assert (reader.read(), path.read_bytes(), path.stat().st_mode & 0o777) == (b"a", content, mode)


def test_nothing_is_written_through_a_link_that_has_the_drafts_name(tmp_path, monkeypatch):
    monkeypatch.setattr("secrets.token_hex", lambda _: "00")
    (tmp_path / ".keyring.00").symlink_to("elsewhere")
    with pytest.raises(Failed, match="cannot be written"):
        write_new_files(tmp_path, [KEYRING])
    assert os.listdir(tmp_path) == []
