"""Reading the host's resolv.conf, and remembering earlier contents."""

import pytest

from meshd.features.dns import resolvconf
from meshd.features.dns.resolvconf import HISTORY, REMEMBERED_MAX, HostResolvers


@pytest.fixture
def read(tmp_path, monkeypatch):
    """Give the host a resolv.conf, and read it as a daemon that has just started."""
    monkeypatch.setattr(resolvconf, "RESOLV_CONF", tmp_path / "own")
    monkeypatch.setattr(resolvconf, "BEHIND", [tmp_path / "missing", tmp_path / "behind"])

    def read_text(text, upstream=(), resolvers=None, run_dir=tmp_path):
        (tmp_path / "own").write_bytes(text.encode("latin-1"))
        resolvers = resolvers or HostResolvers()
        assert resolvers.refresh(run_dir, upstream)
        assert not resolvers.refresh(run_dir, upstream)
        return resolvers

    return read_text


@pytest.mark.parametrize(
    ("line", "server", "redirected"),
    [
        ("nameserver 192.0.2.1", "192.0.2.1", True),
        ("nameserver\t192.0.2.1 192.0.2.2 # K\xf6ln\r", "192.0.2.1", True),
        ("nameserver 192.0.2.1;comment", "192.0.2.1", True),
        ("nameserver 0300.0.513", "192.0.2.1", True),
        ("nameserver ::ffff:c000:201", "192.0.2.1", True),
        ("nameserver 169.254.1.1", "169.254.1.1", True),
        ("nameserver 2001:DB8:0::01", "2001:db8::1", True),
        ("nameserver 2001:db8::1%1", "2001:db8::1", True),
        ("nameserver fe80::1%lo", "fe80::1%lo", False),
        ("nameserver 127.0.0.53", "127.0.0.53", False),
        ("nameserver ::1", "::1", False),
        ("nameserver 0.0.0.0", "0.0.0.0", False),
        ("nameserver 169.254.53.53", None, False),
        ("nameserver", None, False),
        ("nameserver localhost", None, False),
        ("nameserver 192.0.2.1:53", None, False),
        ("nameserver \xe4\0", None, False),
        ("#nameserver 192.0.2.1", None, False),
    ],
)
def test_every_form_of_nameserver_line(read, line, server, redirected):
    found = read(line + "\n")
    assert (found.own, found.redirected) == ([server] * bool(server), [server] * redirected)


def test_servers_behind_a_stub_and_configured_ones_are_redirected_too(read, tmp_path):
    (tmp_path / "behind").write_text("nameserver 192.0.2.1\nsearch Corp.Example. .\n")
    found = read("nameserver 127.0.0.53\ndomain lan\noptions edns0 ndots:2\n", ["192.0.2.2"])
    assert (found.own, found.redirected) == (["127.0.0.53"], ["192.0.2.1", "192.0.2.2"])
    assert (found.search, found.sets_ndots) == (["lan", "corp.example"], True)


def test_earlier_resolvers_and_domains_survive_a_restart_up_to_a_limit(read):
    for number in range(REMEMBERED_MAX + 1):
        found = read(f"nameserver 192.0.2.{number}\nsearch d{number}\n")
    newest_first = range(REMEMBERED_MAX, 0, -1)
    assert found.own == [f"192.0.2.{REMEMBERED_MAX}"]
    assert found.redirected == [f"192.0.2.{number}" for number in newest_first]
    assert found.search == [f"d{number}" for number in newest_first]


def test_a_damaged_or_unwritable_history_does_no_harm(read, tmp_path):
    (tmp_path / HISTORY).write_bytes(b"\xff\0nameserver }\nnameserver };\n")
    found = read("nameserver 192.0.2.1")
    read("nameserver 192.0.2.2", resolvers=found, run_dir=tmp_path / "missing")
    assert found.redirected == ["192.0.2.2", "192.0.2.1"]
