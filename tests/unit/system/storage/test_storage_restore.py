"""What a start takes from the boot's copy where state_dir is empty, or one of its files is wrong."""

import contextlib
import itertools
import os
import shutil
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from meshd import startup
from meshd.core.wire import keys
from meshd.errors import Expelled, StateError, Unavailable
from meshd.model import HOST_NETNS, Attachment, Forgotten, Item, Key, Kind, Rank, Version
from tests.lab.labtools import long_except
from tests.support.server import HERE, PEER, RING, member, server  # noqa: F401

pytestmark = pytest.mark.usefixtures("inline_threads")
WEB = Attachment("b", 7, "/p", "eth0", "mh1", "mp1")
ROTATED, FOREIGN = (keys.Keyring((keys.RingKey(n, bytes([n]) * 32),)) for n in (2, 3))
FILES = ("identity", "keyring", "snapshot", "journal")


@pytest.fixture
def host(request, monkeypatch):
    """A host with a container, a snapshot, a journal and a rotated key."""
    for call in ("fsync", "fdatasync"):  # for speed: test_storage_durable.py tests them
        monkeypatch.setattr(os, call, lambda _: None)
    made = request.getfixturevalue("server")
    made.load((Kind.ATTACHMENT, WEB, PEER))
    (made.state_dir / "keyring").write_text(keys.format_keyring(ROTATED))
    with contextlib.ExitStack() as stack:
        loaded = startup.load_host_state(made.settings, stack)
        loaded.journal.compact(loaded.store.everything())
    made.me = made.load((Kind.MEMBER, member(HERE))).who.host
    made.copy = made.folder / "run" / "state" / made.me.hex()
    return made


def state(loaded):
    return loaded.who, loaded.ring, [*loaded.store.everything()]


def written(host):
    return {name: (host.state_dir / name).read_bytes() for name in FILES}


def empty(host):
    shutil.rmtree(host.state_dir)
    host.state_dir.mkdir()


def write(host, entry):
    with contextlib.ExitStack() as stack:
        startup.load_host_state(host.settings, stack).journal.append([entry])


def seed(host, ring):
    (host.folder / "keyring").write_text(keys.format_keyring(ring))


async def test_an_empty_state_dir_is_restored_and_status_says_how_to_get_a_new_host(host, mock_clock):
    before, files = state(host.load()), written(host)
    empty(host)
    async with host.started() as cluster:
        assert cluster.alarms["state-restored"].endswith(
            "it was empty; nothing was lost; check that disk for faults, then restart meshd to clear this warning; "
            "to start as a new host instead (containers may lose their names): "
            f"systemctl stop meshd; rm -r {host.state_dir} {host.copy.parent}; systemctl start meshd"
        )
    assert (state(host.load()), written(host)) == (before, files)
    assert {
        (folder / name).stat().st_mode & 0o777 for folder in (host.state_dir, host.copy) for name in FILES
    } == {0o600}


def attach_instead(host, **changes):
    write(host, Item(Kind.ATTACHMENT, PEER, Version(2, 0, PEER), replace(WEB, **changes)))


NEW_HOST = {
    "no container": lambda host: write(host, Key(Kind.ATTACHMENT, PEER)),
    "only the host is attached": lambda host: attach_instead(host, netns_cookie=HOST_NETNS),
    "a container of another boot": lambda host: attach_instead(host, boot_id="before"),
    "left": lambda host: write(host, Item(Kind.MEMBER, host.me, Version(1, Rank.LEFT, b"s" * 16), member(HERE))),
    "another cluster's key": lambda host: seed(host, FOREIGN),
    "another cluster's secret": lambda host: (host.folder / "cluster.toml").write_text(f'secret = "{"73" * 32}"'),
    "another machine": lambda host: host.files.update({"/etc/machine-id": "other"}),
    "no copy": lambda host: shutil.rmtree(host.copy.parent),
    "a copy without identity": lambda host: (host.copy / "identity").unlink(),
    "a damaged copy": lambda host: (host.copy / "snapshot").write_bytes(b"?"),
}  # fmt: skip


@pytest.mark.parametrize("case", NEW_HOST)
def test_otherwise_an_empty_state_dir_makes_a_new_host(host, case):
    NEW_HOST[case](host)
    empty(host)
    loaded = host.load()
    assert (loaded.who.new, [*loaded.store.everything()], loaded.journal.restored) == (True, [], "")


@pytest.mark.parametrize("signature", [b"", b"s" * 64], ids=["forgotten", "expelled"])
def test_a_host_that_was_put_out_comes_again_as_its_hint_says(host, signature):
    host.load((Kind.FORGOTTEN, Forgotten("h", "p", 0, 1, signature)))
    with pytest.raises(Expelled):
        host.load()
    empty(host)
    loaded = host.load()
    assert (loaded.who.new, loaded.ring) == (True, RING)


@pytest.mark.parametrize("by", ["a key in use", "its secret"])
def test_an_operators_keyring_with_a_later_key_is_of_the_same_cluster(host, by):
    seed(host, ROTATED if by == "a key in use" else FOREIGN)
    if by == "its secret":
        (host.folder / "cluster.toml").write_text(f'secret = "{keys.derive_digest_key(RING.primary).hex()}"')
    empty(host)
    assert host.load().who.host == host.me


def test_a_copy_without_a_keyring_as_earlier_versions_leave_it_is_restored_with_the_operators(host):
    (host.copy / "keyring").unlink()
    empty(host)
    loaded = host.load()
    assert (loaded.who.host, loaded.ring) == (host.me, RING)


@pytest.mark.parametrize("last", FILES[:3])
def test_a_restore_that_is_killed_half_way_is_finished_by_the_next_start(host, last):
    before, order = state(host.load()), ["keyring", "identity", "snapshot"]
    empty(host)
    for name in order[: order.index(last) + 1]:
        shutil.copy(host.copy / name, host.state_dir)
    assert state(host.load()) == before


async def test_a_key_that_comes_after_the_disk_has_failed_is_restored_too(host, mock_clock):
    async with host.started() as cluster:
        shutil.rmtree(host.state_dir)
        cluster.node.sealer = SimpleNamespace(keyring=FOREIGN)
        with pytest.raises(Unavailable):
            await cluster.features.hosts.ring_file.save(cluster)
    host.state_dir.mkdir()
    assert (host.copy / "keyring").stat().st_mode & 0o777 == 0o600
    assert host.load().ring == FOREIGN


@pytest.mark.slow
@pytest.mark.parametrize("name", long_except(FILES, "journal"))
def test_whichever_byte_is_wrong_a_start_ends_with_the_same_state(host, name):
    before, files = state(host.load()), written(host)
    size = len(files[name])
    # Behind the header of a snapshot or journal, one checksum covers all bytes alike, so a sample is enough.
    sample = [*range(64), *range(64, size, 7), size - 1]
    for at in sample if name in ("snapshot", "journal") else range(size):
        wrong = bytearray(files[name])
        wrong[at] ^= 1  # most digits and letters stay such, so the file may read well
        (host.state_dir / name).write_bytes(wrong)
        loaded = host.load()
        assert (state(loaded), written(host)) == (before, files), at
        assert loaded.journal.restored, at


def test_an_identity_that_a_later_version_wrote_is_refused_and_nothing_is_replaced(host):
    shutil.copytree(host.copy, host.folder / "left")
    host.load((Kind.MEMBER, member(HERE)))  # the later version starts, and keeps no such copy
    shutil.copytree(host.folder / "left", host.copy, dirs_exist_ok=True)
    path = host.state_dir / "identity"
    path.write_text(path.read_text().replace('"format": 1', '"format": 2'))
    files = written(host)
    with pytest.raises(StateError, match="written in format 2"):
        host.load()
    assert written(host) == files


def test_a_keyring_beside_a_later_versions_journal_is_not_replaced(host):
    (host.state_dir / "journal").write_bytes(b"meshdjn2 later")
    (host.state_dir / "keyring").write_bytes(b"later")
    files = written(host)
    with pytest.raises(StateError, match="nothing was changed"):
        host.load()
    assert written(host) == files


@pytest.mark.parametrize(("seeded", "used"), [(RING, ROTATED), (None, ROTATED), (FOREIGN, FOREIGN)])
def test_a_keyring_that_is_gone_is_restored_unless_the_operator_seeds_another(host, seeded, used):
    seed(host, seeded) if seeded else (host.folder / "keyring").unlink()
    (host.state_dir / "keyring").unlink()
    assert host.load().ring == used


@pytest.mark.parametrize("backup", [False, True])
def test_a_keyring_with_other_keys_is_replaced_only_where_it_came_with_an_old_journal(host, backup):
    (host.state_dir / "keyring").write_text(keys.format_keyring(FOREIGN))
    if backup:
        (host.state_dir / "journal").write_bytes(b"meshdjn1")
    assert host.load().ring == (ROTATED if backup else FOREIGN)


def test_another_hosts_backup_keeps_its_keyring(host):
    backup, before = shutil.copytree(host.state_dir, host.folder / "backup"), state(host.load())
    shutil.rmtree(host.copy.parent)
    empty(host)
    host.load((Kind.MEMBER, member(HERE)))
    shutil.copytree(backup, host.state_dir, dirs_exist_ok=True)
    assert state(host.load()) == before


def test_one_container_among_the_hosts_own_endpoints_is_enough_for_a_restore(host):
    attach_instead(host, netns_cookie=HOST_NETNS)
    write(host, Item(Kind.ATTACHMENT, b"w" * 16, Version(0, 0, PEER), WEB))
    empty(host)
    assert host.load().who.host == host.me


@pytest.mark.parametrize("name", ["identity", "keyring"])
def test_a_file_that_is_cut_short_is_restored_and_that_is_told(host, name):
    before = written(host)
    (host.state_dir / name).write_bytes(before[name][:5])
    assert host.load().journal.restored == f"its {name} is damaged"
    assert written(host) == before


def test_a_state_dir_of_another_host_does_not_get_the_copys_keyring(host):
    identity = host.state_dir / "identity"
    identity.write_text(identity.read_text().replace(host.me.hex(), PEER.hex()))
    for name in ("keyring", "journal", "snapshot"):
        (host.state_dir / name).unlink()
    assert host.load().ring != ROTATED


def test_a_copy_of_another_machine_puts_nothing_into_an_empty_state_dir(host):
    (host.copy / "identity").write_bytes(b"?")
    empty(host)
    assert host.load().ring == RING


def test_a_copy_without_a_keyring_is_not_of_the_cluster_of_another_key(host):
    (host.copy / "keyring").unlink()
    seed(host, FOREIGN)
    empty(host)
    assert host.load().who.new


def test_a_damaged_keyring_of_the_copy_replaces_none(host):
    (host.copy / "keyring").write_bytes(b"?")
    (host.state_dir / "journal").write_bytes(b"meshdjn1")
    assert host.load().ring == ROTATED


def test_a_journal_that_cannot_be_read_beside_a_wrong_keyring_is_told_in_our_words(host):
    (host.state_dir / "keyring").write_bytes(b"?")
    (host.state_dir / "journal").unlink()
    (host.state_dir / "journal").mkdir()
    with pytest.raises(StateError, match="directory"):
        host.load()


@pytest.mark.parametrize("names", [*itertools.combinations(FILES, 2), FILES], ids="+".join)
def test_files_that_are_damaged_together_are_all_restored(host, names):
    before, files = state(host.load()), written(host)
    for name in names:
        (host.state_dir / name).write_bytes(files[name][:5])
    assert (state(host.load()), written(host)) == (before, files)
