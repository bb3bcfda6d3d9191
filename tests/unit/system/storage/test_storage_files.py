"""Whatever the disk refuses is one line with the file, the system's words and what to do; nothing is half written."""

import errno
import os

import pytest

from meshd import startup
from meshd.errors import ConfigError, StateError
from meshd.system.storage import files, identity

KEY = "0a0b:" + "A" * 43 + "=\n"


def test_what_is_written_is_read_back_and_is_the_owners_alone(tmp_path):
    files.write(tmp_path / "f", "one\n")
    files.write(tmp_path / "f", "two\n")
    assert files.read(tmp_path / "f") == b"two\n"
    assert [path.name for path in tmp_path.iterdir()] == ["f"]
    assert (tmp_path / "f").stat().st_mode & 0o777 == 0o600


def test_a_file_that_is_not_there_is_none(tmp_path):
    assert files.read(tmp_path / "f") is None


@pytest.mark.parametrize("use", [files.read, lambda path: files.write(path, "x")])
def test_a_directory_in_the_place_of_a_file_is_named(tmp_path, use):
    (tmp_path / "f").mkdir()
    with pytest.raises(StateError) as caught:
        use(tmp_path / "f")
    assert f"{tmp_path / 'f'}" in caught.value.what
    assert "cannot be used: Is a directory" in caught.value.what
    assert caught.value.hint == "there is a directory where meshd expects a file: move the directory away"


@pytest.mark.parametrize(
    ("number", "remedy"),
    [
        (errno.EACCES, "the daemon's user"),
        (errno.EPERM, "the daemon's user"),
        (errno.ENOSPC, "free up space"),
        (errno.EDQUOT, "free up space"),
        (errno.EROFS, "writable file system"),
        (errno.EIO, "check dmesg"),
    ],
)
def test_what_an_operator_can_mend_has_a_hint(tmp_path, number, remedy):
    with pytest.raises(StateError) as caught, files.as_state_errors(tmp_path / "journal"):
        raise OSError(number, "words")
    assert caught.value.what == f"{tmp_path / 'journal'}: cannot be used: words"
    assert remedy in caught.value.hint


@pytest.mark.parametrize("state_dir", ["file", "file/below"])
def test_a_file_in_the_place_of_state_dir_is_named(tmp_path, state_dir):
    (tmp_path / "file").write_text("precious")
    with pytest.raises(StateError, match=r"file.*cannot be used") as caught:
        identity.lock_state_dir(tmp_path / state_dir)
    assert "move the file away" in caught.value.hint
    assert (tmp_path / "file").read_text() == "precious"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_an_operators_file_may_come_from_windows(tmp_path, encoding):
    (tmp_path / "f").write_bytes(KEY.replace("\n", "\r\n").encode(encoding))
    assert files.read_config_text(tmp_path / "f") == KEY


@pytest.mark.parametrize(
    ("make", "what", "remedy"),
    [
        (lambda path: None, "no such file", "meshctl init"),
        (lambda path: path.mkdir(), "cannot be read: Is a directory", ""),
        (
            lambda path: path.symlink_to(path),
            "cannot be read: Too many levels of symbolic links",
            "must be able to read it",
        ),
        (
            lambda path: path.write_text(f"{KEY}# gr\u00f6\u00dfer", "cp1252"),
            "line 2: byte 0xF6 is not UTF-8 text",
            "save the file as UTF-8",
        ),
        (
            lambda path: path.write_text("#" * 262_145),
            "larger than 256 KiB",
            "check that this is the right file",
        ),
    ],
)
def test_an_operators_file_that_cannot_be_read_is_a_mistake_of_the_configuration(
    tmp_path, make, what, remedy
):
    make(tmp_path / "f")
    with pytest.raises(ConfigError) as caught:
        files.read_config_text(tmp_path / "f")
    assert caught.value.what == f"{tmp_path / 'f'}: {what}"
    assert remedy in caught.value.hint
    assert bool(remedy) == bool(caught.value.hint)


def test_an_operators_file_may_have_256_kib(tmp_path):
    (tmp_path / "f").write_text("#" * 262_144)
    assert len(files.read_config_text(tmp_path / "f")) == 262_144


# --- the keyring: seeded once, live from then on -------------------------------------------------------------


def test_the_operators_keyring_seeds_the_live_one_once(tmp_path):
    (tmp_path / "etc").write_text(KEY)
    seeded = startup.load_keyring(tmp_path / "etc", tmp_path)
    (tmp_path / "etc").unlink()
    assert startup.load_keyring(tmp_path / "etc", tmp_path) == seeded


@pytest.mark.parametrize("content", [b"", b"\xff\xfe\0", b"hello", b"0a0b:AAAA"])
def test_a_damaged_live_keyring_is_left_as_it_is(tmp_path, content):
    (tmp_path / "etc").write_text(KEY)
    (tmp_path / "keyring").write_bytes(content)
    with pytest.raises(StateError, match=r"keyring: .*; nothing was changed"):
        startup.load_keyring(tmp_path / "etc", tmp_path)
    assert (tmp_path / "keyring").read_bytes() == content


def test_a_file_that_cannot_be_written_anew_stays_as_it_was(tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    file = tmp_path / "identity"
    files.write(file, "old")
    monkeypatch.setattr(os, "write", full)
    with pytest.raises(StateError):
        files.write(file, "new")
    assert [(each.name, each.read_text()) for each in tmp_path.iterdir()] == [("identity", "old")]
