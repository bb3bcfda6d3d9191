"""Every way in which the daemon can be away, refuse or answer nonsense has its line and its exit status."""

import errno
import http.client
import os
import socket
import struct
from contextlib import ExitStack
from pathlib import Path

import pytest

from meshctl import client

MEMBERS = "GET /v1/members"
NOT_HTTP = b"220 smtp ready\r\n"
CUT = b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n[1, 2"
CHUNKED = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\n[]\r\n0\r\n\r\n"
UNTIL_CLOSE = b"HTTP/1.1 200 OK\r\n\r\n[]"
HTML = b"HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\n<html>"


@pytest.mark.parametrize(
    "there, remedy",
    [
        (True, "start it: systemctl start meshd;"),
        (False, "this host is not in a cluster yet: create one with meshctl init,"),
    ],
)
def test_a_daemon_that_is_not_there_is_status_3(meshctl, tmp_path, monkeypatch, there, remedy):
    monkeypatch.setattr(client, "CONFIG", str(tmp_path if there else tmp_path / "missing"))
    result = meshctl("members")
    assert (result.exit_code, result.stdout) == (3, "")
    error, hint = result.stderr.splitlines()
    assert error == f"error: meshd is not reachable at {tmp_path / 'api.sock'}: no such file or directory"
    assert hint.startswith(f"hint: {remedy}")
    assert hint.endswith("to use another socket, set --socket or MESHD_SOCKET")


def test_a_socket_that_nobody_listens_on_is_status_3(meshctl, tmp_path):
    path = tmp_path / "dead.sock"
    with socket.socket(socket.AF_UNIX) as gone:
        gone.bind(str(path))
    result = meshctl("--socket", str(path), "members")
    assert result.exit_code == 3
    assert result.stderr.splitlines() == [
        f"error: meshd is not reachable at {path}: connection refused",
        "hint: the daemon has stopped: systemctl start meshd; in a lab: meshctl lab start HOST",
    ]


@pytest.mark.parametrize("command, more", [("members", 0), ("reload", 1)])
def test_a_daemon_that_cannot_start_behind_systemds_socket_is_looked_for_in_the_journal(
    meshctl, tmp_path, monkeypatch, command, more
):
    monkeypatch.setattr(client, "ANSWER_S", 0.01)
    with socket.socket(socket.AF_UNIX) as systemds:
        systemds.bind(str(tmp_path / "api.sock"))
        systemds.listen()
        result = meshctl(command)
    assert result.exit_code == 3
    error, hint, *hints = result.stderr.splitlines()
    assert error.startswith("error: meshd at ")
    assert hint == "hint: look for an error in: journalctl -u meshd -n 20"
    assert len(hints) == more


@pytest.mark.slow
def test_a_crowded_socket_is_a_busy_daemon_and_no_dead_one(meshctl, tmp_path, monkeypatch):
    monkeypatch.setattr(client, "ANSWER_S", 1.0)
    with ExitStack() as stack:
        listening = stack.enter_context(socket.socket(socket.AF_UNIX))
        listening.bind(str(tmp_path / "api.sock"))
        listening.listen(0)
        crowd(stack, tmp_path / "api.sock")
        result = meshctl("members")
    assert result.exit_code == 3
    assert result.stderr.splitlines() == [
        f"error: meshd at {tmp_path / 'api.sock'} is busy: it did not accept the connection within 1 s",
        "hint: try again; if this persists, look for an error in: journalctl -u meshd -n 20",
    ]


def crowd(stack, path):
    """Fill the queue of a listening socket, until ``stack`` is closed."""
    for _ in range(100):
        waiting = stack.enter_context(
            socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        )
        if waiting.connect_ex(str(path)) == errno.EAGAIN:
            return
    raise AssertionError("the queue is never full")


@pytest.mark.parametrize("make", [Path.mkdir, Path.touch])
def test_what_is_no_socket_is_told_from_a_daemon_that_stopped(meshctl, tmp_path, make):
    make(tmp_path / "x")
    result = meshctl("--socket", str(tmp_path / "x"), "members")
    assert (result.exit_code, result.stdout) == (3, "")
    assert result.stderr.splitlines() == [
        f"error: meshd is not reachable at {tmp_path / 'x'}: it is not a socket",
        "hint: set --socket or MESHD_SOCKET to the daemon's api.sock",
    ]


def test_a_path_too_long_for_a_socket_is_status_3_and_one_line(meshctl):
    result = meshctl("--socket", "/" + "x" * 200, "members")
    assert result.exit_code == 3
    error, hint = result.stderr.splitlines()
    assert error.endswith(": a socket path can be at most 107 bytes long")
    assert hint == "hint: set --socket or MESHD_SOCKET to the daemon's api.sock"


@pytest.mark.parametrize(
    "answer, said",
    [
        (NOT_HTTP, "the server at {} does not speak HTTP"),
        (CUT, "meshd at {} closed the connection before it answered"),
        (b"", "meshd at {} closed the connection before it answered"),
        (HTML, "the server at {} is not meshd: its response is not JSON"),
    ],
)
@pytest.mark.parametrize("long_from", [0, client.LONG_BYTES])
def test_nonsense_from_the_socket_is_status_3(daemon, meshctl, monkeypatch, answer, said, long_from):
    monkeypatch.setattr(client, "LONG_BYTES", long_from)
    daemon.answers[MEMBERS] = answer
    result = meshctl("members")
    assert (result.exit_code, result.stdout) == (3, "")
    assert result.stderr.splitlines()[0] == f"error: {said.format(daemon.path)}"


@pytest.mark.parametrize("answer", [CHUNKED, UNTIL_CLOSE, (200, [])])
def test_every_framing_of_http_is_read(daemon, meshctl, answer):
    daemon.answers[MEMBERS] = answer
    result = meshctl("-o", "json", "members")
    assert (result.exit_code, result.stdout, result.stderr) == (0, "[]\n", "")


def test_a_long_answer_is_read_as_a_short_one_is(daemon, monkeypatch):
    daemon.answers[MEMBERS] = 200, [{"name": "h\u00f6st", "rtt_ms": 0.25, "self": True, "path_mtu": None}]
    short = client.Client(str(daemon.path)).get("members")
    monkeypatch.setattr(client, "LONG_BYTES", 0)
    assert client.Client(str(daemon.path)).get("members") == short == daemon.answers[MEMBERS][1]


def test_a_change_whose_answer_was_lost_may_have_been_done_and_says_so(daemon, meshctl):
    daemon.answers["POST /v1/leave"] = b""
    result = meshctl("leave")
    assert result.exit_code == 3
    assert (
        result.stderr.splitlines()[1]
        == "hint: the request may still have taken effect: check before you try again"
    )


REFUSALS = [
    (400, {"error": "the network blue has no room", "hint": "add a subnet", "code": "bad-request"}),
    (403, {"error": "only root may leave", "hint": "", "code": "forbidden"}),
    (404, {"error": "no such network: blue", "hint": "meshctl network ls", "code": "not-found"}),
    (409, {"error": "blue has 2 endpoints", "hint": "detach them", "code": "conflict"}),
    (500, {"error": "the kernel refused: no buffer space", "hint": "", "code": "kernel"}),
    (503, {"error": "host2 does not answer", "hint": "again later", "code": "unavailable"}),
]


@pytest.mark.parametrize("status, refusal", REFUSALS)
@pytest.mark.parametrize("output", ["table", "json"])
def test_a_refusal_is_the_daemon_s_own_words_and_status_1(daemon, meshctl, status, refusal, output):
    daemon.answers["GET /v1/networks/blue"] = (status, refusal)
    result = meshctl("-o", output, "network", "inspect", "blue")
    assert (result.exit_code, result.stdout) == (1, "")
    hint = [f"hint: {refusal['hint']}"] if refusal["hint"] else []
    assert result.stderr.splitlines() == [f"error: {refusal['error']}", *hint]


def test_a_refusal_without_words_still_is_a_line(daemon, meshctl):
    daemon.answers["DELETE /v1/networks/blue"] = (500, ["?"])
    assert meshctl("network", "rm", "blue").stderr == "error: meshd answered with status 500\n"


def test_words_of_the_daemon_never_reach_the_terminal_as_control_characters(daemon, meshctl):
    daemon.answers["DELETE /v1/networks/blue"] = (409, {"error": "two\nlines \x1b[2J", "hint": "a\tb"})
    assert meshctl("network", "rm", "blue").stderr == "error: two lines \\x1b[2J\nhint: a\\tb\n"


@pytest.mark.parametrize("name", ["../status", "a b", "a?b=c", "ä", "a/b"])
def test_a_name_in_a_path_cannot_reach_another_route(daemon, meshctl, name):
    meshctl("network", "inspect", name)
    (asked,) = daemon.requests
    path = asked.target.removeprefix("/v1/networks/")
    assert asked.target.startswith("/v1/networks/")
    assert not set("/? ") & set(path)
    assert path.isascii()


def test_the_option_beats_the_environment(daemon, meshctl, tmp_path):
    daemon.answers[MEMBERS] = (200, [])
    result = meshctl("--socket", str(daemon.path), "members", env={"MESHD_SOCKET": str(tmp_path / "none")})
    assert result.exit_code == 0


@pytest.mark.root
def test_a_socket_that_the_caller_may_not_use_names_the_group(daemon, meshctl):
    daemon.path.chmod(0o600)
    os.seteuid(65534)
    try:
        result = meshctl("members")
    finally:
        os.seteuid(0)
    assert result.exit_code == 3
    assert result.stderr.splitlines()[1] == "hint: run as root or as a member of the group meshd"


def test_a_connection_and_an_answer_are_waited_for_30_s_and_the_next_event_for_ever(daemon, monkeypatch):
    found, request = [], http.client.HTTPConnection.request

    def watched(connection, *args):
        timeval = connection.sock.getsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.calcsize("ll"))
        assert (struct.unpack("ll", timeval), connection.sock.gettimeout()) == ((30, 0), 30)
        found.append(connection.sock)
        request(connection, *args)

    monkeypatch.setattr(http.client.HTTPConnection, "request", watched)
    daemon.answers["GET /v1/events"] = CHUNKED
    assert [found[0].gettimeout() for _ in client.Client(str(daemon.path)).lines("events")] == [None]


def test_a_stream_may_have_empty_lines_and_end_with_its_connection(daemon):
    daemon.answers["GET /v1/events"] = UNTIL_CLOSE + b"\n\n[1]\n"
    assert [*client.Client(str(daemon.path)).lines("events")] == [[], [1]]


def test_a_change_always_has_a_body_a_question_never_and_an_answer_need_not(daemon):
    daemon.answers |= dict.fromkeys(("POST /v1/a", "GET /v1/a?b=0&d="), b"HTTP/1.1 204 \r\n\r\n")
    asking = client.Client(str(daemon.path))
    assert (asking.post("a"), asking.get("a", b=0, c=None, d="")) == ((204, {}), {})
    assert [(each.body, "content-type" in each.headers) for each in daemon.requests] == [
        ({}, True),
        (None, False),
    ]


@pytest.mark.parametrize(("error", "status"), [(BrokenPipeError, 1), (ConnectionResetError, 3)])
def test_a_daemon_that_hangs_up_on_a_request_may_have_said_why(daemon, meshctl, monkeypatch, error, status):
    request = http.client.HTTPConnection.request

    def cut_off(*args):
        request(*args)
        raise error

    monkeypatch.setattr(http.client.HTTPConnection, "request", cut_off)
    daemon.answers[MEMBERS] = (503, {"error": "too many ask at once"})
    result = meshctl("members")
    assert (result.exit_code, "too many" in result.stderr, "hint" in result.stderr) == (
        status,
        status == 1,
        False,
    )


def test_a_configuration_that_the_caller_cannot_look_at_is_not_said_to_be_missing(meshctl, monkeypatch):
    monkeypatch.setattr(client, "CONFIG", "/dev/null/meshd.toml")
    assert "hint: start it" in meshctl("members").stderr


@pytest.mark.parametrize("command", ["network rm blue", "network update blue --label a=b"])
def test_a_removal_or_an_update_whose_answer_was_lost_may_have_been_done_too(daemon, meshctl, command):
    daemon.answers |= {"DELETE /v1/networks/blue": b"", "PATCH /v1/networks/blue": b""}
    assert "hint: the request may still have taken effect" in meshctl(*command.split()).stderr


def test_a_stream_that_is_no_http_is_status_3(daemon, meshctl):
    daemon.answers["GET /v1/events"] = NOT_HTTP
    assert meshctl("events").exit_code == 3


def test_a_stream_that_never_begins_is_status_3(meshctl, tmp_path, monkeypatch):
    monkeypatch.setattr(client, "ANSWER_S", 0.001)
    with socket.create_server(str(tmp_path / "api.sock"), family=socket.AF_UNIX):
        result = meshctl("events")
    assert (result.exit_code, result.stderr.count("hint: ")) == (3, 1)


def test_of_several_names_none_is_tried_once_the_daemon_is_away(daemon, meshctl):
    daemon.answers["DELETE /v1/networks/a"] = b""
    assert (meshctl("network", "rm", "a", "b").exit_code, daemon.asked()[-1]) == (3, "DELETE /v1/networks/a")
