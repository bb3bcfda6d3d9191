"""A socket at its path: who may open it, and what is left when it cannot be made or has ended."""

import errno
import os
import socket
import struct
from pathlib import Path
from unittest.mock import Mock

import pytest

from meshd.errors import Conflict, Unavailable
from meshd.system.http.credentials import AccessPolicy, PeerCredentials, read_peer_credentials
from meshd.system.http.listen import close_and_unlink, listen, open_listeners


@pytest.fixture
def path(tmp_path):
    return tmp_path / "api.sock"


def test_nobody_else_can_connect_before_group_and_mode_are_right(path, monkeypatch):
    seen, group = [], os.getegid() + 1
    monkeypatch.setattr(
        os, "chown", lambda at, *ids: seen.append((Path(at).stat().st_mode & 0o777, path.exists(), ids))
    )
    for wanted in (group, os.getegid(), None):
        with listen(str(path), 0o660, wanted) as sock:
            assert (sock.getblocking(), os.umask(0o022)) == (False, 0o022)
    assert seen == [(0o600, False, (-1, group))]


def test_a_socket_that_cannot_get_its_group_leaves_nothing(path, monkeypatch):
    monkeypatch.setattr(os, "chown", Mock(side_effect=PermissionError(errno.EPERM, "not permitted")))
    before = len(os.listdir("/proc/self/fd"))
    with pytest.raises(Unavailable) as caught:
        listen(str(path), 0o660, os.getegid() + 1)
    assert caught.value.what == f"cannot listen at {path}: not permitted"
    assert os.listdir(path.parent) == []
    assert len(os.listdir("/proc/self/fd")) <= before


def test_a_missing_folder_is_made_and_a_file_in_its_place_is_named(tmp_path):
    open_listeners(str(tmp_path / "a/b/s"), 0o600, None, []).close()
    assert (tmp_path / "a/b").stat().st_mode & 0o777 == 0o755
    (tmp_path / "f").touch()
    with pytest.raises(Unavailable, match="f: cannot be used as run_dir"):
        open_listeners(str(tmp_path / "f/s"), 0o600, None, [])
    with pytest.raises(Unavailable, match="f/s: Not a directory"):
        listen(str(tmp_path / "f/s"), 0o600)


@pytest.mark.parametrize(("configured", "warnings"), [("api.sock", 0), ("other.sock", 1)])
def test_systemds_socket_keeps_its_path_and_is_warned_of_where_it_is_elsewhere(
    path, monkeypatch, configured, warnings
):
    monkeypatch.setattr("meshd.system.http.listen.log", log := Mock())
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(str(path))
        open_listeners(str(path.with_name(configured)), 0o600, None, [sock]).close()
        assert (sock.fileno(), path.is_socket(), log.warning.call_count) == (-1, True, warnings)


def test_what_has_taken_the_path_meanwhile_is_not_removed(path):
    ours = listen(str(path), 0o600)
    path.unlink()
    close_and_unlink(str(path), ours)
    with listen(str(path), 0o600):
        close_and_unlink(str(path), ours)
        assert path.is_socket()
    path.unlink()
    path.touch()
    close_and_unlink(str(path), ours)
    assert path.is_file()


def test_a_daemon_whose_backlog_is_full_keeps_its_socket(path):
    with listen(str(path), 0o600) as busy:
        busy.listen(0)
        for _ in range(3):
            with pytest.raises(Conflict, match="another process is listening"):
                listen(str(path), 0o600)


def test_a_peer_whose_groups_are_not_told_is_in_its_primary_group_alone():
    def peer(number):
        return read_peer_credentials(
            Mock(getsockopt=Mock(side_effect=[struct.pack("=iII", 3, 1, 2), OSError(number, "no")]))
        )

    assert {*map(peer, (errno.ERANGE, errno.EINVAL, errno.ENOPROTOOPT))} == {PeerCredentials(1, 2, 3, (2,))}
    with pytest.raises(OSError, match="no"):
        peer(errno.EBADF)


@pytest.mark.parametrize(
    ("gid", "groups", "reads"), [(9, (), True), (1, (1, 9, 2), True), (1, (1, 2), False)]
)
def test_a_reader_is_one_by_any_of_its_groups(gid, groups, reads):
    peer, access = PeerCredentials(7, gid, 1, groups), AccessPolicy(1, 9)
    assert (access.may_use_api(peer), access.may_change(peer)) == (reads, False)


def test_all_of_systemds_sockets_are_taken_compared_and_closed(path, monkeypatch):
    monkeypatch.setattr("meshd.system.http.listen.log", log := Mock())
    places = [str(path.with_name(name)) for name in (path.name, "b", "c", "d")]
    passed = [socket.socket(socket.AF_UNIX) for _ in places]
    for sock, place in zip(passed, places, strict=True):
        sock.bind(place)
    open_listeners(str(path), 0o600, None, passed).close()
    assert {sock.fileno() for sock in passed} == {-1}
    assert [call.kwargs["unit"] for call in log.warning.call_args_list] == places[1:]
