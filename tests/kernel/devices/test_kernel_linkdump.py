"""A dump parses only the devices that have changed, and remembers none that are gone."""

from contextlib import closing

import pytest

from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.netlink.netlink import Netlink


@pytest.fixture
def dump(netns):
    with closing(netns.call(Netlink)) as link:
        yield lambda *request: {seen.name: seen for seen in linkdump.read(link, *request)}


def test_a_deleted_device_leaves_the_cache_at_the_next_dump(netns, dump):
    netns.run("ip", "link", "add", "gone0", "type", "bridge")
    assert "gone0" in dump()
    netns.run("ip", "link", "del", "gone0")
    devices = dump()
    assert "gone0" not in devices
    assert [*linkdump._parsed.values()] == [*devices.values()]


def test_an_unchanged_device_is_not_parsed_again_after_a_dump_of_other_devices(netns, dump):
    netns.run("ip", "link", "add", "other0", "type", "bridge")
    first = dump()["lo"]
    assert [*dump(linkdump.pack_dump_request("bridge"))] == ["other0"]
    assert dump()["lo"] is first
