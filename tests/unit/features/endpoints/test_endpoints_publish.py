"""What stands against publishing a port is told before anything is made."""

import pytest
import trio

from meshd.config import parse
from meshd.core.plan.changes.ops import PutElement, SetFirewall
from meshd.core.plan.elements import build_element
from meshd.core.plan.publish import PublishedPortRange
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import BadRequest, Conflict, KernelError, Unavailable
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.publish import (
    DynamicPortRequest,
    PortsInUse,
    choose_host_ports,
    read,
    reserve_ports,
    unsupported_network_error,
)
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import networks
from meshd.model import Network, text_ip
from meshd.system.kernel.firewall.nft import OtherClusterPort
from meshd.system.kernel.host.sockets import Listener
from tests.support.cluster import BOOT
from tests.support.world import World, attach

TCP, UDP = 6, 17
EVERY_PORT = [PublishedPortRange(0, None, 1, 1, 65535, protocol) for protocol in (TCP, UDP)]
HERE, LOOPBACK = bytes((192, 0, 2, 1)), bytes((127, 0, 0, 1))


async def host_with_network(**kw):
    (host,) = World().hosts
    await networks.create_network(host, NetworkRequest("blue", "overlay", ("10.1.0.0/24",), **kw))
    return host


def ask(*published, cookie=7):
    return AttachRequest("blue", Netns(cookie, BOOT, "/ns"), published=published)


async def refused(host, error, words, *published):
    """Ask for these ports behind one that is free."""
    before = len(host.disk.batches)
    with pytest.raises(error, match=words):
        await attach(host, ask("7:7", *published, cookie=99))
    assert len(host.disk.batches) == before
    assert not any([*host.locks.publishing.clashing(one)] for one in EVERY_PORT)
    assert not host.kernel.links or len(host.kernel.links) == len(host.attachments)


async def test_what_is_published_is_kept_in_one_way_of_writing():
    host = await host_with_network()
    found = await attach(host, ask("8080:80", "192.0.2.1:53-54:53-54/udp", "8080:80/tcp"))
    assert found.endpoint.published == ("8080:80/tcp", "192.0.2.1:53-54:53-54/udp")
    again = await attach(host, ask("8080:80/tcp", "192.0.2.1:53-54:53-54/udp"))
    assert (again.id, again.created) == (found.id, False)
    with pytest.raises(Conflict, match=r"publish is .*, not 8081:80/tcp"):
        await attach(host, ask("8081:80"))


async def test_a_port_is_one_endpoints_and_free_again_when_that_is_gone():
    host = await host_with_network()
    found = await attach(host, ask("8080-8089:80-89"))
    name = found.endpoint.name
    await refused(host, Conflict, rf"port 8085/tcp of this host is already used by endpoint {name}", "8085:1")
    await attach(host, ask("8085:1/udp", cookie=8))
    await detach(host.features.endpoints.ctx, found.id)
    await attach(host, ask("8085:1", cookie=9))


async def test_the_vxlan_port_is_never_published_for_all_that_comes_by_it_would_go_to_the_endpoint():
    host = await host_with_network()  # where no overlay has an endpoint yet, no socket has it
    host.settings, port = parse("[vxlan]\nport = 4800", "f"), 4800
    for published in (f"{port}:80/udp", "4000-5000:4000-5000/udp", f"127.0.0.1:{port}:80/udp"):
        await refused(host, BadRequest, f"port {port}/udp of this host is reserved for overlay", published)
    await attach(host, ask(f"{port}:80"))
    assert [
        one.first
        for one in await choose_host_ports(
            host,
            host.features.services.served,
            [DynamicPortRequest(PublishedPortRange.parse(f"{port}:80/udp"), port + 1, False)],
        )
    ] == [port + 1]


async def test_a_media_servers_ports_may_be_said_one_by_one():
    host = await host_with_network()
    made = await attach(host, ask(*(f"{port}:{port}/udp" for port in range(10_000, 26_384))))
    assert len(made.endpoint.published) == 16
    again = await attach(host, ask("10000-26383:10000-26383/udp"))
    assert not again.created
    with pytest.raises(Conflict, match="port 26383/udp of this host is already used by endpoint"):
        await attach(host, ask("26383:80/udp", cookie=8))


async def test_of_two_at_once_one_gets_the_port():
    host = await host_with_network()
    outcome = []

    async def one(cookie):
        try:
            outcome.append((await attach(host, ask("8080:80", cookie=cookie))).created)
        except Conflict as error:
            outcome.append(error.what)

    async with trio.open_nursery() as nursery:
        for cookie in range(1, 6):
            nursery.start_soon(one, cookie)
    assert sorted(map(str, outcome))[0] == "True"
    assert len([what for what in outcome if what is not True and "8080/tcp" in what]) == 4


SOCKETS = {
    "everywhere": (Listener(TCP, (4,), None, 8080, 33), "8080:80", True),
    "everywhere, both families": (Listener(TCP, (4, 6), None, 8080, 33), "192.0.2.1:8080:80", True),
    "v6 only": (Listener(TCP, (6,), None, 8080, 33), "0.0.0.0:8080:80", False),
    "on the loopback": (Listener(TCP, (4,), LOOPBACK, 8080, 33), "8080:80", True),
    "on another address": (Listener(TCP, (4,), LOOPBACK, 8080, 33), "192.0.2.1:8080:80", False),
    "of another protocol": (Listener(UDP, (4,), None, 8080, 33), "8080:80", False),
    "in the range": (Listener(UDP, (4,), None, 8085, 33), "8080-8089:80-89/udp", True),
    "beside the range": (Listener(UDP, (4,), None, 8090, 33), "8080-8089:80-89/udp", False),
}


@pytest.mark.parametrize("case", SOCKETS)
async def test_a_port_that_a_socket_of_the_host_has_is_refused(case):
    listener, published, taken = SOCKETS[case]
    host = await host_with_network()
    host.kernel.sockets = [listener]
    if taken:
        await refused(
            host,
            Conflict,
            rf"port {listener.port}/\w+ of this host is taken by a socket of uid 33",
            published,
        )
    else:
        await attach(host, ask(published))


@pytest.mark.parametrize("subnet, family", [("10.1.0.0/24", 6), ("fd00:1::/64", 4)])
async def test_a_socket_of_a_family_that_the_network_does_not_have_stands_against_nothing(subnet, family):
    """Docker's own proxy has the IPv4 port of a container whose way out by IPv6 is another network."""
    (host,) = World().hosts
    await networks.create_network(host, NetworkRequest("blue", "overlay", (subnet,)))
    host.kernel.sockets = [Listener(TCP, (family,), None, 8080, 0)]
    await attach(host, ask("8080:80"))
    host.kernel.sockets = [Listener(TCP, (4, 6), None, 8081, 0)]
    await refused(host, Conflict, "taken by a socket", "8081:80")


WRONG = {
    "[2001:db8::1]:80:80": "network blue has no IPv6 subnet",
    "80": "not of the form",
}


@pytest.mark.parametrize("published", WRONG)
async def test_what_cannot_be_published_is_refused(published):
    await refused(await host_with_network(), BadRequest, WRONG[published], published)


async def test_an_address_that_may_come_is_published_on_with_a_warning_that_names_it():
    host = await host_with_network()
    made = await attach(host, ask("192.0.2.9:80:80", "192.0.2.9:81:81", "192.0.2.1:80:80", "127.0.0.1:80:80"))
    (warning,) = made.warnings
    assert "192.0.2.9 is not an address of this host; the ports become reachable once" in warning


async def test_another_hosts_own_address_is_refused():
    host, other = World(2).hosts
    await networks.create_network(host, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    theirs = text_ip(host.hosts[other.me].vtep)
    await refused(host, BadRequest, f"{theirs} is not an address of this host", f"{theirs}:80:80")


async def test_a_port_that_another_cluster_publishes_here_is_refused_and_never_chosen():
    host = await host_with_network()
    host.kernel.elsewhere = [OtherClusterPort("meshd-8472", TCP, (4,), None, port) for port in (22, 8080)]
    await refused(
        host, Conflict, r"port 8080/tcp .* another cluster's .* \(table inet meshd-8472\)", "8080:80"
    )
    await attach(host, ask("8080:80/udp"))
    (wanted,) = (PublishedPortRange.parse("8080:80"),)
    (chosen,) = await choose_host_ports(
        host, host.features.services.served, [DynamicPortRequest(wanted, 8081, anywhere=False)]
    )
    assert chosen.first == 8081


async def test_any_loopback_address_is_the_hosts():
    host = await host_with_network()
    assert (await attach(host, ask("127.0.0.53:53:53/udp"))).created


async def test_nothing_leads_into_an_internal_network():
    await refused(await host_with_network(internal=True), BadRequest, "network blue is internal", "80:80")


@pytest.mark.parametrize(
    "op", [SetFirewall("text"), PutElement(build_element("everywhere4", b"\x06", b"\x1f\x90"), b"")]
)
async def test_an_endpoint_that_the_firewall_does_not_know_goes_again(op):
    host = await host_with_network()
    host.reconciler.refused = {op: KernelError("the firewall", "install nftables", errno=2, words="no nft")}
    with pytest.raises(KernelError, match="no nft"):
        await attach(host, ask("8080:80"))
    assert host.attachments == {}


async def test_all_sockets_in_the_way_are_listed_but_those_that_hold_the_ports_for_the_endpoint():
    host = await host_with_network()
    host.kernel.sockets = [
        Listener(TCP, (4,), ip, port, 0, port) for ip, port in ((None, 80), (HERE, 81), (None, 82))
    ]
    for own, where, inodes in ((set(), "every address", [80, 81, 82]), ({80}, "192.0.2.1", [81, 82])):
        with pytest.raises(PortsInUse, match=f"uid 0 on {where}$") as caught:
            await attach(host, ask("192.0.2.1:80-82:80-82"), own_sockets=own)
        assert caught.value.inodes == inodes


async def test_on_a_network_of_both_families_a_socket_of_either_is_in_the_way():
    (host,) = World().hosts
    await networks.create_network(host, NetworkRequest("blue", "overlay", ("10.1.0.0/24", "fd00:1::/64")))
    for family in (4, 6):
        host.kernel.sockets = [Listener(TCP, (family,), None, 8080, 0)]
        await refused(host, Conflict, "taken by a socket", "8080:80")
    await refused(host, BadRequest, "overlay network traffic", "[::]:4789:80/udp")


async def test_only_the_address_of_another_living_host_cannot_come_here():
    host, dead, unknown, _ = World(4).hosts
    await networks.create_network(host, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    host.world.down.add(dead.me)
    del host.hosts[unknown.me]
    host.kernel.addresses.clear()
    made = await attach(host, ask(*(f"192.0.2.{n}:80:80" for n in (3, 1, 2))))
    assert [line.split()[1] for line in made.warnings] == ["192.0.2.1", "192.0.2.2", "192.0.2.3"]


async def chosen_ports(host, *inner, last=9009, anywhere=False, fixed=()):
    """Choose a host port from 9000 on for each port of a container. A random choice begins at the ninth."""
    host.entropy = lambda size: (8).to_bytes(size, "big")
    wanted = [DynamicPortRequest(PublishedPortRange.parse(f"9000:{port}"), last, anywhere) for port in inner]
    return {
        str(one)
        for one in await choose_host_ports(
            host, host.features.services.served, wanted, map(PublishedPortRange.parse, fixed)
        )
    }


async def test_a_chosen_port_is_the_first_that_nobody_has_or_is_about_to_have():
    host = await host_with_network()
    host.kernel.sockets = [
        Listener(UDP, (6,), None, 9000, 0),
        Listener(TCP, (4,), None, 9000, 0),
        Listener(UDP, (4,), None, 9000, 0),
        Listener(UDP, (4,), None, 9004, 0),
    ]
    await attach(host, ask("9001:80"))
    with reserve_ports(host, host.features.services.served, [PublishedPortRange.parse("9002:80")], b"e" * 16):
        assert await chosen_ports(host, 80, 81, fixed=["9003:22"]) == {"9003:22/tcp", "9004-9005:80-81/tcp"}


async def test_random_ports_lie_side_by_side_and_wrap_around():
    host = await host_with_network()
    host.kernel.sockets = [Listener(TCP, (4,), None, 9008, 0)]
    assert await chosen_ports(host, 80, "53/udp", 22, anywhere=True) == {
        "9009:80/tcp",
        "9000:53/udp",
        "9001:22/tcp",
    }


async def test_a_full_range_gives_its_first_port_where_it_was_named_and_an_error_where_not():
    host = await host_with_network()
    await attach(host, ask("9000-9009:80-89"))
    assert await chosen_ports(host, 80) == {"9000:80/tcp"}
    with pytest.raises(Unavailable, match="every port from 9000 to 9009 of this host is in use"):
        await chosen_ports(host, 80, anywhere=True)


async def test_the_loop_gets_its_turn_while_many_ports_are_read_or_chosen():
    host = await host_with_network()

    async def at_once(function):
        return function()

    host.reconciler.in_kernel_thread = at_once
    ports = [f"{port}:{port}" for port in range(1, 1026)]
    with trio.testing.assert_checkpoints():
        await read(ports)
    with trio.testing.assert_checkpoints():
        await chosen_ports(host, *range(1, 501), last=9999, anywhere=True)
    with pytest.raises(BadRequest):
        await read([*ports, "7:80"])


async def test_a_port_from_a_named_range_does_not_part_random_ones():
    host = await host_with_network()
    host.entropy = bytes
    wanted = [
        DynamicPortRequest(PublishedPortRange.parse(text), 9999, anywhere)
        for text, anywhere in (("9000:80", True), ("22:22", False), ("9000:81", True))
    ]
    assert {*map(str, await choose_host_ports(host, host.features.services.served, wanted))} == {
        "22:22/tcp",
        "9000-9001:80-81/tcp",
    }


@pytest.mark.parametrize("address", [HERE, LOOPBACK])
async def test_a_port_that_is_published_on_two_addresses_must_be_free_on_both(address):
    host = await host_with_network()
    host.kernel.sockets = [Listener(TCP, (4,), address, 80, 0)]
    await refused(host, PortsInUse, text_ip(address), "192.0.2.1:80:80", "127.0.0.1:80:80")


def test_ports_are_published_on_every_network_that_is_not_the_lan():
    drivers = ("overlay", "bridge", "macvlan", "ipvlan")
    assert [each for each in drivers if unsupported_network_error(Network("blue", each, ())) is None] == [
        "overlay",
        "bridge",
    ]
