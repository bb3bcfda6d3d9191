"""What systemd-resolved is told, and in which order. What it makes of it: tests/real/systemd/test_real_systemd_names.py."""

import json

import pytest

from meshctl.commands import dns
from meshctl.errors import Failed
from meshctl.setup import systemd

SETTINGS = [
    "default-route no",
    "domain ~mesh.internal",
    "llmnr no",
    "mdns no",
    "dnssec no",
    "dnsovertls no",
    "dns 169.254.53.53:7953",
]


@pytest.fixture
def told(monkeypatch):
    """Commands that resolved was given; after the one that ``told.refuses`` it takes none but revert."""

    class Told(list):
        refuses = ""

        def __call__(self, program, setting, device, *value, hint):
            if program == "ip":
                return
            assert (program, device) == ("resolvectl", "moresolved")
            self.append(" ".join((setting, *value)))
            if setting == self.refuses:
                raise Failed("resolvectl: no", hint)

    found = Told()
    monkeypatch.setattr(systemd, "run_command", found)
    monkeypatch.setattr(systemd, "is_active", lambda unit: unit == "systemd-resolved")
    return found


def test_resolved_is_told_to_ask_nothing_else_before_it_is_told_whom_to_ask(told, meshctl):
    assert meshctl("dns", "host").exit_code == 0
    assert told == SETTINGS


@pytest.mark.parametrize("setting", ["domain", "dns"])
def test_where_it_refuses_a_part_all_is_taken_back(told, meshctl, setting):
    told.refuses = setting
    result = meshctl("dns", "host")
    assert (result.exit_code, told[-1]) == (1, "revert")
    assert "this host resolves all other names as before" in result.stderr


def test_where_it_does_not_run_nothing_is_changed(told, meshctl, monkeypatch):
    monkeypatch.setattr(systemd, "is_active", lambda _: False)
    result = meshctl("-o", "json", "dns", "host")
    assert (result.exit_code, result.stdout, told) == (0, '{"device": ""}\n', [])
    assert "nothing was changed" in result.stderr


CREATE = ["ip link add moresolved type veth peer name mpresolved", "ip link set mpresolved up"]


@pytest.mark.parametrize(
    ("carrier", "made"), [(None, CREATE), ("0", ["ip link delete moresolved", *CREATE]), ("1", [])]
)
def test_the_device_is_created_or_replaced_unless_it_has_carrier(
    programs, meshctl, monkeypatch, tmp_path, carrier, made
):
    monkeypatch.setattr(dns, "DEVICES", tmp_path)
    if carrier is not None:
        (tmp_path / "moresolved").mkdir()
        (tmp_path / "moresolved/carrier").write_text(f"{carrier}\n")
    assert json.loads(meshctl("-o", "json", "dns", "host").stdout) == {"device": "moresolved"}
    assert programs.called[1 : -len(SETTINGS)] == [
        *made, "ip address replace 169.254.53.53/32 dev moresolved", "ip link set moresolved up",
    ]  # fmt: skip


def test_a_host_without_systemctl_is_left_unchanged(programs, meshctl):
    programs.answers["systemctl"] = FileNotFoundError()
    result = meshctl("dns", "host")
    assert (result.exit_code, len(programs.called)) == (0, 1)
    assert "nothing was changed" in result.stderr


def test_a_revert_that_fails_too_does_not_hide_the_first_error(programs, meshctl):
    programs.answers["resolvectl"] = (1, "", "denied")
    assert meshctl("dns", "host").stderr.startswith("error: resolvectl default-route moresolved no: denied")


@pytest.mark.parametrize(("status", "said"), [(201, ""), (200, "note: db already resolves to 192.0.2.9\n")])
def test_a_name_is_given_and_listed(daemon, meshctl, status, said):
    name = {"name": "db", "addresses": ["192.0.2.9"]}
    daemon.answers |= {"POST /v1/dns": (status, name), "GET /v1/dns": (200, [name])}
    result = meshctl("dns", "add", "db", "192.0.2.9")
    assert (daemon.requests[0].body, result.stderr) == ({"name": "db", "address": "192.0.2.9"}, said)
    assert result.stdout == meshctl("dns", "ls").stdout == "NAME  ADDRESSES\ndb    192.0.2.9\n"


def test_a_name_is_taken_from_one_address_or_from_all_and_may_be_gone(daemon, meshctl):
    daemon.answers["DELETE /v1/dns/db?address=192.0.2.9"] = (200, {"removed": True})
    assert json.loads(meshctl("-o", "json", "dns", "rm", "db", "192.0.2.9").stdout) == {"removed": True}
    assert json.loads(meshctl("-o", "json", "dns", "rm", "db").stdout) == {"removed": False}
    assert daemon.asked()[1] == "DELETE /v1/dns/db"
