"""A host is who its disk says, on the machine it was made on, once at a time."""

import json
import os

import pytest

from meshd.errors import StateError
from meshd.system.storage import identity

SECRET = b"k" * 32


def test_the_second_start_is_the_same_host_with_the_first_secret(tmp_path):
    first = identity.load_or_create(tmp_path, SECRET, os.urandom, "machine-1")
    second = identity.load_or_create(tmp_path, b"another", os.urandom, "machine-1")
    assert (second.host, second.secret, second.key) == (first.host, SECRET, first.key)
    assert (first.cloned, second.cloned) == (False, False)
    assert (first.new, second.new) == (True, False)
    assert (tmp_path / "identity").stat().st_mode & 0o777 == 0o600


def test_a_copied_disk_becomes_another_host_and_keeps_the_old_state_aside(tmp_path):
    first = identity.load_or_create(tmp_path, SECRET, os.urandom, "machine-1")
    (tmp_path / "journal").write_bytes(b"what the original owns")
    clone = identity.load_or_create(tmp_path, SECRET, os.urandom, "machine-2")
    assert clone.cloned
    assert clone.host != first.host
    assert clone.key != first.key
    assert not (tmp_path / "journal").exists()
    assert (tmp_path / "cloned-1" / "journal").read_bytes() == b"what the original owns"
    assert identity.load_or_create(tmp_path, SECRET, os.urandom, "machine-2").host == clone.host


def described(**changed):
    return json.dumps({"format": 1, "host": "ab" * 16, "secret": "cd" * 32, "machine": "m", **changed})


@pytest.mark.parametrize(
    "text",
    ["", "{}", "nonsense", "[1]", "\xff", "[" * 100_000, described(host="zz"), described(host="ab"), described(host=1),
     described(secret="cd"), described(secret=None), described(key="ef")],
)  # fmt: skip
def test_a_file_that_is_no_identity_is_refused_and_left(tmp_path, text):
    (tmp_path / "identity").write_text(text)
    with pytest.raises(StateError, match="not a valid identity file"):
        identity.load_or_create(tmp_path, SECRET, os.urandom, "m")
    assert (tmp_path / "identity").read_text() == text


def test_an_identity_of_a_later_format_is_refused_and_left(tmp_path):
    (tmp_path / "identity").write_text(described(format=2))
    with pytest.raises(StateError, match="written in format 2, this version reads 1; nothing was changed"):
        identity.load_or_create(tmp_path, SECRET, os.urandom, "m")
    assert (tmp_path / "identity").read_text() == described(format=2)


@pytest.mark.parametrize("kept", ["journal", "journal.prev", "snapshot", "snapshot.prev"])
def test_a_journal_without_its_identity_is_not_run_under_another_id(tmp_path, kept):
    (tmp_path / kept).write_bytes(b"what the host that was here owns")
    with pytest.raises(StateError, match=f"identity: missing, but {kept} exists; nothing was changed"):
        identity.load_or_create(tmp_path, SECRET, os.urandom, "m")
    assert [path.name for path in tmp_path.iterdir()] == [kept]


def test_two_daemons_on_one_state_dir_are_one_too_many(tmp_path):
    fd = identity.lock_state_dir(tmp_path)
    with pytest.raises(StateError, match="another meshd is using this state_dir"):
        identity.lock_state_dir(tmp_path)
    os.close(fd)
    os.close(identity.lock_state_dir(tmp_path))


def test_an_identity_that_was_disowned_is_set_aside_at_the_next_start(tmp_path):
    first = identity.load_or_create(tmp_path, SECRET, os.urandom, "machine-1")
    (tmp_path / "journal").write_bytes(b"what the original owns")
    identity.mark_as_cloned(tmp_path)
    second = identity.load_or_create(tmp_path, b"n" * 32, os.urandom, "machine-1")
    assert second.cloned
    assert second.new
    assert (second.host != first.host, second.secret) == (True, SECRET)
    assert identity.load_or_create(tmp_path, SECRET, os.urandom, "machine-1").host == second.host
    third = identity.load_or_create(tmp_path, SECRET, os.urandom, "machine-1", copied=True)
    assert third.cloned
    assert third.host != second.host
    identity.load_or_create(tmp_path, SECRET, os.urandom, "machine-2")
    assert {path.name for path in tmp_path.glob("cloned-*")} == {"cloned-1", "cloned-2", "cloned-3"}


def test_an_identity_of_a_version_without_host_keys_gets_one_and_stays_readable_there(tmp_path):
    machine = "9a85b9ae2b2e0b8d3e7d8a1b0c1b6c57"
    first = identity.load_or_create(tmp_path, SECRET, os.urandom, machine)
    document = json.loads((tmp_path / "identity").read_text())
    del document["key"]
    (tmp_path / "identity").write_text(json.dumps(document))
    second = identity.load_or_create(tmp_path, SECRET, os.urandom, machine)
    assert (second.host, second.secret, len(second.key)) == (first.host, SECRET, 32)
    assert second.key != first.key
    assert identity.load_or_create(tmp_path, SECRET, os.urandom, machine) == second
    assert {**json.loads((tmp_path / "identity").read_text()), "key": None} == {**document, "key": None}


def test_an_identity_that_an_earlier_version_bound_to_this_machine_is_still_its_own(tmp_path):
    (tmp_path / "identity").write_text(described(machine="4da3709577049d7270d8f4d1e86d282b", key="ef" * 32))
    found = identity.load_or_create(tmp_path, SECRET, os.urandom, "machine-1")
    assert found == identity.Identity(b"\xab" * 16, b"\xcd" * 32, b"\xef" * 32)


def test_without_an_identity_there_is_nothing_to_disown(tmp_path):
    identity.mark_as_cloned(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_a_state_that_cannot_be_set_aside_is_refused_and_left(tmp_path):
    (tmp_path / "identity").write_text(described())
    (tmp_path / "cloned-1").symlink_to("nowhere")
    with pytest.raises(StateError, match="cloned-1: cannot be used"):
        identity.load_or_create(tmp_path, SECRET, os.urandom, "m")
    assert (tmp_path / "identity").read_text() == described()
