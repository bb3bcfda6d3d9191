"""By which address a machine is known again."""

import pytest

from meshd.system.kernel.host import offload


@pytest.fixture
def host(netns):
    netns.run("ip", "link", "add", "eth0", "type", "veth", "peer", "name", "far0")
    return netns


def test_a_device_without_a_makers_address_is_known_by_the_one_it_was_given(host):
    mac = bytes.fromhex("020000000077")
    host.run("ip", "link", "set", "eth0", "address", mac.hex(":"))
    assert host.call(offload.address, ["eth0"]) == mac
    assert host.call(offload.address, ["eth0", "far0"]) == mac


def test_what_is_not_there_or_has_none_has_no_address(host):
    for devices in ([], ["gone"], ["lo"]):
        assert host.call(offload.address, devices) == b""
