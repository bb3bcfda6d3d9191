"""Whether checksums of overlay packets arrive right: whom a host tries, what the outcome means, what it says."""

import socket

import msgspec
import pytest
import trio
from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.state.networks.request import NetworkRequest
from meshd.features.hosts import checksums
from meshd.features.hosts.checksums import (
    ALARM,
    OFFLOAD_TRIES,
    ChecksumOffloadTester,
    check_path_checksums,
    checksum_alarm,
    send_checksum_probe,
)
from meshd.features.networks import networks
from meshd.model import HOST_NETNS, Attachment, Endpoint, text_ip
from meshd.system.kernel.host.offload import Device
from tests.support.cluster import BOOT
from tests.support.world import World

CARD = Device("eth0", "vmxnet3", ("tx-checksum-ip-generic", "tx-udp_tnl-segmentation"))


def kernel(*, whole=(), bare=()):
    """Answer like the other kernel: packets with a checksum as ``whole`` says in turn, those without as ``bare``; the
    last one for ever."""
    asked = []

    async def ask(source, target, checksum):
        asked.append((text_ip(source), text_ip(target), checksum))
        answers = whole if checksum else bare
        number = sum(one[2] == checksum for one in asked) - 1
        return answers[min(number, len(answers) - 1)]

    return ask, asked


@pytest.mark.parametrize(
    ("whole", "bare", "outcome"),
    [
        ([True], [False], "right"),
        ([False, True], [True], "right"),  # one was lost
        ([False], [False], "untested"),
        ([False], [True], "wrong"),
        ([False], [True, True, False], "untested"),  # the way was shut meanwhile
        ([False], [True] * OFFLOAD_TRIES + [False], "untested"),
    ],
)
async def test_wrong_is_only_what_fails_again_and_again_while_packets_without_a_checksum_pass(
    whole, bare, outcome
):
    ask, _ = kernel(whole=whole, bare=bare)
    assert await check_path_checksums(b"\x0a\0\0\1", b"\x0a\0\0\2", ask) == outcome


async def overlay(*, host_access=True, hosts=3):
    world = World(hosts)
    first = world.hosts[0]
    await networks.ensure_default_bridge(first)
    network = await networks.create_network(
        first, NetworkRequest("blue", "overlay", ("10.1.0.0/24", "fd01::/64"), host_access=host_access)
    )
    for number, host in enumerate(world.hosts, 1):
        id_ = bytes([number]) * 16
        ips = (bytes((10, 1, 0, 10 + number)), b"\xfd\1" + bytes(13) + bytes([number]))
        name = names.host(network.id) if host_access else "eth0"
        endpoint = Endpoint(network.id, host.me, f"h{number}", 10 + number, ips, bytes(6), name)
        host.attachments[id_] = Attachment(
            BOOT, HOST_NETNS if host_access else 1, "", name, names.veth(id_), name
        )
        for each in world.hosts:
            each.endpoints[id_] = endpoint
    return world


async def test_each_living_host_has_its_turn_by_the_addresses_that_hosts_have_themselves():
    world = await overlay()
    first, second, third = world.hosts
    offload = ChecksumOffloadTester()
    ask, asked = kernel(whole=[True])
    for _ in range(6):
        world.time += 5
        await offload.check_next_host(first, ask)
    assert sorted(one[:2] for one in asked[:4]) == sorted(one[:2] for one in {*asked}) == [
        ("10.1.0.11", "10.1.0.12"), ("10.1.0.11", "10.1.0.13"), ("fd01::1", "fd01::2"), ("fd01::1", "fd01::3"),
    ]  # fmt: skip
    assert (offload.outcome, offload.detail(first.host_name)) == ("right", "right at host2, host3")
    world.down |= {second.me, third.me}
    await offload.check_next_host(first, ask)
    assert offload.outcome == "untested"


async def test_nothing_is_tried_where_the_host_itself_is_on_no_overlay():
    world = await overlay(host_access=False)
    ask, asked = kernel(whole=[True])
    offload = ChecksumOffloadTester()
    await offload.check_next_host(world.hosts[0], ask)
    assert (asked, offload.outcome) == ([], "untested")
    assert (
        offload.detail(str) == "this host and another live host have no addresses of their own on one overlay"
    )


async def test_a_wrong_checksum_is_an_alarm_with_the_command_that_mends_it_until_it_is_right():
    world = await overlay(hosts=2)
    (first, _), offload = world.hosts, ChecksumOffloadTester()
    offload.devices = [CARD, Device("vlan7", "", ())]
    await offload.check_next_host(first, kernel(whole=[False], bare=[True])[0])
    assert offload.outcome == "wrong"
    assert first.alarms[ALARM.code] == (
        "overlay packets sent through eth0 (vmxnet3), vlan7 arrive at host2 with wrong checksums: "
        "TCP and UDP traffic is dropped; "
        "run: ethtool -K eth0 tx-checksum-ip-generic off tx-udp_tnl-segmentation off"
    )
    offload.devices = [msgspec.structs.replace(CARD, active=())]
    world.time += 5
    await offload.check_next_host(first, kernel(whole=[False], bare=[True])[0])
    assert first.alarms[ALARM.code].endswith(
        "no NIC on this host has checksum offload enabled: check the devices between the hosts"
    )
    world.time += 5
    await offload.check_next_host(first, kernel(whole=[True])[0])
    assert offload.outcome == "wrong"  # by the other family, which was not tried anew yet
    world.time += 5
    await offload.check_next_host(first, kernel(whole=[True])[0])
    assert ALARM.code not in first.alarms


async def test_the_family_is_named_where_the_other_one_fares_otherwise():
    world = await overlay()
    first, offload = world.hosts[0], ChecksumOffloadTester()

    async def ask(source, _target, offload):
        return len(source) == 4 or not offload

    for _ in range(4):
        world.time += 5
        await offload.check_next_host(first, ask)
    assert (
        offload.detail(first.host_name)
        == "wrong at host2 (IPv6), host3 (IPv6); right at host2 (IPv4), host3 (IPv4)"
    )
    assert (
        "arrive at host2 (IPv6), host3 (IPv6) with wrong checksums: TCP and UDP" in first.alarms[ALARM.code]
    )


async def test_a_verdict_of_wrong_takes_four_packets_of_each_kind():
    ask, asked = kernel(whole=[False], bare=[True])
    await check_path_checksums(bytes(4), bytes(4), ask)
    assert [checksum for *_, checksum in asked] == [True, False] * 4


async def test_one_way_is_tried_every_five_seconds(autojump_clock, monkeypatch):
    world, times = await overlay(), []

    async def ask(*_):
        times.append(trio.current_time())
        return True

    monkeypatch.setattr(checksums, "send_checksum_probe", ask)
    with trio.move_on_after(11):
        await ChecksumOffloadTester().run(world.hosts[0])
    assert times == [0, 5, 10]


@pytest.mark.parametrize(
    ("network", "theirs", "tried"),
    [
        ({"driver": "macvlan"}, {}, set()),
        ({"host_access": False}, {}, {"10.1.0.12", "fd01::2"}),  # both hosts are attached
        ({}, {"ifname": "eth0"}, set()),
        ({}, {"ips": (bytes((10, 1, 0, 12)),)}, {"10.1.0.12"}),
    ],
)
async def test_only_a_hosts_own_addresses_on_an_overlay_are_tried(network, theirs, tried):
    host, offload = (await overlay(hosts=2)).hosts[0], ChecksumOffloadTester()
    id_ = host.networks.named("blue")
    host.networks[id_] = replace(host.networks[id_], **network)
    host.endpoints[b"\2" * 16] = replace(host.endpoints[b"\2" * 16], **theirs)
    ask, asked = kernel(whole=[True])
    for _ in range(2):
        await offload.check_next_host(host, ask)
    assert {target for _, target, _ in asked} == tried


async def test_hosts_that_answer_nothing_are_no_alarm_and_five_of_them_are_named():
    host, offload = (await overlay(hosts=7)).hosts[0], ChecksumOffloadTester()
    for _ in range(12):
        await offload.check_next_host(host, kernel(whole=[False], bare=[False])[0])
    assert (offload.detail(host.host_name), host.alarms) == (
        "no answer from host2, host3, host4, host5, host6 and 1 more",
        {},
    )


def test_the_remedy_has_a_command_for_each_card():
    assert "off && ethtool -K eth1 " in checksum_alarm([CARD, replace(CARD, name="eth1")], ["host2"]).remedy
    assert "sent through this host arrive at host2" in checksum_alarm([], ["host2"]).summary


@pytest.mark.parametrize("replies", [True, False])
async def test_a_service_that_has_the_port_counts_only_where_it_replies(monkeypatch, replies):
    loopback = bytes((127, 0, 0, 1))
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as service:
        await service.bind(("127.0.0.1", 0))
        monkeypatch.setattr(checksums, "OFFLOAD_PORT", service.getsockname()[1])
        monkeypatch.setattr(checksums, "OFFLOAD_ANSWER_S", 60 if replies else 0)

        async def echo():
            payload, source = await service.recvfrom(99)
            assert source[0] == "127.0.0.2"
            await service.sendto(payload, source)

        async with trio.open_nursery() as nursery:
            if replies:
                nursery.start_soon(echo)
            assert await send_checksum_probe(bytes((127, 0, 0, 2)), loopback, offload=True) is replies


async def test_over_ipv4_the_packet_that_no_card_touches_has_no_checksum(monkeypatch):
    loopback, so_no_check = bytes((127, 0, 0, 1)), 11
    with socket.socket(type=socket.SOCK_DGRAM) as service, socket.socket(type=socket.SOCK_DGRAM) as sender:
        service.bind(("127.0.0.1", 0))
        monkeypatch.setattr(checksums, "OFFLOAD_PORT", service.getsockname()[1])
        monkeypatch.setattr(checksums, "OFFLOAD_ANSWER_S", 0)
        monkeypatch.setattr(trio.socket, "socket", lambda *_: trio.socket.from_stdlib_socket(sender.dup()))
        await send_checksum_probe(loopback, loopback, offload=False)
        assert sender.getsockopt(socket.SOL_SOCKET, so_no_check)


async def test_this_hosts_one_address_is_found_among_those_of_its_containers():
    host, offload = (await overlay(hosts=2)).hosts[0], ChecksumOffloadTester()
    own = host.endpoints.pop(b"\1" * 16)
    for number in range(9, 29):
        host.endpoints[bytes([number]) * 16] = replace(own, ifname="eth0")
    host.endpoints[b"\1" * 16] = replace(own, ips=own.ips[1:])
    ask, asked = kernel(whole=[True])
    await offload.check_next_host(host, ask)
    assert asked == [("fd01::1", "fd01::2", True)]


async def test_a_host_that_is_back_is_tried_first():
    world, offload = await overlay(), ChecksumOffloadTester()
    ask, asked = kernel(whole=[True])
    last = max(host.me for host in world.hosts[1:])
    for world.down in [set()] * 4 + [{last}, set()]:
        world.time += 5
        await offload.check_next_host(world.hosts[0], ask)
    assert asked[4:] == [asked[0], asked[2]]
