"""init, token and join: the files that they leave, and that they leave none where they fail."""

import base64
import ipaddress
import json
import os
import re
import shlex
import stat
import subprocess
import tempfile
import tomllib
from pathlib import Path
from typing import Self

import pytest

from meshctl.setup import files, join, ownaddress
from meshctl.setup.existing_config import read_existing
from meshctl.setup.interfaces import Address, Interface
from meshctl.setup.operator import public_key
from meshctl.setup.token import Token, decode, encode, new_ring_key_text
from tests.lab.labtools import long_except

KEY = new_ring_key_text(bytes(34))
FOR_THIS_MACHINE = (
    "warning: other hosts cannot reach 127.0.0.1, so they cannot join through this host or discover it\n"
)
CARRIED = Token(("192.0.2.1:7947", "[2001:db8::1]:7000"), KEY, ("fd00:1:2::/48",))
NOT_REFUSED = {"GET /v1/status": (200, {"join_refusal": None})}
ME = {"name": "host2", "state": "alive", "self": True}
OTHER = {"name": "host1", "state": "alive", "self": False}
CLI = Path(__file__).parents[4] / "cli"


@pytest.fixture
def open_directory():
    """A directory that every user can reach; pytest's own cannot be."""
    with tempfile.TemporaryDirectory() as made:
        Path(made).chmod(0o755)
        yield Path(made)


class Kernel:
    """A host's addresses (``held``), and which of them it sends from to whom (``ways``)."""

    def __init__(self) -> None:
        self.held = ["192.0.2.7/24 eth0", "2001:db8::8/64 eth0"]
        self.ways = {
            "192.0.0.8": "192.0.2.7", "192.0.2.1": "192.0.2.7", "100::1": "2001:db8::8", "2001:db8::1": "2001:db8::8"
        }  # fmt: skip

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def _all(self) -> list[tuple[str, str]]:
        return [(at, nic) for at, nic in map(str.split, ["127.0.0.1/8 lo", "::1/128 lo", *self.held])]

    def interfaces(self) -> dict[int, Interface]:
        return {number: Interface(name, "", 0) for name, number in self._numbers().items()}

    def _numbers(self) -> dict[str, int]:
        return {name: number for number, name in enumerate(dict.fromkeys(nic for _, nic in self._all()), 1)}

    def addresses(self) -> list[Address]:
        return [Address(ipaddress.ip_interface(at), self._numbers()[nic], True) for at, nic in self._all()]

    def source(self, destination: str, index: int = 0) -> str | None:
        source = self.ways.get(destination)
        there = [
            each for each in self.addresses() if str(each.at.ip) == source and index in (0, each.ifindex)
        ]
        return source if there else None


@pytest.fixture(autouse=True)
def kernel(monkeypatch):
    """What this machine has does not matter."""
    made = Kernel()
    monkeypatch.setattr(ownaddress, "open_host_network", lambda: made)
    return made


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_init_writes_a_config_and_a_fresh_keyring(meshctl, tmp_path):
    etc = tmp_path / "etc" / "meshd"
    result = meshctl(
        "-o",
        "json",
        "init",
        "--name",
        "host1",
        "--bind",
        "127.0.0.1",
        "--port",
        "8000",
        "--config-dir",
        str(etc),
    )
    assert (result.exit_code, result.stderr) == (0, FOR_THIS_MACHINE)
    said = json.loads(result.stdout)
    assert names(etc) == ["cluster.toml", "keyring", "meshd.toml"]
    assert public_key(said["operator_code"]) == tomllib.loads((etc / "cluster.toml").read_text())["operator"]
    assert (mode(etc / "keyring"), mode(etc / "meshd.toml"), mode(etc)) == (0o600, 0o640, 0o750)
    config = tomllib.loads((etc / "meshd.toml").read_text())
    assert config["host"] == {"name": "host1"}
    assert config["gossip"] == {"bind": "127.0.0.1", "port": 8000, "keyring": str(etc / "keyring")}
    assert (said["token"], said["join"]) == (None, None)
    assert (said["started"], said["start"]) == (False, f"meshd --config {etc}/meshd.toml")


def test_no_two_clusters_share_a_key_or_an_ipv6_pool(meshctl, tmp_path):
    for name in ("a", "b"):
        meshctl("init", "--bind", "::1", "--config-dir", str(tmp_path / name))
    first, second = (read_existing(tmp_path / name, str(tmp_path / "state")) for name in ("a", "b"))
    assert re.fullmatch(r"[0-9a-f]{4}:.{44}", first.keys[0])
    assert len(base64.b64decode(first.keys[0][5:])) == 32
    assert first.keys[0][5:] != second.keys[0][5:]
    assert first.v6 != second.v6
    pool = ipaddress.ip_network(first.v6[0])
    assert (pool.prefixlen, pool.network_address.packed[0]) == (48, 0xFD)


def test_init_without_a_daemon_prints_no_token_and_names_the_command(meshctl, tmp_path):
    lines = meshctl("init", "--bind", "127.0.0.1", "--config-dir", str(tmp_path / "etc")).stdout.splitlines()
    assert lines[:4] == [
        f"wrote {tmp_path}/etc/meshd.toml and keyring",
        "start the daemon:",
        f"  meshd --config {tmp_path}/etc/meshd.toml",
        "once meshd is running, get a token for each additional host with: meshctl token",
    ]
    assert "meshd1." not in "".join(lines)
    assert public_key(lines[5]) in (tmp_path / "etc/cluster.toml").read_text()


def test_the_command_to_start_the_daemon_can_be_pasted(meshctl, tmp_path):
    etc = tmp_path / "my files"
    said = json.loads(meshctl("-o", "json", "init", "--bind", "127.0.0.1", "--config-dir", str(etc)).stdout)
    assert shlex.split(said["start"]) == ["meshd", "--config", f"{etc}/meshd.toml"]


@pytest.mark.parametrize("there", ["keyring", "meshd.toml"])
@pytest.mark.parametrize("command", [["init", "--bind", "127.0.0.1"], ["join", encode(CARRIED)]])
def test_existing_files_are_never_replaced(meshctl, tmp_path, there, command):
    (tmp_path / there).write_text("mine")
    before = names(tmp_path)
    result = meshctl(*command, "--config-dir", str(tmp_path))
    assert (result.exit_code, result.stdout) == (1, "")
    error, hint = result.stderr.splitlines()
    assert error == f"error: {tmp_path / there} already exists; nothing was changed"
    assert hint == f"hint: {files.EXISTS_HINT}"
    assert names(tmp_path) == before
    assert (tmp_path / there).read_text() == "mine"


def test_another_clusters_state_is_told_of_before_anything_is_written(meshctl, tmp_path, monkeypatch):
    etc, state = tmp_path / "etc", tmp_path / "state"
    monkeypatch.setattr(join, "CONFIG_DIR", str(etc))
    state.mkdir()
    (state / "keyring").write_text(new_ring_key_text(bytes(range(34))) + "\n")
    for command in (["init", "--bind", "127.0.0.1"], ["join", encode(CARRIED)]):
        result = meshctl(*command, "--config-dir", str(etc))
        assert (result.exit_code, result.stdout) == (1, "")
        assert result.stderr.splitlines() == [
            f"error: {state} holds the state of this host's previous cluster; nothing was changed",
            f"hint: to start over: systemctl stop meshd; rm -rf {state} /run/meshd/state",
        ]
    (state / "keyring").write_bytes(b"\xff")  # damaged
    assert (
        "holds the state of this host's previous cluster"
        in meshctl("join", encode(CARRIED), "--config-dir", str(etc)).stderr
    )
    assert not etc.exists()
    (state / "keyring").write_text(
        f"{new_ring_key_text(bytes(range(34)))}\n{KEY}\n"
    )  # back into the same cluster
    assert meshctl("join", encode(CARRIED), "--config-dir", str(etc)).exit_code == 0


@pytest.mark.parametrize(
    "bind, what",
    [
        ("198.51.100.7", "is not an address of this host"),
        ("2001:db8::7", "is not an address of this host"),
        ("0.0.0.0", "is not an address that other hosts can reach"),
        ("::", "is not an address that other hosts can reach"),
        ("224.0.0.1", "is not an address that other hosts can reach"),
        ("fe80::1", "is not an address that other hosts can reach"),
        ("fe80::1%lo", "is not an address that other hosts can reach"),
    ],
)
def test_an_address_that_is_not_ours_is_refused_before_anything_is_written(meshctl, tmp_path, bind, what):
    etc = tmp_path / "etc"
    for command in (["init"], ["join", encode(CARRIED)]):
        result = meshctl(*command, "--bind", bind, "--config-dir", str(etc))
        assert result.exit_code == 1
        assert result.stderr.splitlines()[0] == f"error: --bind {bind} {what}; nothing was changed"
    assert not etc.exists()


def test_a_directory_that_cannot_be_made_is_one_line(meshctl, tmp_path):
    (tmp_path / "file").write_text("")
    result = meshctl("init", "--bind", "127.0.0.1", "--config-dir", str(tmp_path / "file" / "etc"))
    assert result.exit_code == 1
    assert (
        result.stderr
        == f"error: {tmp_path}/file/etc cannot be written: not a directory; nothing was changed\n"
    )


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.parametrize("mode", long_except([0o755, 0o750], 0o750))
def test_a_directory_of_another_user_s_is_one_line_with_the_remedy(open_directory, opened, mode):
    etc = open_directory / "etc"
    etc.mkdir(mode=mode)
    become = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
    command = ["-m", "meshctl.main", "init", "--bind", "127.0.0.1", "--config-dir", str(etc)]
    done = subprocess.run(opened.argv(become, *command), capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert done.stderr.splitlines() == [
        f"error: {etc} cannot be written: permission denied; nothing was changed",
        "hint: run as root, or choose a writable directory with --config-dir",
    ]
    assert names(etc) == []


def test_a_failure_half_way_leaves_nothing(meshctl, tmp_path, monkeypatch):
    link = os.link

    def full(source, target):
        if target.name == "meshd.toml":
            raise OSError(28, "No space left on device")
        link(source, target)

    monkeypatch.setattr(os, "link", full)
    result = meshctl("init", "--bind", "127.0.0.1", "--config-dir", str(tmp_path / "etc"))
    assert result.exit_code == 1
    assert (
        result.stderr
        == f"error: {tmp_path}/etc cannot be written: no space left on device; nothing was changed\n"
    )
    assert not (tmp_path / "etc").exists()


def test_the_config_may_hold_any_path(meshctl, tmp_path):
    etc = tmp_path / 'a "b" \\ ü 😀'
    assert meshctl("init", "--bind", "127.0.0.1", "--config-dir", str(etc)).exit_code == 0
    assert tomllib.loads((etc / "meshd.toml").read_text())["gossip"]["keyring"] == str(etc / "keyring")


def test_join_writes_what_the_token_carries(meshctl, tmp_path):
    etc = tmp_path / "etc"
    result = meshctl("-o", "json", "join", encode(CARRIED), "--name", "host2", "--config-dir", str(etc))
    assert (result.exit_code, result.stderr) == (0, "")
    assert json.loads(result.stdout)["members"] == []
    assert tomllib.loads((etc / "meshd.toml").read_text()) == {
        "host": {"name": "host2"},
        "gossip": {"seeds": list(CARRIED.seeds), "keyring": str(etc / "keyring")},
        "pools": {"v6": ["fd00:1:2::/48"]},
    }
    assert (etc / "keyring").read_text() == KEY + "\n"
    assert mode(etc / "keyring") == 0o600


@pytest.mark.parametrize(
    ("seed", "bind", "family"), [("192.0.2.1:7947", "::1", 4), ("[2001:db8::1]:1", "127.0.0.1", 6)]
)
def test_join_refuses_an_address_of_the_family_that_no_host_of_the_token_has(
    meshctl, tmp_path, seed, bind, family
):
    etc = tmp_path / "etc"
    result = meshctl("join", encode(Token((seed,), KEY)), "--bind", bind, "--config-dir", str(etc))
    assert (result.exit_code, etc.exists()) == (1, False)
    assert result.stderr.splitlines()[0] == (
        f"error: --bind {bind}: the token's hosts are reached over IPv{family}; nothing was changed"
    )


def test_join_refuses_where_no_route_leads_to_the_tokens_hosts(meshctl, tmp_path, kernel):
    kernel.ways = {"192.0.2.1": "192.0.2.7"}
    etc = tmp_path / "etc"
    result = meshctl("join", encode(Token(("[2001:db8::1]:1",), KEY)), "--config-dir", str(etc))
    assert (result.exit_code, etc.exists()) == (1, False)
    assert result.stderr.splitlines() == [
        "error: this host has no route to the token's hosts: 2001:db8::1; nothing was changed",
        "hint: see: ip route",
    ]
    assert meshctl("join", encode(Token(("192.0.2.1:1",), KEY)), "--config-dir", str(etc)).exit_code == 0


def test_join_tells_virtual_machines_of_one_address_from_each_other(meshctl, tmp_path, kernel):
    kernel.held = ["10.0.2.15/24 eth0", "192.168.56.11/24 eth1"]
    etc = tmp_path / "etc"
    result = meshctl("join", encode(Token(("10.0.2.15:7947",), KEY)), "--config-dir", str(etc))
    assert (result.exit_code, etc.exists()) == (1, False)
    error, hint = result.stderr.splitlines()
    assert error.startswith(
        "error: the token's host is at 10.0.2.15, and so is this host: either this is the same host, or"
    )
    assert "set [gossip] bind" in hint


def test_init_says_which_address_it_chose_of_several(meshctl, tmp_path, kernel):
    kernel.held = ["10.0.0.2/24 eth1", "192.0.2.7/24 eth0"]
    result = meshctl("-o", "json", "init", "--config-dir", str(tmp_path / "etc"))
    (warning,) = result.stderr.splitlines()
    assert warning.startswith(
        "warning: other hosts will reach this host at 192.0.2.7 (eth0); it also has 10.0.0.2 (eth1): to use another address"
    )
    kernel.held, kernel.ways["192.0.0.8"] = ["8.8.4.4/24 eth0", "10.0.0.2/24 eth1"], "8.8.4.4"
    result = meshctl("init", "--config-dir", str(tmp_path / "public"))
    assert (
        "8.8.4.4 (eth0), a public address, so new overlays are encrypted by default; it also has 10"
        in result.stderr
    )


def test_an_interface_is_written_down_by_its_name(meshctl, tmp_path, kernel):
    kernel.held = ["192.0.2.7/24 eth0", "10.0.0.2/24 eth1"]
    etc = tmp_path / "etc"
    result = meshctl("-o", "json", "init", "--bind", "eth1", "--config-dir", str(etc))
    assert (result.exit_code, result.stderr) == (0, "")
    assert tomllib.loads((etc / "meshd.toml").read_text())["gossip"]["bind"] == "eth1"


def test_join_reads_the_token_from_standard_input(meshctl, tmp_path):
    result = meshctl("join", "-", "--config-dir", str(tmp_path / "etc"), input=encode(CARRIED) + "\n")
    assert (result.exit_code, names(tmp_path / "etc")) == (0, ["keyring", "meshd.toml"])


def test_join_waits_until_another_member_is_alive(daemon, meshctl, tmp_path, monkeypatch):
    monkeypatch.setattr(join, "LOOK_EVERY_S", 0.001)
    unready = {"error": "starting", "hint": "", "code": "unavailable"}
    replies = [
        (503, unready),
        (200, [ME]),
        (200, [ME, {**OTHER, "state": "failed"}]),
        (200, [{"name": "host0", "state": "suspect"}, OTHER, ME, {**OTHER, "name": "host3"}]),
    ]
    daemon.answers |= {"GET /v1/members": lambda _: replies.pop(0), **NOT_REFUSED}
    result = meshctl("-o", "json", "join", encode(CARRIED), "--config-dir", str(tmp_path / "etc"))
    assert (result.exit_code, json.loads(result.stdout)["members"]) == (0, ["host1", "host3"])
    assert not replies


def test_join_gives_up_with_the_seeds_and_keeps_the_files(daemon, meshctl, tmp_path, monkeypatch):
    monkeypatch.setattr(join, "SEEN_WITHIN_S", 0.0)
    daemon.answers |= {"GET /v1/members": (200, [ME]), **NOT_REFUSED}
    result = meshctl("join", encode(CARRIED), "--config-dir", str(tmp_path / "etc"))
    assert (result.exit_code, result.stdout) == (1, "")
    assert result.stderr.startswith("error: no other member was seen within 0 s; the files are written")
    assert "192.0.2.1:7947, [2001:db8::1]:7000" in result.stderr
    assert names(tmp_path / "etc") == ["keyring", "meshd.toml"]


@pytest.mark.parametrize(
    ("seeds", "own", "advice"),
    [
        (("192.168.1.2:7947", "[fd00::2]:7947"), "192.0.2.7", 'add "192.0.2.7:7947" to [gossip] seeds'),
        (("172.31.0.11:7947",), "192.168.1.2", "add it to [gossip] seeds"),
        (("10.0.1.2:7947",), "10.0.2.2", ""),
        (("192.168.1.2:7947", "192.0.2.1:7947"), "192.0.2.7", ""),
    ],
)
def test_join_says_when_the_token_has_only_private_addresses(
    daemon, meshctl, monkeypatch, seeds, own, advice
):
    monkeypatch.setattr(join, "SEEN_WITHIN_S", 0.0)
    monkeypatch.setattr(join, "check_seeds_routable", lambda *_: None)
    daemon.answers |= {"GET /v1/members": (200, [{**ME, "address": own, "port": 7947}]), **NOT_REFUSED}
    said = meshctl("join", encode(Token(seeds, KEY))).stderr
    assert ("only private addresses" in said) == ("token --address" in said) == bool(advice)
    assert advice in said


@pytest.fixture
def systemctl(tmp_path, monkeypatch, booted):
    """A systemctl that writes down how it was called; it stands for systemd, which does not run everywhere."""
    booted.mkdir()
    (tmp_path / "bin").mkdir()
    program = tmp_path / "bin" / "systemctl"
    program.write_text(f'#!/bin/sh\necho "$@" >> {tmp_path}/called\n. {tmp_path}/then\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:/usr/bin:/bin")
    monkeypatch.setattr(join, "CONFIG_DIR", str(tmp_path / "etc"))

    def then(script: str) -> Path:
        (tmp_path / "then").write_text(script)
        return tmp_path / "called"

    return then


def test_where_systemd_runs_init_starts_the_unit(meshctl, tmp_path, systemctl):
    called = systemctl("exit 0")
    result = meshctl("-o", "json", "init", "--bind", "127.0.0.1", "--config-dir", str(tmp_path / "etc"))
    said = json.loads(result.stdout)
    assert (said["started"], said["start"]) == (True, None)
    assert called.read_text() == "enable --quiet --now meshd\n"


@pytest.mark.parametrize(
    "words, remedy",
    [
        ("Job for meshd.service failed.", "check the log: journalctl -u meshd -n 20"),
        (
            "Failed to enable unit: Unit file meshd.service does not exist.",
            "now: meshctl install, then systemctl enable --now meshd",
        ),
    ],
)
def test_a_unit_that_does_not_start_is_systemctl_s_own_words(meshctl, tmp_path, systemctl, words, remedy):
    systemctl(f"echo '{words}' >&2; exit 5")
    result = meshctl("init", "--bind", "127.0.0.1", "--config-dir", str(tmp_path / "etc"))
    assert (result.exit_code, result.stdout) == (1, "")
    assert result.stderr.splitlines() == [
        f"error: systemctl enable --quiet --now meshd: {words}",
        f"hint: the files are written; {remedy}",
        "hint: once meshd is running, get an operator code: meshctl key operator --replace",
    ]


def test_the_unit_is_not_started_for_files_that_it_does_not_read(meshctl, tmp_path, systemctl):
    called = systemctl("exit 0")
    assert meshctl("init", "--bind", "127.0.0.1", "--config-dir", str(tmp_path / "other")).exit_code == 0
    assert not called.exists()


def test_token_prints_what_join_takes_and_nothing_else(daemon, meshctl):
    daemon.answers["GET /v1/members"] = (200, [ME])
    daemon.answers["GET /v1/token"] = (
        200,
        {"seeds": list(CARRIED.seeds), "key": KEY, "v6": list(CARRIED.v6)},
    )
    plain = meshctl("token", "--shared")
    assert decode(plain.stdout) == CARRIED
    assert json.loads(meshctl("-o", "json", "token", "--shared").stdout) == {
        "token": plain.stdout.strip(), "join": f"meshctl join {plain.stdout.strip()}",
        "seeds": list(CARRIED.seeds),
        "id": "66687aad",
    }  # fmt: skip


def test_behind_nat_the_configuration_has_the_address_that_leads_here(meshctl, tmp_path):
    etc = tmp_path / "etc"
    meshctl("init", "--advertise", "203.0.113.7", "--config-dir", str(etc))
    written = tomllib.loads((etc / "meshd.toml").read_text())["gossip"]
    assert (written["advertise"], written.get("bind")) == ("203.0.113.7", None)
    joined = tmp_path / "joined"
    meshctl("join", encode(CARRIED), "--advertise", "203.0.113.8", "--config-dir", str(joined))
    assert tomllib.loads((joined / "meshd.toml").read_text())["gossip"]["advertise"] == "203.0.113.8"


@pytest.mark.parametrize(
    ("advertise", "why"), [("0.0.0.0", "is not a usable host address"), ("fe80::1", "is not a usable host address"),
                           ("224.0.0.1", "is not a usable host address"), ("2001:db8::9", "is IPv6, and")]
)  # fmt: skip
def test_an_advertised_address_that_nobody_reaches_is_refused(meshctl, tmp_path, advertise, why):
    result = meshctl(
        "init", "--bind", "192.0.2.7", "--advertise", advertise, "--config-dir", str(tmp_path / "etc")
    )
    assert (result.exit_code, (tmp_path / "etc").exists()) == (2, False)
    assert f"--advertise: {advertise} {why}" in result.stderr


def test_a_setup_that_is_killed_halfway_leaves_no_configuration_without_its_key(
    meshctl, tmp_path, monkeypatch
):
    link = os.link

    def killed(*paths):
        link(*paths)
        raise KeyboardInterrupt

    monkeypatch.setattr(os, "link", killed)
    assert meshctl("init", "--bind", "127.0.0.1").exit_code != 0
    assert [path.name for path in (tmp_path / "meshd").iterdir()] == ["keyring"]


INVITED = CARRIED._replace(operator="a" * 64, secret="b" * 64)


@pytest.mark.parametrize(
    ("flags", "once", "seconds"),
    [
        ([], True, 3600),
        (["--once"], True, 3600),
        (["--expires", "2h"], False, 7200),
        (["--once", "--expires", "0.2"], True, 1),
    ],
)
def test_a_token_for_one_host_or_for_a_time_is_an_invitation(daemon, meshctl, flags, once, seconds):
    daemon.answers |= {"POST /v1/invitations": (201, INVITED._asdict()), "GET /v1/members": (200, [ME])}
    daemon.answers["GET /v1/token"] = (200, {"seeds": CARRIED.seeds, "key": new_ring_key_text(b"r" * 34)})
    assert decode(meshctl("token", *flags).stdout) == INVITED
    assert [each.body for each in daemon.requests if each.body] == [{"once": once, "expires_s": seconds}]


@pytest.mark.parametrize("words", [["--once"], ["--expires", "1h"], ["ls"]])
def test_shared_is_refused_where_it_cannot_apply(daemon, meshctl, words):
    result = meshctl("token", "--shared", *words)
    assert (result.exit_code, result.stdout, daemon.requests) == (2, "", [])


def test_token_never_falls_back_to_the_shared_one(daemon, meshctl):
    daemon.answers |= {"GET /v1/members": (200, [ME]), "GET /v1/token": (200, CARRIED._asdict())}
    daemon.answers["POST /v1/invitations"] = (503, {"error": "refused"})
    result = meshctl("token")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "refused" in result.stderr


def has_the_new_key(daemon, keyring, invitation):
    daemon.answers["GET /v1/token"] = lambda _: (200, {"key": keyring.read_text().strip()})
    daemon.answers["POST /v1/invitations"] = invitation


def test_init_prints_a_single_use_token_each_time(daemon, meshctl, tmp_path, systemctl):
    systemctl("exit 0")
    has_the_new_key(daemon, tmp_path / "etc/keyring", (201, INVITED._asdict()))
    command = ("init", "--config-dir", str(tmp_path / "etc"))
    assert decode(meshctl(*command).stdout) == INVITED
    said = json.loads(meshctl("-o", "json", *command).stdout)
    assert (said["token"], said["join"]) == (encode(INVITED), f"meshctl join {encode(INVITED)}")
    assert [each.body for each in daemon.requests if each.body] == [{"once": True, "expires_s": 3600}] * 2


def test_init_prints_the_operator_code_even_if_it_gets_no_token(daemon, meshctl, tmp_path, systemctl):
    systemctl("exit 0")
    has_the_new_key(daemon, tmp_path / "etc/keyring", (503, {"error": "the disk is full"}))
    result = meshctl("-o", "json", "init", "--config-dir", str(tmp_path / "etc"))
    said = json.loads(result.stdout)
    assert (said["token"], bool(said["operator_code"])) == (None, True)
    assert "no join token was created: the disk is full" in result.stderr


def test_join_reports_a_refused_token_whatever_its_wording(daemon, meshctl):
    status = {"health": [], "join_refusal": {"cause": "token", "error": "too late", "hint": "get another"}}
    daemon.answers |= {"GET /v1/members": (200, [ME, OTHER]), "GET /v1/status": (200, status)}
    assert meshctl("join", encode(INVITED)).stderr == "error: too late\nhint: get another\n"


def test_join_behind_nat_reports_the_members_that_are_too_old(daemon, meshctl):
    status = {"join_refusal": {"cause": "nat", "error": "host1 is too old", "hint": "upgrade"}}
    daemon.answers |= {"GET /v1/members": (200, [ME]), "GET /v1/status": (200, status)}
    assert meshctl("join", encode(CARRIED)).stderr == "error: host1 is too old\nhint: upgrade\n"


def test_join_does_not_wait_for_a_daemon_that_refuses(daemon, meshctl):
    daemon.answers["GET /v1/members"] = (403, {"error": "not for you"})
    assert meshctl("join", encode(CARRIED)).stderr == "error: not for you\n"


@pytest.mark.parametrize(("first", "reply"), [(False, (200, [ME])), (True, (503, {}))])
def test_join_again_waits_while_the_host_knows_too_little(daemon, meshctl, clock, monkeypatch, first, reply):
    monkeypatch.setattr(join, "time", clock)
    token = encode(CARRIED)
    if first:
        keyring = Path(json.loads(meshctl("-o", "json", "init").stdout)["keyring"])
        token = encode(Token(("192.0.2.7:7947",), keyring.read_text().strip()))
    joined = (200, [{**ME, "address": "192.0.2.7"}, OTHER])
    # The first host has no seeds, so each join also asks whether it knows the token's address.
    replies = iter([joined, joined, reply, reply, joined] if first else [joined, reply, joined])
    daemon.answers |= {"GET /v1/members": lambda _: next(replies, b""), **NOT_REFUSED}
    for _ in range(2):
        assert meshctl("join", token).stdout.endswith("joined: this host sees host1\n")


@pytest.mark.parametrize(("bind", "said"), [("127.0.0.1", FOR_THIS_MACHINE), ("192.0.2.7", ""), ("eth0", "")])
def test_join_warns_of_an_address_that_nobody_reaches(meshctl, bind, said):
    result = meshctl("join", encode(CARRIED), "--bind", bind)
    assert (result.exit_code, result.stderr, "joined" in result.stdout) == (0, said, False)


def test_join_advertises_no_address_of_a_family_that_the_tokens_hosts_lack(meshctl):
    result = meshctl("join", encode(Token(CARRIED.seeds[:1], KEY)), "--advertise", "2001:db8::9")
    assert result.stderr.startswith("error: --advertise: 2001:db8::9 is IPv6, and 192.0.2.1 is not")


def test_behind_nat_the_hosts_other_addresses_do_not_matter(meshctl, kernel):
    kernel.held.append("10.0.0.2/24 eth1")
    assert meshctl("init", "--advertise", "203.0.113.7").stderr == ""


@pytest.mark.parametrize(
    ("kind", "port", "offered"),
    [("dummy", "", False), ("vxlan", "", False), ("bridge", "veth", False), ("bridge", "tun", False),
     ("bridge", "vxlan", False), ("bridge", "", True), ("bond", "veth", True)],
)  # fmt: skip
def test_only_links_with_other_hosts_behind_them_are_offered(kernel, kind, port, offered):
    kernel.held += ["10.0.0.2/24 other", "10.255.0.1/32 lo"]
    links = kernel.interfaces() | {3: Interface("other", kind, 0), 4: Interface("port", port, 3)}
    kernel.interfaces = lambda: links
    assert ownaddress.choose_first_host_address(None) == (
        "192.0.2.7",
        "eth0",
        ["10.0.0.2 (other)"] if offered else [],
    )


def test_a_temporary_address_gives_way_to_the_stable_one_of_its_link_and_network(kernel):
    kernel.held = [
        "fd00::1/64 eth0",
        "2001:db8::5/64 eth1",
        "2001:db8::8/64 eth0",
        "2001:db8::9/64 eth0",
        "fd01::8/64 eth2",
    ]
    addresses = [each._replace(stable=not str(each.at.ip).endswith("::8")) for each in kernel.addresses()]
    kernel.addresses = lambda: addresses
    assert ownaddress.choose_first_host_address(None) == ("2001:db8::9", "eth0", ["2001:db8::5 (eth1)"])
    assert ownaddress.choose_first_host_address("eth0") == ("2001:db8::9", "eth0", [])
    assert ownaddress.choose_first_host_address("eth2") == ("fd01::8", "eth2", [])


def test_without_a_default_route_the_kernel_chooses_among_the_addresses_of_the_one_card(kernel):
    kernel.source = lambda _, index=0: {2: "2001:db8::8"}.get(index)
    assert (
        ownaddress.choose_first_host_address(None)
        == ownaddress.choose_first_host_address("eth0")
        == ("2001:db8::8", "eth0", [])
    )


def test_a_link_local_ipv4_address_will_do_and_a_loopback_address_on_a_card_is_none(kernel, meshctl):
    kernel.held = ["127.0.0.9/8 eth1", "169.254.0.7/16 eth0"]
    assert (
        ownaddress.choose_first_host_address("169.254.0.7").address
        == ownaddress.choose_first_host_address(None).address
        == "169.254.0.7"
    )
    assert "eth1 has no address" in meshctl("join", encode(CARRIED), "--bind", "eth1").stderr


def test_a_route_to_one_of_the_tokens_hosts_is_enough(kernel, meshctl):
    del kernel.ways["192.0.2.1"]
    assert meshctl("join", encode(CARRIED)).exit_code == 0


@pytest.mark.parametrize("flag", ["--advertise", "--bind"])
def test_the_family_of_any_of_the_tokens_hosts_will_do(meshctl, flag):
    assert meshctl("join", encode(CARRIED), flag, "2001:db8::8").exit_code == 0


def test_of_equal_addresses_on_a_card_the_first_is_taken_unless_the_kernel_chooses(kernel):
    kernel.held = ["2001:db8::7/64 eth0", "2001:db8::8/64 eth0", "fd00::1/64 eth1", "fd00::2/64 eth1"]
    assert ownaddress.choose_first_host_address(None) == (
        "2001:db8::8",
        "eth0",
        ["fd00::1 (eth1)", "fd00::2 (eth1)"],
    )
    temporary = [each._replace(stable=False) for each in kernel.addresses()]
    kernel.addresses = lambda: temporary
    assert ownaddress.choose_first_host_address("eth1").address == "fd00::1"


def test_a_card_in_a_bond_in_a_bridge_has_the_bridges_address(kernel):
    kernel.held = ["10.0.0.2/24 br0"]
    links = kernel.interfaces() | {3: Interface("bond0", "bond", 2), 4: Interface("eth9", "", 3, ("10g",))}
    kernel.interfaces = lambda: links
    assert ownaddress.choose_first_host_address("10g") == ("10.0.0.2", "10g", [])


def test_without_a_default_route_init_names_all_addresses_to_choose_from(meshctl, kernel):
    kernel.held = ["10.0.0.2/24 eth0", "10.1.0.2/24 eth1"]
    assert "no default route, and 10.0.0.2 (eth0), 10.1.0.2 (eth1); nothing" in meshctl("init").stderr


def test_a_relative_folder_is_told_absolute(meshctl, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    said = json.loads(meshctl("-o", "json", "init", "--config-dir", "a").stdout)
    assert [said[key] for key in ("config", "keyring", "start")] == [
        f"{tmp_path}/a/meshd.toml",
        f"{tmp_path}/a/keyring",
        f"meshd --config {tmp_path}/a/meshd.toml",
    ]


def test_a_token_may_name_this_host_before_one_that_its_cards_second_address_reaches(kernel):
    kernel.held += ["10.0.0.2/24 eth1", "fd00::2/64 eth1"]
    ownaddress.check_seeds_routable(["[2001:db8::8]:7947", "[2001:db8::1]:7947"], "eth1", 7947)


def test_join_reads_the_token_from_a_file_but_not_from_two_places(meshctl, tmp_path):
    file = tmp_path / "token"
    file.write_text(encode(CARRIED) + "\r\n", encoding="utf-16")
    line = ["join", "--config-dir", str(tmp_path / "etc"), "--token-file"]
    for wrong in ([str(file), encode(CARRIED)], [str(tmp_path / "missing")], [str(tmp_path)]):
        assert (meshctl(*line, *wrong).exit_code, (tmp_path / "etc").exists()) == (2, False)
    assert (meshctl(*line, str(file)).exit_code, names(tmp_path / "etc")) == (0, ["keyring", "meshd.toml"])


def test_a_lifetime_of_zero_is_refused(daemon, meshctl):
    result = meshctl("token", "--once", "--expires", "0")
    assert (result.exit_code, result.stdout, daemon.requests) == (2, "", [])
