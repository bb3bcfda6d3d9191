"""What is synced before what is renamed, who may read the files, and that none stays open."""

import contextlib
import errno
import os
from pathlib import Path

import pytest

from meshd.errors import StateError
from meshd.model import Key, Kind
from meshd.system.storage import files, identity
from meshd.system.storage.bootcopy import RunDirStateCopy
from meshd.system.storage.journal import Journal

ENTRY = Key(Kind.ATTACHMENT, b"e" * 16)
DESCRIPTORS = Path("/proc/self/fd")


@pytest.fixture
def steps(monkeypatch):
    """The names of the files that are synced, and after "->" those that files are renamed to."""
    done, replace = [], os.replace
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda fd: done.append((DESCRIPTORS / str(fd)).readlink().name))
    monkeypatch.setattr(os, "replace", lambda old, new: (done.append(f"->{new.name}"), replace(old, new)))
    return done


@pytest.fixture
def disk(tmp_path):
    (tmp_path / "disk").mkdir()
    return tmp_path / "disk"


def open_in(folder):
    found = []
    for descriptor in DESCRIPTORS.iterdir():
        with contextlib.suppress(FileNotFoundError):
            found.append(descriptor.readlink())
    return [path.name for path in found if path.is_relative_to(folder.resolve())]


def full(*_):
    raise OSError(errno.ENOSPC, "No space left on device")


def test_a_file_is_synced_before_it_gets_its_name_and_the_name_before_anything_builds_on_it(disk, steps):
    journal = Journal(disk)
    for act, expected in (
        (journal.load, "journal disk"),
        (lambda: journal.append([ENTRY]), "journal"),
        (
            lambda: journal.compact([]),
            "snapshot.tmp journal.tmp ->snapshot disk ->journal.prev ->journal disk",
        ),
        (
            lambda: journal.compact([]),
            "snapshot.tmp journal.tmp ->snapshot.prev ->snapshot disk ->journal.prev ->journal disk",
        ),
        (journal.reserve_space, "reserve"),
        (lambda: files.write(disk / "keyring", "key"), "keyring.tmp ->keyring disk"),
    ):
        steps.clear()
        act()
        assert steps == expected.split()
    journal.close()


def test_a_mended_journal_is_durable_before_it_replaces_the_damaged_one(disk, steps):
    (disk / "journal").write_bytes(b"meshdjn1" + b"damaged" * 3)
    (disk / "journal.link").write_bytes(b"left by a crash")
    with contextlib.closing(Journal(disk)) as journal:
        journal.load()
    assert steps == ["journal.tmp", "->journal.replaced", "->journal", "disk", "journal", "disk"]
    assert open_in(disk) == []


def test_of_another_machines_state_the_identity_is_set_aside_last(disk, steps):
    identity.load_or_create(disk, bytes(32), os.urandom, "one")
    for name in ("journal", "journal.prev", "snapshot", "snapshot.prev"):
        (disk / name).touch()
    steps.clear()
    identity.load_or_create(disk, bytes(32), os.urandom, "another")
    assert steps[:5] == ["->journal", "->journal.prev", "->snapshot", "->snapshot.prev", "->identity"]
    assert (disk / "cloned-1").stat().st_mode & 0o777 == 0o700


def test_a_record_reaches_the_copy_only_once_the_disk_has_it(tmp_path, disk, monkeypatch):
    copy = RunDirStateCopy(tmp_path, bytes(16))
    with contextlib.closing(Journal(disk, copy)) as journal:
        journal.load()
        monkeypatch.setattr(os, "fdatasync", full)
        with pytest.raises(OSError, match="No space"):
            journal.append([ENTRY])
    assert (copy.folder / "journal").read_bytes() == (disk / "journal").read_bytes() == b"meshdjn1"


def test_a_refused_record_that_could_not_be_cut_off_is_told_by_its_cause_and_is_never_read(disk, monkeypatch):
    def broken(_):
        raise OSError(errno.EIO, "Input/output error")

    with contextlib.closing(Journal(disk)) as journal:
        journal.load()
        with monkeypatch.context() as patched:
            patched.setattr(os, "fdatasync", broken)
            patched.setattr(os, "ftruncate", full)
            with pytest.raises(OSError, match="Input/output"):
                journal.append([ENTRY] * 2)
        journal.append([ENTRY])
    with contextlib.closing(Journal(disk)) as journal:
        assert (journal.load(), journal.lost, journal.notes) == ([ENTRY], "", [])


def test_writes_that_the_disk_takes_in_parts_are_whole(disk, monkeypatch):
    write = os.write
    monkeypatch.setattr(os, "write", lambda fd, data: write(fd, data[:9]))
    (disk / "keyring.tmp").write_text("a longer draft that a crash has left")
    files.write(disk / "keyring", "more than nine bytes")
    assert (disk / "keyring").read_text() == "more than nine bytes"
    for expected in ([], [ENTRY]):
        with contextlib.closing(Journal(disk)) as journal:
            assert journal.load() == expected
            journal.append([ENTRY])
            assert journal.size == (disk / "journal").stat().st_size


def test_all_files_are_the_owners_alone_and_only_the_journal_and_its_copy_stay_open(tmp_path):
    disk, copy = tmp_path / "lib" / "disk", RunDirStateCopy(tmp_path, bytes(16))
    os.close(identity.lock_state_dir(disk))
    identity.load_or_create(disk, bytes(32), os.urandom, "machine")
    journal = Journal(disk, copy)
    journal.load()
    journal.reserve_space()
    journal.compact([])
    assert {path.stat().st_mode & 0o777 for path in disk.iterdir()} == {0o600}
    assert {path.stat().st_mode & 0o777 for path in (disk, copy.folder)} == {0o700}
    assert (disk / "reserve").stat().st_size == 1 << 20
    assert open_in(tmp_path) == ["journal", "journal"]
    for _ in range(2):
        journal.close()
    assert open_in(tmp_path) == []


@pytest.mark.parametrize("refused", ["os.write", "os.link", "shutil.copyfile"])
def test_a_compaction_that_is_refused_leaves_no_more_files_open(tmp_path, disk, monkeypatch, refused):
    with contextlib.closing(Journal(disk, RunDirStateCopy(tmp_path, bytes(16)))) as journal:
        journal.load()
        monkeypatch.setattr(refused, full)
        with contextlib.suppress(OSError):
            journal.compact([])
        assert open_in(tmp_path) == ["journal"] * (1 if refused == "shutil.copyfile" else 2)


def test_after_a_failed_last_sync_a_compaction_stands_and_no_record_is_acknowledged_without_that_sync(
    tmp_path, disk, monkeypatch
):
    copy = RunDirStateCopy(tmp_path, bytes(16))
    with contextlib.closing(Journal(disk, copy)) as journal:
        journal.load()
        with monkeypatch.context() as patched:
            patched.setattr(
                "meshd.system.storage.journal.sync_dir", lambda _: (disk / "journal.prev").exists() and full()
            )
            journal.compact([])
            with pytest.raises(OSError, match="No space"):
                journal.append([ENTRY] * 2)
        journal.append([ENTRY])
    assert copy.entries() == [ENTRY]
    assert (copy.folder / "snapshot").read_bytes() == (disk / "snapshot").read_bytes()
    with contextlib.closing(Journal(disk)) as journal:
        assert journal.load() == [ENTRY]


def test_a_lock_that_is_refused_is_closed(disk):
    with os.fdopen(identity.lock_state_dir(disk)):
        with pytest.raises(StateError):
            identity.lock_state_dir(disk)
        assert open_in(disk) == ["lock"]
