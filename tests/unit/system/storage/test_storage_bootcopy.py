"""What a host knows outlives its disk's state, as long as the machine is not restarted."""

import functools
import shutil

import msgspec
import pytest
from structlog.testing import capture_logs

from meshd.errors import StateError
from meshd.model import Attachment, Item, Key, Kind, MemberFacts, Network, Version
from meshd.system.storage.bootcopy import RunDirStateCopy, build_store_from_entries
from meshd.system.storage.journal import Journal

ME, OTHER = b"m" * 16, b"o" * 16
FACTS = MemberFacts(name="h", address=bytes(4), port=7947, session=b"s" * 16)


def started(incarnation, host=ME):
    return Item(Kind.MEMBER, host, Version(incarnation, 0, FACTS.session), FACTS)


def attached(number):
    body = Attachment("boot", number, "/p", "eth0", f"mh{number}", f"mp{number}")
    return Item(Kind.ATTACHMENT, bytes([number]) * 16, Version(0, 0, ME), body)


class Host:
    """One machine: a disk, and a run_dir until ``reboot``."""

    def __init__(self, folder):
        self.disk, self.run = folder / "disk", folder / "run"
        self.disk.mkdir()
        self.run.mkdir()
        self.incarnation = 0

    def daemon(self, *batches, keeps_copy=True, compact=False):
        """Start a daemon, have it write, kill it; return what it had loaded, as ids."""
        journal = Journal(self.disk, RunDirStateCopy(self.run, ME) if keeps_copy else None)
        entries = journal.load()
        self.incarnation += 1
        journal.append([started(self.incarnation)])
        for batch in batches:
            journal.append(batch)
        if compact:
            held = build_store_from_entries(
                [*entries, started(self.incarnation), *(e for b in batches for e in b)], b""
            )
            journal.compact(held.everything())
        self.restored = journal.restored
        return self.attachments(entries)

    @staticmethod
    def attachments(entries):
        return {item.id[0] for item in build_store_from_entries(entries, b"").all(Kind.ATTACHMENT)}

    def flip(self, name):
        data = bytearray((self.disk / name).read_bytes())
        data[len(data) // 2] ^= 1
        (self.disk / name).write_bytes(data)


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path)


def test_a_start_after_a_start_has_nothing_to_restore(host):
    host.daemon([attached(1)])
    assert host.daemon([attached(2)], compact=True) == {1}
    assert host.daemon([attached(3)]) == {1, 2}
    assert host.daemon() == {1, 2, 3}
    assert host.restored == ""


@pytest.mark.parametrize("compact", [False, True])
@pytest.mark.parametrize("harm", ["journal", "snapshot", "moved away", "older"])
def test_state_that_was_harmed_under_running_containers_is_restored_whole(host, harm, compact):
    host.daemon([attached(1)], compact=True)
    older = shutil.copytree(host.disk, host.disk.with_name("backup"))
    host.daemon([attached(2)], [Key(Kind.ATTACHMENT, attached(1).id)], [attached(3)], compact=compact)
    if harm in ("journal", "snapshot"):
        host.flip(harm)
    else:
        for file in host.disk.iterdir():
            file.unlink()
    if harm == "older":
        shutil.copytree(older, host.disk, dirs_exist_ok=True)
    assert host.daemon([attached(4)]) == {2, 3}
    why = {"moved away": "it is missing", "older": "it is older"}.get(harm, "it is damaged (")
    assert host.restored.startswith(why)
    assert host.daemon() == {2, 3, 4}
    assert host.restored == ""


def test_a_state_that_was_replaced_is_not_read_again_where_the_snapshot_is_damaged_later(host):
    for number in (1, 2):
        host.daemon([attached(number)], compact=True)
    older = shutil.copytree(host.disk, host.disk.with_name("backup"))
    host.daemon([attached(3)], compact=True)
    shutil.rmtree(host.disk)
    shutil.copytree(older, host.disk)
    assert host.daemon() == {1, 2, 3}
    shutil.rmtree(host.run)  # a reboot
    host.flip("snapshot")
    with pytest.raises(StateError, match=r"snapshot: .*; nothing was changed"):
        host.daemon()


def test_a_disk_that_is_one_record_ahead_is_right(host):
    host.daemon([attached(1)])
    journal = Journal(host.disk)
    journal.load()
    journal.append([attached(2)])  # killed before the copy was written
    assert host.daemon() == {1, 2}
    assert host.restored == ""


def test_a_kill_between_a_compaction_and_its_copy_loses_nothing_and_alarms_nobody(host):
    host.daemon([attached(1)], [attached(2)])
    journal = Journal(host.disk)
    journal.compact(build_store_from_entries(journal.load(), b"").everything())
    assert host.daemon() == {1, 2}
    assert host.restored == ""


@pytest.mark.parametrize("compact", [False, True])
def test_an_older_version_that_ran_in_between_and_keeps_no_copy_is_believed(host, compact):
    host.daemon([attached(1)])
    host.daemon([Key(Kind.ATTACHMENT, attached(1).id)], [attached(2)], keeps_copy=False, compact=compact)
    assert host.daemon() == {2}
    assert host.restored == ""


def test_a_host_with_a_new_identity_gets_nothing_of_the_one_before(host):
    host.daemon([attached(1)])
    for file in host.disk.iterdir():
        file.unlink()
    journal = Journal(host.disk, RunDirStateCopy(host.run, OTHER))
    assert journal.load() == []
    assert [folder.name for folder in (host.run / "state").iterdir()] == [OTHER.hex()]


@pytest.mark.parametrize("name", ["journal", "snapshot"])
@pytest.mark.parametrize("keeps_copy", [False, True])
def test_what_a_later_version_wrote_is_refused_and_not_replaced(host, name, keeps_copy):
    host.daemon([attached(1)], compact=True)
    host.daemon(keeps_copy=keeps_copy)  # the later version, whose format differs by its number alone
    for folder in (host.disk, host.run / "state" / ME.hex())[: 1 + keeps_copy]:
        data = (folder / name).read_bytes()
        (folder / name).write_bytes(data[:7] + b"2" + data[8:])
    written = contents(host.disk)
    with pytest.raises(StateError) as caught:
        host.daemon()
    assert "later" in caught.value.hint
    assert contents(host.disk) == written


def test_a_keyring_that_the_copy_cannot_take_leaves_no_old_one_there(host):
    (host.disk / "keyring").write_text("old")
    host.daemon()
    copy = RunDirStateCopy(host.run, ME)
    assert copy.read("keyring") == b"old"
    (copy.folder / "keyring.tmp").mkdir()
    copy.save_keyring("new")
    assert copy.read("keyring") == b""


def test_a_copy_that_finds_no_room_is_removed_and_the_disk_goes_on(host, monkeypatch):
    copy = RunDirStateCopy(host.run, ME)
    journal = Journal(host.disk, copy)
    journal.load()
    journal.append([attached(1)])
    monkeypatch.setattr("meshd.system.storage.bootcopy.os.write", lambda fd, data: 0)
    copy.append(b"record")
    monkeypatch.undo()
    assert not copy.folder.exists()
    journal.append([attached(2)])
    journal.close()
    assert host.attachments(Journal(host.disk).load()) == {1, 2}


@pytest.mark.parametrize("part", [0.1, 0.5], ids=["the start", "what was attached"])
def test_a_damaged_copy_does_not_replace_a_good_disk(host, part):
    host.daemon([attached(1)], [attached(2)])
    (path,) = (host.run / "state").glob("*/journal")
    data = bytearray(path.read_bytes())
    data[int(part * len(data))] ^= 1
    path.write_bytes(data)
    assert host.daemon() == {1, 2}
    assert host.restored == ""


def test_a_copy_that_cannot_be_read_does_not_stop_a_start(host):
    host.daemon([attached(1)])
    (host.run / "state" / ME.hex() / "snapshot").mkdir()
    assert (host.daemon(), host.restored) == ({1}, "")


def test_a_disk_is_compared_with_the_copy_beyond_the_first_chunk(host, monkeypatch):
    monkeypatch.setattr("meshd.system.storage.bootcopy.CHUNK_BYTES", 16)
    host.daemon([attached(1)], [attached(2)])
    host.flip("journal")
    assert host.daemon() == {1, 2}


def test_versions_of_gossiped_items_count_too(host):
    newer = msgspec.structs.replace(started(5, OTHER), version=Version(6, 0, FACTS.session))
    host.daemon([started(5, OTHER)])
    saved = (host.disk / "journal").read_bytes()
    host.incarnation -= 1
    host.daemon([newer])
    (host.disk / "journal").write_bytes(saved)
    host.daemon()
    assert host.restored == "it is older than the last state written"


def contents(folder):
    return {
        name: (folder / name).read_bytes() for name in ("snapshot", "journal") if (folder / name).exists()
    }


def test_the_copy_equals_the_disk_after_a_start_a_record_and_a_compaction(host):
    host.daemon([attached(1)], compact=True, keeps_copy=False)
    journal = Journal(host.disk, RunDirStateCopy(host.run, ME))
    append = functools.partial(journal.append, [attached(2)])
    for step in (journal.load, append, lambda: journal.compact([attached(2)]), append):
        step()
        assert contents(host.run / "state" / ME.hex()) == contents(host.disk)
    journal.close()


@pytest.mark.parametrize(
    ("compact", "harm"),
    [
        pytest.param(True, lambda disk: (disk / "snapshot").unlink(), id="no snapshot"),
        pytest.param(
            True,
            lambda disk: (disk / "snapshot").write_bytes(contents(disk)["snapshot"] + b"?"),
            id="a longer snapshot",
        ),
        pytest.param(False, lambda disk: (disk / "snapshot").write_bytes(b"?"), id="a stray snapshot"),
    ],
)
def test_a_snapshot_that_is_not_the_copys_is_put_right_though_the_journal_is_the_same(host, compact, harm):
    host.daemon([attached(1)], compact=compact)
    harm(host.disk)
    assert host.daemon() == {1}
    assert host.restored


@pytest.mark.parametrize(
    "last",
    [
        attached(2),
        Key(Kind.ATTACHMENT, attached(1).id),
        Item(Kind.LOCAL_NETWORK, OTHER, Version(0, 1, ME), Network("n", "bridge", ())),
    ],
)
def test_a_disk_that_has_lost_one_local_entry_is_restored(host, last):
    host.daemon([attached(1)], [last])
    (host.disk / "journal").write_bytes(contents(host.disk)["journal"][:-1])
    host.daemon()
    assert host.restored == "it is older than the last state written"


def test_only_the_last_start_of_this_host_says_whether_the_disk_is_later(host):
    host.daemon([started(99, OTHER)])
    saved = contents(host.disk)["journal"]
    host.daemon([attached(1)])
    (host.disk / "journal").write_bytes(saved)
    host.daemon([attached(2)], keeps_copy=False)
    assert host.daemon() == {2}


def test_a_replay_forgets_local_items_and_never_gossiped_ones():
    network = Item(Kind.LOCAL_NETWORK, OTHER, Version(0, 1, ME), Network("n", "bridge", ()))
    assert [
        *build_store_from_entries([network, started(1), network.key, started(1).key], b"").everything()
    ] == [started(1)]


@pytest.mark.parametrize("at_start", [True, False])
def test_a_copy_that_cannot_be_written_is_warned_of_once_and_stops_nothing(host, at_start):
    copy = RunDirStateCopy(host.run, ME)
    journal = Journal(host.disk, copy)
    with capture_logs() as logged:
        if at_start:
            (host.run / "state").touch()
        journal.load()
        if not at_start:
            (copy.folder / "journal.tmp").mkdir()
        for _ in range(2):
            journal.compact([attached(1)])
            journal.append([attached(2)])
    journal.close()
    assert [line["log_level"] for line in logged] == ["warning"]
    assert not copy.folder.exists()
    assert host.daemon() == {1, 2}


def test_a_copy_that_cannot_be_compared_is_neither_of_the_disk_nor_nearly_equal(host):
    host.daemon([attached(1)])
    copy = RunDirStateCopy(host.run, ME)
    assert (copy.is_copy_of(host.disk), copy.matches_within_one_byte(host.disk)) == (True, True)
    (host.disk / "journal").unlink()
    (host.disk / "journal").mkdir()
    assert (copy.is_copy_of(host.disk), copy.matches_within_one_byte(host.disk)) == (False, False)


def test_two_wrong_bytes_on_the_disk_are_not_nearly_the_copy(host):
    host.daemon([attached(1)])
    (host.disk / "journal").write_bytes(b"??" + (host.disk / "journal").read_bytes()[2:])
    assert not RunDirStateCopy(host.run, ME).matches_within_one_byte(host.disk)


def test_a_file_that_has_left_the_disk_leaves_the_copy(host):
    (host.disk / "keyring").write_text("old")
    host.daemon([attached(1)])
    (host.disk / "keyring").unlink()
    host.daemon()
    assert RunDirStateCopy(host.run, ME).read("keyring") == b""


def test_an_empty_copy_is_of_no_disk(host):
    assert not RunDirStateCopy(host.run, ME).is_copy_of(host.disk)
