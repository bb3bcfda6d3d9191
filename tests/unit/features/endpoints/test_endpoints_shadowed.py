"""A service that takes a port after an endpoint has published it is told of: nothing reaches it."""

import re

import pytest
from msgspec.structs import replace

from meshd.core.state.networks.request import NetworkRequest
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.endpoints.shadowed import shadowed_sockets_alarm
from meshd.features.networks import networks
from meshd.system.kernel.host.sockets import Listener
from tests.support.alarms import text_of
from tests.support.cluster import BOOT
from tests.support.world import World, attach
from tests.unit.interleave import before

TCP, UDP = 6, 17
V6 = bytes(15) + b"\1"


async def host_with(*published, owner="", subnets=("10.1.0.0/24",)):
    (host,) = World().hosts
    await networks.create_network(host, NetworkRequest("blue", "overlay", subnets))
    found = await attach(
        host, AttachRequest("blue", Netns(7, BOOT, "/ns"), name="web", published=published), owner
    )
    return host, found


async def test_a_socket_that_came_later_is_told_of_until_one_of_both_has_gone():
    host, found = await host_with("8080:80")
    assert text_of(await shadowed_sockets_alarm(host)) == ""
    host.kernel.sockets = [Listener(TCP, (4,), None, 8080, 33), Listener(TCP, (4,), None, 8081, 0)]
    said = text_of(await shadowed_sockets_alarm(host))
    assert "on this host: 8080/tcp on every address (uid 33), published by endpoint web; " in said
    await detach(host.features.endpoints.ctx, found.id)
    assert text_of(await shadowed_sockets_alarm(host)) == ""


@pytest.mark.parametrize(
    ("published", "socket", "told"),
    [
        (
            "8080:80",
            Listener(TCP, (4, 6), None, 8080, 0),
            "8080/tcp on every address (uid 0) over IPv4, published by",
        ),
        (
            "8080:80",
            Listener(TCP, (4,), bytes((127, 0, 0, 1)), 8080, 0),
            "8080/tcp on 127.0.0.1 (uid 0), published by",
        ),
        ("8080-8089:80-89/udp", Listener(UDP, (4,), None, 8085, 0), "8085/udp on every address"),
        ("192.0.2.1:8080:80", Listener(TCP, (4,), None, 8080, 0), "8080/tcp on every address"),
        ("192.0.2.1:8080:80", Listener(TCP, (4,), bytes((127, 0, 0, 1)), 8080, 0), ""),
        ("8080:80", Listener(TCP, (6,), None, 8080, 0), ""),
        ("8080:80", Listener(UDP, (4,), None, 8080, 0), ""),
    ],
)
async def test_what_a_socket_still_gets_is_not_said_to_be_lost(published, socket, told):
    host, _ = await host_with(published)
    host.kernel.sockets = [socket]
    said = text_of(await shadowed_sockets_alarm(host))
    assert told in said
    assert bool(told) == bool(said)


async def test_the_one_address_that_cannot_be_published_stays_the_hosts():
    host, _ = await host_with("8080:80", subnets=("10.1.0.0/24", "fd00:1::/64"))
    host.kernel.sockets = [Listener(TCP, (6,), V6, 8080, 0)]
    assert text_of(await shadowed_sockets_alarm(host)) == ""


async def test_a_runtime_may_hold_its_containers_ports():
    host, _ = await host_with("8080:80", owner="cni/blue/c1/eth0")
    host.kernel.sockets = [Listener(TCP, (4,), None, 8080, 0)]
    assert text_of(await shadowed_sockets_alarm(host)) == ""


async def test_sockets_are_not_read_where_nothing_is_published():
    host, found = await host_with()
    host.attachments[b"?" * 16] = replace(found.attachment, netns_cookie=8, host_if="mh1")
    host.kernel.listeners = None
    assert text_of(await shadowed_sockets_alarm(host)) == ""


async def test_sockets_behind_dockers_ports_are_named_once_each_in_order_and_five_at_most():
    host, _ = await host_with("80-89:80-89", owner="docker/n/e", subnets=("fd00:1::/64",))
    await attach(host, AttachRequest("blue", Netns(8, BOOT)))
    host.kernel.sockets = [Listener(TCP, (4, 6), None, port, 0) for port in (85, 84, 83, 82, 81, 80, 80)]
    named = (
        f"{port}/tcp on every address (uid 0) over IPv6, published by endpoint web" for port in range(80, 85)
    )
    assert f": {', '.join(named)} and 1 more;" in text_of(await shadowed_sockets_alarm(host))


async def test_a_socket_of_both_families_loses_the_one_that_is_published():
    host, _ = await host_with("[::]:8080:80", subnets=("10.1.0.0/24", "fd00:1::/64"))
    host.kernel.sockets = [Listener(TCP, (4, 6), None, 8080, 0)]
    assert "(uid 0) over IPv6, published by" in text_of(await shadowed_sockets_alarm(host))


@pytest.mark.parametrize("view", ["endpoints", "attachments", "networks"])
async def test_what_ends_while_the_sockets_are_read_hides_none(view):
    host, found = await host_with("8080:80")
    host.kernel.sockets = [Listener(TCP, (4,), None, 8080, 0)]
    id_ = found.network.id if view == "networks" else found.id
    before(host.reconciler, "in_kernel_thread", lambda: getattr(host, view).pop(id_))
    assert text_of(await shadowed_sockets_alarm(host)) == ""


async def test_each_endpoint_before_a_socket_is_named_whatever_others_are_passed_over():
    host, _ = await host_with()
    for n, (name, owner) in enumerate({"ended": "", "pod": "cni/blue/c1/eth0", "a": "", "b": ""}.items(), 1):
        request = AttachRequest("blue", Netns(n, BOOT), name=name, published=(f"127.0.0.{n}:80:80",))
        found = await attach(host, request, owner)
        if name == "ended":
            del host.endpoints[found.id]
    host.kernel.sockets = [Listener(TCP, (4,), None, 80, 0)]
    assert re.findall(r"published by endpoint (\w+)", text_of(await shadowed_sockets_alarm(host))) == [
        "a",
        "b",
    ]
