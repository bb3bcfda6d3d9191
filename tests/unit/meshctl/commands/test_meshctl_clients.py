"""The file that `meshctl client add` prints, whatever the daemon answers."""

import base64
import json
import re
import shutil
import subprocess

import pytest

from meshctl.wgclients import launch, router
from meshd.core.plan.names import NAME_SERVERS
from meshd.core.state.attachments import CLIENT_IFNAME
from meshd.core.wire.hostkeys import public_key

SERVER_KEY = base64.b64encode(bytes(range(32))).decode()
INJECTED = "\nPostUp = touch /tmp/injected"


def answer(**changes):
    client = {"name": "laptop", "ips": ["10.1.0.2", "fd00::2"], "port": 17950}
    settings = {
        "server_key": SERVER_KEY, "server_address": "192.0.2.1", "subnets": ["10.1.0.0/20", "fd00::/64"],
        "dns": "10.1.0.1", "mtu": 1280, "internal": False, "behind_nat": False,
    }  # fmt: skip
    for key, value in changes.items():
        (client if key in client else settings)[key] = value
    return 201, {**settings, "client": client}


@pytest.fixture(autouse=True)
def _daemon_with_helper(daemon, monkeypatch):
    monkeypatch.setattr(launch, "start", lambda _: None)
    daemon.answers |= {
        "GET /v1/status": (200, {}),
        "POST /v1/clients": answer(),
        "DELETE /v1/clients/laptop": (200, {"removed": True, "unanswered": ["host3"]}),
    }


def test_the_file_has_the_private_key_and_the_daemon_gets_only_the_public_one(daemon, meshctl):
    result = meshctl("client", "add", "blue", "laptop")
    (private,) = re.findall(r"PrivateKey = (.*)", result.stdout)
    assert result.stdout.splitlines() == [
        "[Interface]", f"PrivateKey = {private}", "Address = 10.1.0.2/32, fd00::2/128", "DNS = 10.1.0.1, mesh.internal",
        "MTU = 1280", "", "[Peer]", f"PublicKey = {SERVER_KEY}", "Endpoint = 192.0.2.1:17950",
        "AllowedIPs = 10.1.0.0/20, fd00::/64", "PersistentKeepalive = 25",
    ]  # fmt: skip
    public = base64.b64encode(public_key(base64.b64decode(private))).decode()
    assert daemon.requests[-1].body == {"network": "blue", "name": "laptop", "public_key": public}
    assert private not in result.stderr


@pytest.mark.parametrize(
    "changes",
    [
        {"server_key": SERVER_KEY + INJECTED}, {"server_address": "192.0.2.1" + INJECTED}, {"server_address": "fd00::1%" + INJECTED},
        {"dns": "fd00::1%\nPostUp = id"}, {"dns": "10.1.0.1\n"}, {"subnets": ["fd00::%\nPostUp = id/64"]}, {"ips": ["fd00::2%\nPostUp = id"]},
        {"port": "17950" + INJECTED}, {"mtu": "1280" + INJECTED}, {"mtu": None},
    ],
    ids=lambda changes: next(iter(changes)),
)  # fmt: skip
def test_an_invalid_value_prints_no_file_and_removes_the_client_again(daemon, meshctl, changes):
    daemon.answers["POST /v1/clients"] = answer(**changes)
    result = meshctl("client", "add", "blue", "laptop")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "invalid value" in result.stderr
    assert daemon.asked()[-1] == "DELETE /v1/clients/laptop?network=blue"


@pytest.mark.parametrize(
    ("server", "endpoint"),
    [
        ("vpn.example.org", "vpn.example.org:17950"), ("203.0.113.1:443", "203.0.113.1:443"),
        ("2001:db8::1", "[2001:db8::1]:17950"), ("[2001:db8::1]:53", "[2001:db8::1]:53"),
    ],
)  # fmt: skip
def test_server_replaces_the_hosts_address(meshctl, server, endpoint):
    result = meshctl("-o", "json", "client", "add", "blue", "laptop", "--server", server)
    assert f"\nEndpoint = {endpoint}\n" in json.loads(result.stdout)["config"]


@pytest.mark.parametrize(
    "flags",
    [
        ("--server", "a" + INJECTED), ("--server", "a\n"), ("--server", "a:0"), ("--server", "a:65536"), ("--server", ""), ("--server", "192.0.2.999"),
        ("--public-key", SERVER_KEY[:-2]), ("--public-key", SERVER_KEY, "--qr"), ("--qr", "--json"),
    ],
)  # fmt: skip
def test_wrong_options_add_nothing_and_no_key_is_quoted(daemon, meshctl, flags):
    result = meshctl("client", "add", "blue", "laptop", *flags)
    assert (result.exit_code, daemon.asked()) == (2, [])
    assert SERVER_KEY[:-2] not in result.stderr


def test_a_scanner_reads_the_file_from_the_qr_code(meshctl, tmp_path):
    pytest.importorskip("segno")
    if shutil.which("zbarimg") is None:
        pytest.skip("zbarimg is not installed")
    lines = re.sub(
        r"\x1b\[[0-9;]*m", "", meshctl("client", "add", "blue", "laptop", "--qr").stdout
    ).splitlines()
    assert len(lines[0]) <= 80, "it fits a terminal"
    scale = 4
    rows = [[character in dark for character in line] for line in lines for dark in ("▀█", "▄█")]
    pixels = b"".join(bytes(0 if dot else 255 for dot in row for _ in range(scale)) * scale for row in rows)
    image = tmp_path / "code.pgm"
    image.write_bytes(b"P5 %d %d 255\n" % (len(rows[0]) * scale, len(rows) * scale) + pixels)
    read = subprocess.run(
        ["zbarimg", "--nodbus", "-q", "--raw", image], capture_output=True, text=True, check=True
    )
    assert re.fullmatch(
        r"\[Interface]\nPrivateKey = \S{44}\n.*PersistentKeepalive = 25\s*", read.stdout, re.DOTALL
    )


def test_a_host_behind_nat_warns_unless_a_server_is_given(daemon, meshctl):
    daemon.answers["POST /v1/clients"] = answer(behind_nat=True)
    assert "works only on its LAN" in meshctl("client", "add", "blue", "laptop").stderr
    assert "warning" not in meshctl("client", "add", "blue", "laptop", "--server", "home.example.org").stderr


@pytest.mark.parametrize(
    ("own", "server", "warns"),
    [
        *((own, "", True) for own in ("172.31.0.5", "100.64.0.9", "fd00::1", "127.0.0.1")),
        *(("192.0.2.1", server, True) for server in ("192.168.1.2:51820", "nas", "NAS.local.")),
        *((own, "", False) for own in ("192.0.2.1", "2001:db8::1")),
        ("172.31.0.5", "192.0.2.1", False),
    ],
)
def test_an_address_that_works_only_at_one_site_gets_a_warning(daemon, meshctl, own, server, warns):
    daemon.answers["POST /v1/clients"] = answer(server_address=own)
    result = meshctl("client", "add", "blue", "laptop", *(["--server", server] if server else []))
    assert (result.exit_code, "works only on its LAN" in result.stderr) == (0, warns)


def test_the_notes_name_the_steps_that_remain(meshctl):
    flags = "--server", "home.example.org:51820", "--public-key", SERVER_KEY
    notes = meshctl("client", "add", "blue", "laptop", *flags).stderr
    assert "listens on UDP port 17950, so a router must forward port 51820" in notes
    assert "inserted the client's private key" in notes


def test_rm_names_the_hosts_that_it_could_not_ask(meshctl):
    assert "host3 could not be asked" in meshctl("client", "rm", "blue", "laptop").stderr


def test_the_helper_uses_the_daemons_names():
    assert (router.IFNAME, *router.NAME_SERVERS.values()) == (CLIENT_IFNAME, *NAME_SERVERS)
