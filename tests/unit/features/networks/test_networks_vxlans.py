"""Which VXLAN devices of others are in a network's way."""

import errno

import pytest
from msgspec.structs import replace

from meshd.config import parse
from meshd.errors import KernelError
from meshd.features.networks.vxlans import explain_vxlan_error, foreign_vnis
from meshd.model import Endpoint
from meshd.system.kernel.devices.vxlans import ForeignVxlan
from tests.unit.features.addresses.owners import NET, blue


@pytest.fixture
def host():
    (one,) = blue(1)
    devices = [("far", 7, 8472, 4), ("other", 8, 4789, 4), ("four", 7, 4789, 4), ("six", 7, 4789, 6)]
    one.kernel.vxlans = [ForeignVxlan(*device, external=False) for device in devices]
    return one


async def test_devices_of_the_underlays_family_count_which_is_ipv4_until_it_is_known(host):
    host.hosts[host.me] = replace(host.hosts[host.me], vtep=bytes(16))
    assert await foreign_vnis(host, encrypted=False) == {7: "device six of this host"}
    del host.hosts[host.me]
    assert await foreign_vnis(host, encrypted=False) == {
        7: "device four of this host",
        8: "device other of this host",
    }


@pytest.mark.parametrize(
    ("number", "options", "device"),
    [
        (errno.EEXIST, {}, "four"),
        (errno.EEXIST, {"encrypted": "yes"}, "six"),
        (errno.EADDRINUSE, {"encrypted": "yes"}, "six"),
    ],
)
async def test_neither_the_network_itself_nor_one_of_another_number_is_blamed(host, number, options, device):
    network = host.networks[NET] = replace(host.networks[NET], options=options)
    host.networks[b"r" * 16] = replace(network, name="red", vni=9)
    for id_ in (NET, b"r" * 16, b"?" * 16):
        host.endpoints[id_] = Endpoint(id_, host.me, "web", 2, (), bytes(6), "eth0")
    assert (
        f"by device {device} "
        in (await explain_vxlan_error(host, network, KernelError("mv", errno=number))).what
    )


async def test_an_error_that_says_what_to_do_stays(host):
    error = KernelError("device mv", "rename it", errno=errno.EEXIST)
    assert await explain_vxlan_error(host, host.networks[NET], error) is error


@pytest.mark.parametrize(("vni", "rival"), [(7, "blue"), (9, "red")])
async def test_any_network_here_with_the_same_number_is_named(host, vni, rival):
    host.networks[b"r" * 16] = replace(host.networks[NET], name="red", vni=9)
    for id_ in host.networks:
        host.endpoints[id_] = Endpoint(id_, host.me, "web", 2, (), bytes(6), "eth0")
    green = replace(host.networks[NET], name="green", vni=vni)
    assert (
        f"and network {rival},"
        in (await explain_vxlan_error(host, green, KernelError("mv", errno=errno.EEXIST))).what
    )


async def test_the_port_of_the_settings_counts(host):
    host.settings = parse("[vxlan]\nport = 8472", "f")
    error = await explain_vxlan_error(host, host.networks[NET], KernelError("mv", errno=errno.EEXIST))
    assert error.what == "vni 7 of network blue is in use on UDP port 8472, by device far of this host"
