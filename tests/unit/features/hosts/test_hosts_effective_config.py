"""What `meshctl config` is told of settings: the value in force, its source, and what waits."""

import msgspec
import pytest
import trio

from meshd.config import parse
from meshd.errors import ConfigError
from meshd.features.hosts import effective_config
from tests.support.world import World


@pytest.fixture
def told(tmp_path):
    """Start a host with one file, replace that by another, and return what is told then."""
    (host,) = World().hosts
    host.source = tmp_path / "meshd.toml"

    def run(before, after):
        host.settings = parse(before, "f")
        host.source.write_text(after)
        found = {each.key: each for each in trio.run(effective_config.settings, host)}
        return found, str(host.source)

    return run


def test_each_setting_has_its_value_and_where_it_came_from(told):
    text = '[gossip]\nport = 7947\n[log]\nlevel = "debug"'
    found, path = told(text, text)
    assert [*found] == [
        f"{table}.{key}" for table, keys in msgspec.to_builtins(parse("", "f")).items() for key in keys
    ]
    assert (found["gossip.port"].value, found["gossip.port"].source) == (7947, path), (
        "said, though it is the default"
    )
    assert (found["log.level"].value, found["log.level"].source) == ("debug", path)
    assert (found["vxlan.port"].value, found["vxlan.port"].source) == (4789, "default")
    assert (found["host.name"].value, found["host.name"].source) == ("host1", "default"), (
        "what it found out itself"
    )
    assert all(each.next == each.value for each in found.values())


def test_what_the_file_says_now_waits_for_a_reload_or_a_restart(told):
    found, path = told('[gossip]\nport = 7000\n[log]\nlevel = "debug"', '[host]\nname = "other"')
    waiting = {
        key: (each.value, each.source, each.next, each.change)
        for key, each in found.items()
        if each.next != each.value
    }
    assert waiting == {
        "host.name": ("host1", "default", "other", "restart"),
        "gossip.port": (7000, path, 7947, "restart"),
        "log.level": ("debug", path, "info", "reload"),
    }


def test_a_file_that_is_wrong_is_named(told):
    with pytest.raises(ConfigError, match=r"gossip\.prot: unknown key.*; meshd keeps its current settings"):
        told("", "[gossip]\nprot = 1")


@pytest.mark.parametrize(
    ("text", "advertise", "bind"),
    [("", "192.0.2.1", "192.0.2.1"), ('[gossip]\nadvertise = "192.0.2.7"', "192.0.2.7", None)],
)
def test_the_address_that_peers_know_stands_for_bind_unless_another_is_advertised(
    told, text, advertise, bind
):
    found, _ = told(text, text)
    assert (found["gossip.advertise"].value, found["gossip.bind"].value) == (advertise, bind)


def test_what_a_removed_name_will_be_is_not_known_before_the_restart(told):
    found, path = told('[host]\nname = "host1"', "")
    assert found["host.name"] == effective_config.Setting("host.name", "host1", path, None, "restart")
