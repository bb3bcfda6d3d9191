"""`token --address`: what the token carries, what a joining host stores, and the warnings."""

import socket
import tomllib

import pytest

from meshctl.setup import join
from meshctl.setup.ownaddress import ChosenAddress
from meshctl.setup.token import Token, decode, encode, new_ring_key_text
from meshd.features.hosts.admission_checks import read_rejoin_token
from meshd.system.storage import founding

PRIVATE = Token(("10.0.0.2:7000", "[fd00::2]:7000"), new_ring_key_text(bytes(34)))
LOCAL = PRIVATE._replace(seeds=("127.0.2.1:7947",))
ME = {"self": True, "address": "10.0.0.2", "port": 7000}
HOME = {"address": "198.51.100.2", "port": 7947, "behind_nat": True}


@pytest.fixture(autouse=True)
def resolver(monkeypatch):
    def getaddrinfo(name, *_, **__):
        if name != "home.example":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_DGRAM, 0, "", ("203.0.113.9", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


def issues(daemon, seeds=PRIVATE.seeds, peers=()):
    token = {"seeds": seeds, "key": PRIVATE.key}
    daemon.answers |= {
        "GET /v1/token": (200, token),
        "POST /v1/invitations": (201, token),
        "GET /v1/members": (200, [*peers, ME]),
    }


@pytest.mark.parametrize("flags", [[], ["--shared"], ["--expires", "1h"]])
def test_a_token_carries_addresses_and_names_beside_the_hosts_own(daemon, meshctl, flags):
    issues(daemon)
    given = ("192.0.2.1", "192.0.2.2:80", "2001:db8::1", "[2001:db8::1]", "[2001:db8::2]:80", "home.example")
    result = meshctl("token", *flags, *(f"--address={each}" for each in given))
    added = ("192.0.2.1:7000", "192.0.2.2:80", "[2001:db8::1]:7000", "[2001:db8::2]:80")
    assert decode(result.stdout) == Token((*added, *PRIVATE.seeds), PRIVATE.key, names=("home.example:7000",))
    assert result.stderr == ""


@pytest.mark.parametrize(
    "wrong",
    [
        "",
        "::",
        "127.0.0.1",
        "192.0.2.300",
        "192.0.2.1:0",
        "a b",
        "http://a",
        "a..b",
        "fe80::1",
        "2001:db8::1",
    ],
)
def test_an_address_that_cannot_work_creates_no_token(daemon, meshctl, wrong):
    issues(daemon, PRIVATE.seeds[:1])
    result = meshctl("token", "--once", "--address", wrong)
    assert (result.exit_code, result.stdout) == (2, "")
    assert not any(each.body for each in daemon.requests)


@pytest.mark.parametrize(
    ("seeds", "peers", "flags", "warning"),
    [
        (PRIVATE.seeds, [], [], ""),
        (PRIVATE.seeds, [], ["--address", "100.64.0.9"], "only on its LAN"),
        (PRIVATE.seeds, [], ["--address", "typo.example"], "cannot resolve typo.example"),
        (PRIVATE.seeds, [HOME], [], "only on its LAN"),
        (PRIVATE.seeds, [HOME], ["--address", "home.example"], ""),
        (["198.51.100.2:7947"], [HOME], ["--once"], "only on its LAN"),
        (["192.0.2.1:7947", *PRIVATE.seeds], [HOME], [], ""),
        (LOCAL.seeds, [], [], "other hosts cannot reach 127.0.2.1"),
    ],
)
def test_a_token_that_fails_at_other_sites_comes_with_a_warning(
    daemon, meshctl, seeds, peers, flags, warning
):
    issues(daemon, seeds, peers)
    result = meshctl("token", *flags)
    assert (result.exit_code, bool(result.stderr)) == (0, bool(warning))
    assert warning in result.stderr


def test_a_single_use_token_passes_on_public_seeds_but_still_works_only_on_its_lan(daemon, meshctl):
    issues(daemon, peers=[HOME])
    shared = {
        "seeds": ["192.0.2.1:7947", "198.51.100.2:7947", *PRIVATE.seeds],
        "names": ["home.example:7947"],
    }
    daemon.answers["GET /v1/token"] = (200, shared | {"key": new_ring_key_text(b"r" * 34)})
    result = meshctl("token")
    seeds = (*PRIVATE.seeds, "192.0.2.1:7947")
    assert decode(result.stdout) == Token(seeds, PRIVATE.key, names=("home.example:7947",))
    assert "only on its LAN" in result.stderr


@pytest.mark.parametrize(("address", "said"), [("10.0.0.2", True), ("fd00::2", True), ("192.0.2.1", False)])
def test_init_says_that_it_has_chosen_a_private_address(meshctl, monkeypatch, tmp_path, address, said):
    monkeypatch.setattr(join, "choose_first_host_address", lambda _: ChosenAddress(address, "eth0", []))
    assert ("token --address" in meshctl("init", "--config-dir", str(tmp_path)).stderr) == said


@pytest.mark.parametrize("name", ["home.example:7947", "later.example:7947"])
def test_a_name_stays_a_name_in_the_seeds(meshctl, tmp_path, name):
    meshctl("join", encode(LOCAL._replace(names=(name,))), "--config-dir", str(tmp_path))
    assert tomllib.loads((tmp_path / "meshd.toml").read_text())["gossip"]["seeds"] == [*LOCAL.seeds, name]


def test_a_member_keeps_a_later_tokens_name_and_presents_a_new_key_there(meshctl, tmp_path):
    named = LOCAL._replace(names=("home.example:7947",))
    rotated = named._replace(key=new_ring_key_text(b"l" * 34), secret=LOCAL.cluster_secret)
    meshctl("join", encode(LOCAL), "--config-dir", str(tmp_path))
    for token in (named, LOCAL._replace(seeds=("127.0.2.2:7947",)), rotated):
        meshctl("join", encode(token), "--config-dir", str(tmp_path))
        assert founding.read_cluster_toml(tmp_path / "keyring").extra_names == named.names
    assert "203.0.113.9:7947" in map(str, read_rejoin_token(tmp_path / "keyring").seeds)
