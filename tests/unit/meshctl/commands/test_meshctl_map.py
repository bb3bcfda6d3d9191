"""The page that map writes or serves: what is in it, what it may load, and who may read it. What it shows is tried in a
browser: tests/real/applications/test_real_map.py."""

import base64
import hashlib
import http.client
import json
import os
import re
import signal
import socket
import socketserver
import subprocess
import sys
from unittest.mock import ANY
from urllib.parse import urlsplit

import pytest

from meshctl.commands.map import is_literal_host, render_page
from meshd.core.state.attachments import CLIENT_IFNAME, GUEST_IFNAME
from tests.support.answers import HOST1, STATUS

EVIL = "</script><script>alert(1)</script><!-- \u202e\U0001f980 @policy@ @data@ --> \"'&"
ENDPOINT = {
    "id": "e5" * 16, "name": EVIL, "aliases": [], "host": "host1", "host_id": "a1" * 16, "network": "blue",
    "network_id": "b1" * 16, "ips": ["10.1.0.5/20"], "mac": "02:42:0a:01:00:05", "why": "", "ifname": "eth0",
}  # fmt: skip
PATHS = {"hosts": ["a1" * 16], "rtt_ms": [[None]], "flaws": []}


@pytest.fixture
def cluster(daemon):
    """A daemon that knows no doctor."""
    answers = {
        "status": STATUS,
        "members": [HOST1],
        "networks": [],
        "services": [],
        "policy": [],
        "endpoints": [ENDPOINT, {"aliases": ["www"], "why": "gone"}],
        "paths": PATHS,
    }
    daemon.answers |= {f"GET /v1/{path}": (200, document) for path, document in answers.items()}
    return daemon


def data_of(page):
    (data,) = re.findall('<script type="application/json" id="data">(.*?)</script>', page, re.DOTALL)
    return json.loads(data)


def test_the_file_has_what_the_daemon_said_and_no_name_can_leave_its_place(cluster, meshctl, tmp_path):
    file = tmp_path / "map.html"
    result = meshctl("-o", "json", "map", str(file))
    page = file.read_text()
    assert json.loads(result.stdout) == {"file": str(file), "bytes": file.stat().st_size}
    assert page.count("<script") == 2
    found = data_of(page)
    assert found["now"] == {"time": ANY, "status": STATUS, "members": [HOST1]}
    kept = {field: ENDPOINT[field] for field in ("id", "name", "host_id", "network_id", "ips", "mac")}
    assert found["records"] == {
        "networks": [],
        "endpoints": [kept, {"aliases": ["www"], "why": "gone"}],
        "services": [],
    }
    assert "GET /v1/members?all=0" in cluster.asked()
    assert found["checks"] == {"paths": PATHS, "error": "nothing is at /v1/doctor?all=1"}


def test_the_page_says_why_it_lacks_flows_or_stopped_containers(cluster, meshctl, tmp_path):
    cluster.answers["GET /v1/stopped"] = 503, {"error": "meshd is starting"}
    file = tmp_path / "map.html"
    assert meshctl("map", str(file)).exit_code == 0
    found = data_of(file.read_text())
    assert found["traffic"]["flows"] == found["stopped"]["containers"] == []
    assert (found["traffic"]["error"], found["stopped"]["error"]) == (
        "nothing is at /v1/flows",
        "meshd is starting",
    )


@pytest.mark.slow
def test_a_dash_writes_the_page_to_standard_output_in_any_locale(cluster, meshctl, tmp_path):
    command = [sys.executable, "-m", "meshctl", "--socket", str(cluster.path), "map", "-"]
    folder = tmp_path / "empty"
    folder.mkdir()
    env = os.environ | {"PYTHONIOENCODING": "ascii"}
    page = subprocess.run(command, capture_output=True, check=True, cwd=folder, env=env).stdout.decode()
    assert page == render_page(data_of(page))
    assert not [*folder.iterdir()]
    assert meshctl("-o", "json", "map", "-").exit_code == 2


def test_guests_clients_and_attached_hosts_are_marked(cluster, meshctl):
    ifnames = GUEST_IFNAME, CLIENT_IFNAME, "moxb1b1b1b1", "eth0"
    cluster.answers["GET /v1/endpoints"] = 200, [ENDPOINT | {"ifname": each} for each in ifnames]
    endpoints = data_of(meshctl("map", "-").stdout)["records"]["endpoints"]
    assert [each.get("kind") for each in endpoints] == ["guest", "client", "host", None]


def test_the_page_loads_nothing_and_runs_only_its_own_script(cluster, meshctl, tmp_path):
    file = tmp_path / "map.html"
    meshctl("map", str(file))
    page = file.read_text()
    (policy,) = re.findall('http-equiv="Content-Security-Policy" content="(.*?)"', page)
    assert policy.startswith("default-src 'none'; connect-src 'self'; base-uri 'none'; form-action 'none'; ")
    assert "unsafe" not in policy
    for kind in ("script", "style"):
        (text,) = re.findall(f"<{kind}>(.*?)</{kind}>", page, re.DOTALL)
        digest = base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()
        assert f"{kind}-src 'sha256-{digest}'" in policy
        assert not re.search(r"://|url\(|@import|innerHTML|insertAdjacent|document\.write|eval\(", text)


@pytest.mark.parametrize("args", [[], ["map.html", "--serve", "127.0.0.1:0"]])
def test_it_writes_a_file_or_serves(meshctl, args):
    result = meshctl("map", *args)
    assert result.exit_code == 2
    assert "give either FILE or --serve" in result.stderr


def test_without_a_daemon_nothing_is_served(meshctl):
    assert meshctl("map", "--serve").exit_code == 3


def test_what_cannot_be_written_or_served_is_said(cluster, meshctl, tmp_path):
    assert "cannot be written: no such file" in meshctl("map", str(tmp_path / "no" / "map.html")).stderr
    assert "not ADDRESS:PORT, e.g." in meshctl("map", "--serve", "localhost:80").stderr
    taken = meshctl("map", "--serve", "192.0.2.1:80")  # an address that this machine does not have
    assert taken.exit_code == 1
    assert "cannot listen on 192.0.2.1 port 80: " in taken.stderr


@pytest.mark.slow
def test_it_is_served_to_whoever_has_the_url_until_ctrl_c(cluster):
    command = [sys.executable, "-m", "meshctl", "--socket", str(cluster.path), "map", "--serve"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as running:
        try:
            url = urlsplit(running.stdout.readline().strip())
            assert url.hostname == "127.0.0.1"

            def ask(path, method="GET", **headers):
                connection = http.client.HTTPConnection(url.hostname, url.port, timeout=30)
                connection.request(method, path, headers=headers)
                answer = connection.getresponse()
                return answer, answer.read().decode()

            answer, page = ask(url.path)
            assert (answer.status, data_of(page)) == (200, {})
            assert answer.headers["Content-Security-Policy"].startswith("default-src 'none'; ")
            answer, now = ask(url.path + "now", Host="localhost:8080")  # through a tunnel
            assert (answer.status, json.loads(now)["members"]) == (200, [HOST1])
            assert ask(url.path, Host="rebound.example")[0].status == 403
            assert [ask(path)[0].status for path in ("/", "/now", url.path + "else")] == [404] * 3
            assert [ask(url.path, method)[0].status for method in ("POST", "PUT", "DELETE")] == [501] * 3
            cluster.answers["GET /v1/status"] = 503, {"error": "it is starting"}
            answer, refused = ask(url.path + "now")
            assert (answer.status, refused) == (502, "it is starting")
            assert {request.method for request in cluster.requests} == {"GET"}
        finally:
            running.send_signal(signal.SIGINT)
        assert running.wait() == 130


@pytest.mark.parametrize(
    ("host", "is_one"),
    [
        ("127.0.0.1:80", True),
        ("[::1]:80", True),
        ("LOCALHOST", True),
        ("", False),
        ("[::1", False),
        ("127.0.0.1.evil.example", False),
    ],
)
def test_only_addresses_cannot_be_led_elsewhere(host, is_one):
    assert is_literal_host(host) is is_one


@pytest.fixture
def served(cluster, meshctl, monkeypatch):
    """Serve one request in this process; return the head's lines and the body of the answer. ``{}`` in
    ``path`` is the secret folder. ``gone``: the browser does not wait."""

    def run(path, host="localhost", at="127.0.0.1:0", *, gone=False):
        def serve(server):
            browser.sendall(
                f"GET {path.format(urlsplit(shown[0]).path)} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode()
            )
            if gone:
                browser.shutdown(socket.SHUT_RD)
            server.finish_request(connection, ("127.0.0.1", 1))
            assert connection.gettimeout() == 10
            assert re.fullmatch(
                rf"http://{re.escape(at[:-1])}{server.server_address[1]}/[\w-]{{22}}/\n", shown[0]
            )
            connection.close()

        shown, (browser, connection) = [], socket.socketpair()
        monkeypatch.setattr("meshctl.output.write", shown.append)
        monkeypatch.setattr(socketserver.BaseServer, "serve_forever", serve)
        with browser, connection, browser.makefile("rb") as answer:
            result = meshctl("map", "--serve", at)
            assert (result.exit_code, result.stderr, connection.fileno()) == (0, "", -1)
            head, _, body = answer.read().partition(b"\r\n\r\n")
        return head.decode().split("\r\n"), body

    return run


@pytest.mark.parametrize(
    ("path", "host", "status"),
    [("{}", "localhost", 200), ("{}checks", "[::1]", 200), ("{}", "rebound.example", 403), ("{}else", "localhost", 404),
     (f"/{'x' * 22}/now", "localhost", 404), ("{}records", "localhost", 502)],
)  # fmt: skip
def test_no_answer_is_cached_or_framed_or_gives_the_url_away(served, cluster, path, host, status):
    del cluster.answers["GET /v1/networks"]
    (first, *headers), body = served(path, host)
    is_page = (path, status) == ("{}", 200)
    other_type = "application/json" if status == 200 else "text/plain; charset=utf-8"
    assert int(first.split()[1]) == status
    assert set(headers) >= {
        f"Content-Type: {'text/html; charset=utf-8' if is_page else other_type}",
        f"Content-Length: {len(body)}",
        "X-Content-Type-Options: nosniff",
        "Referrer-Policy: no-referrer",
        "Cache-Control: no-store",
    }
    assert any(line.endswith("; frame-ancestors 'none'") for line in headers) == is_page
    assert data_of(body.decode()) == {} if is_page else body.startswith(b"{") == (status == 200)


@pytest.mark.parametrize("at", ["127.0.0.1:0", "[::1]:0"])
def test_in_either_family_a_browser_that_has_gone_is_no_error(served, at):
    assert served("{}", at=at, gone=True)[1] == b""
