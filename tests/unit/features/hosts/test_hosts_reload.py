"""Which changed settings are used at once and which at the next start. With a daemon: tests/lab/runtimes/test_lab_unit.py."""

import os
from functools import partial
from types import SimpleNamespace

import msgspec
import pytest
import structlog
import trio

from meshd import toml
from meshd.config import LogSettings, Settings, parse
from meshd.core.wire.keys import Keyring, RingKey, format_keyring
from meshd.errors import ConfigError
from meshd.features.hosts import effective_config
from meshd.features.hosts import reload as reloading
from meshd.features.hosts.reload import LIVE, RESTART, Changed, _read_keyring, changed_settings, with_changes
from meshd.model import Address
from meshd.system.process import log as logging
from tests.support.cluster import RING
from tests.support.world import World

EVERY_KEY = {
    f"{table.name}.{key.name}"
    for table in msgspec.structs.fields(Settings)
    for key in msgspec.structs.fields(table.type)
}


def test_every_live_key_exists():
    assert LIVE < EVERY_KEY


def test_settings_that_are_equal_do_not_differ():
    assert [*changed_settings(Settings(), parse("", "f"))] == []


def test_differences_are_named_with_both_values_and_can_be_made_one_by_one():
    wanted = parse(
        '[gossip]\nport = 7000\nseeds = ["192.0.2.2:7947"]\n[pools]\nv4 = []\n[host]\nname = "a"', "f"
    )
    found = [*changed_settings(Settings(), wanted)]
    assert [(each.key, each.before, each.after) for each in found] == [
        ("host.name", None, "a"),
        ("gossip.port", 7947, 7000),
        ("gossip.seeds", (), ("192.0.2.2:7947",)),
        ("pools.v4", ("10.128.0.0/9",), ()),
    ]
    assert with_changes(Settings(), found) == wanted
    assert with_changes(Settings(), found[1:2]) == parse("[gossip]\nport = 7000", "f")
    assert with_changes(Settings(), []) == Settings()
    assert with_changes(wanted, [Changed("host.name", "a", None)]).host.name is None


@pytest.fixture
def unconfigured():
    before = structlog.get_config()
    structlog.reset_defaults()
    yield
    structlog.configure(**before)


def test_a_logger_in_use_follows_level_and_format(unconfigured, capfd):
    logging.configure(LogSettings(level="warning", format="json"))
    logger = structlog.get_logger("meshd")

    def lines():
        for level in ("debug", "info", "warning", "error"):
            getattr(logger, level)("said", n=1)
        return capfd.readouterr().err.splitlines()

    first = lines()
    assert len(first) == 2
    assert all(line.startswith("{") for line in first)
    logging.configure(LogSettings(level="debug", format="console"))
    second = lines()
    assert len(second) == 4
    assert not any(line.startswith("{") for line in second)
    logging.configure(LogSettings(level="error", format="json"))
    assert len(lines()) == 1


@pytest.mark.root
def test_a_keyring_in_a_folder_that_is_closed_to_the_daemon_is_none(tmp_path):
    tmp_path.chmod(0o700)
    os.seteuid(65534)
    try:
        assert _read_keyring(tmp_path / "keyring") is None
    finally:
        os.seteuid(0)


async def test_a_reload_uses_what_it_can_and_says_what_waits_until_there_is_nothing_left(
    tmp_path, monkeypatch
):
    (host,) = World().hosts
    did = []

    def does(name):
        return lambda *said: did.append(name)

    host.node.use_seeds, host.node.measure_paths = does("seeds"), does("paths")
    host.features.hosts.seeds, host.gossip.pump = (
        SimpleNamespace(use=does("names"), to_contact=lambda _: []),
        does("pump"),
    )
    host.features.hosts.own_address = SimpleNamespace(changed=does("address"))
    host.use = lambda settings: setattr(host, "settings", settings)
    host.source = tmp_path / "meshd.toml"
    monkeypatch.setattr(logging, "configure", lambda _: None)
    monkeypatch.setattr(reloading, "_read_keyring", lambda _: None)

    async def reloaded(text):
        host.source.write_text(f"[gossip]\n{text}")
        found = await host.features.hosts.reload()
        return [each.key for each in found.changed], [each.key for each in found.restart]

    both = 'port = 7000\nseeds = ["192.0.2.2"]'
    assert await reloaded(both) == (["gossip.seeds"], ["gossip.port"])
    assert (host.settings.gossip.port, host.settings.gossip.seeds) == (7947, ("192.0.2.2",))
    assert did == ["names", "seeds", "paths", "pump", "address"]
    assert "gossip.port (7947 now, 7000 after the restart)" in host.alarms[RESTART.code]
    assert await reloaded('seeds = ["192.0.2.2"]') == ([], [])
    assert host.alarms == {}
    assert [event["kind"] for event in host.events.recent()] == ["alarm", "reloaded"], (
        "only where anything changed"
    )


@pytest.fixture
def host(tmp_path, monkeypatch):
    """A host with its files in ``tmp_path``. ``used``: what its log and its core were given."""
    (host,) = World().hosts
    host.source, host.used = tmp_path / "meshd.toml", []
    host.source.write_text(f'[gossip]\nkeyring = "{tmp_path}/keyring"\n')
    host.settings = parse(host.source.read_text(), "f")
    host.node.use_seeds, host.node.measure_paths = host.used.append, lambda now: None
    host.features.hosts.own_address, host.use = (
        SimpleNamespace(changed=lambda: None),
        partial(setattr, host, "settings"),
    )
    monkeypatch.setattr(logging, "configure", host.used.append)
    return host


async def test_log_and_core_get_the_new_settings_but_nothing_where_the_keyring_is_wrong(host, tmp_path):
    more = 'seeds = ["192.0.2.2"]\n[log]\nlevel = "debug"\n[host]\nname = "a"\n[vxlan]\nport = 8472'
    host.source.write_text(host.source.read_text() + more)
    (tmp_path / "keyring").write_text("rubbish")
    with pytest.raises(ConfigError):
        await host.features.hosts.reload()
    assert (host.used, host.settings.gossip.seeds, host.alarms) == ([], (), {})
    (tmp_path / "keyring").unlink()
    assert (await host.features.hosts.reload()).notes == []
    assert host.used == [LogSettings(level="debug"), [Address("192.0.2.2", 7947)]]
    assert host.alarms["restart-needed"].endswith(
        ': host.name (the default now, "a" after the restart), vxlan.port (4789 now, 8472 after the restart); run: systemctl restart meshd'
    )
    assert [event["changed"] for event in host.events.recent() if "changed" in event] == [
        ["gossip.seeds", "log.level"]
    ]


@pytest.mark.parametrize("ask", [lambda host: host.features.hosts.reload(), effective_config.settings])
async def test_the_loop_goes_on_while_the_file_is_parsed(host, monkeypatch, ask):
    def parse_while_the_loop_turns(text, source):
        trio.from_thread.run_sync(host.used.append, "a turn")  # raises on the loop's own thread
        raise ConfigError("wrong")

    monkeypatch.setattr(toml, "read", parse_while_the_loop_turns)
    with pytest.raises(ConfigError):
        await ask(host)
    assert host.used == ["a turn"]


SECOND = RingKey(7, b"s" * 32)


@pytest.mark.parametrize(
    ("keys", "notes"),
    [
        ((RING.primary, SECOND), []),
        ((SECOND,), ["differs from the keyring in use"]),
        ((RING.primary, RingKey(7, b"x" * 32)), ["has key 0007, which this host does not use"]),
    ],
)
async def test_a_keyring_file_that_differs_from_the_live_ring_is_noted(host, tmp_path, keys, notes):
    host.node.sealer.keyring = Keyring((RING.primary, SECOND))
    (tmp_path / "keyring").write_text(format_keyring(Keyring(keys)))
    assert [note.partition(": ")[0] for note in (await host.features.hosts.reload()).notes] == [
        f"{tmp_path}/keyring {note}" for note in notes
    ]


@pytest.mark.parametrize(
    ("seeds", "contacted"),
    [('["192.0.2.2"]', ["192.0.2.9", "192.0.2.2"]), ("[]", [])],
    ids=["joining", "first"],
)
async def test_a_later_tokens_addresses_are_contacted_except_by_the_only_host(
    host, tmp_path, seeds, contacted
):
    host.source.write_text(f"{host.source.read_text()}seeds = {seeds}")
    (tmp_path / "cluster.toml").write_text('extra_seeds = ["192.0.2.9:7947", "[2001:db8::9]:7947"]')
    host.features.hosts.seeds.family = 4
    await host.features.hosts.reload()
    assert [address.host for address in host.used[-1]] == contacted
