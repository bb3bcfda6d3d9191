"""Containers that are known outside by their own addresses (``--opt routed=``), behind a router that is no host of ours."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.ping import ping
from tests.lab.cnitools import Runtime
from tests.lab.labtools import Attach, Attached, NewNetwork
from tests.support.published import (
    BOTH,
    LAN_V4,
    LAN_V6,
    NOTHING,
    SERVER,
    V4,
    V6,
    asked,
    explained,
    served,
    server_in,
)
from tests.support.safety import promise

pytestmark = pytest.mark.long

PUBLIC = "2001:db8:77::/64"
ROUTED = ("-d", "bridge", "--subnet", PUBLIC, "--opt", "routed=ipv6")
PORTS = ("--publish", "8080:80", "--publish", "8080:80/udp")
ON_LINK = "2001:db8:0:0:c::/80"
"""A part of the LAN's own prefix, as a provider gives out that leads no other to a machine."""


@contextmanager
def route(ns: str, prefix: str, by: str) -> Iterator[None]:
    wires.ip("-n", ns, "route", "add", prefix, "via", by)
    try:
        yield
    finally:
        wires.ip("-n", ns, "route", "del", prefix)


def test_a_container_is_known_outside_by_its_own_address_and_asked_by_it(
    lab2: Lab, new_network: NewNetwork, attach: Attach
) -> None:
    host, other = lab2.hosts
    web = attach(host, new_network(*ROUTED, "--subnet", "10.77.0.0/24"), *PORTS)
    stranger = attach(host, new_network("-d", "bridge", "--ipv6"))
    answered = [(kind, where, 80) for kind in BOTH for where in (LAN_V4, LAN_V6)]
    with (
        explained(host),
        route(lab2.lan, PUBLIC, V6),
        route(other.ns, PUBLIC, V6),
        server_in(lab2.lan, SERVER),
        served(web),
    ):
        assert asked(web.ns, *answered) == [V4, web.v6] * 2, "IPv4 is masqueraded as ever"
        assert asked(stranger.ns, *answered) == [V4, V6] * 2
        for ns, name in ((lab2.lan, LAN_V6), (other.ns, wires.address(2, 6)), (stranger.ns, stranger.v6)):
            assert asked(ns, *((kind, web.v6, 80) for kind in BOTH)) == [name] * 2
        assert asked(lab2.lan, *((kind, V6, 8080) for kind in BOTH)) == [LAN_V6] * 2
        assert ping(lab2.lan, web.v6).lost == 0
        closed = attach(host, web.endpoint["network"])
        with served(closed):
            for ns in (lab2.lan, stranger.ns):
                with promise("only published ports are reachable"):
                    assert asked(ns, ("tcp", closed.v6, 80), seconds=1.0)[0] in NOTHING, (
                        "nothing of it is published"
                    )
            assert asked(closed.ns, ("tcp", LAN_V6, 80)) == [closed.v6]


@pytest.mark.parametrize("driver", ["bridge", "overlay"])
def test_a_part_of_the_lans_own_prefix_is_answered_for_by_its_host(
    lab2: Lab, new_network: NewNetwork, attach: Attach, driver: str
) -> None:
    subnets = ("--subnet", ON_LINK, "--subnet", "10.78.0.0/24")
    network = new_network("-d", driver, *subnets, "--opt", "routed=ipv4,ipv6")
    hosts = lab2.hosts[:1] if driver == "bridge" else lab2.hosts
    ends = [attach(host, network, *PORTS) for host in hosts]
    with server_in(lab2.lan, SERVER), server_in(lab2.hosts[0].ns, SERVER):
        for number, end in enumerate(ends, start=1):
            with answered_for(end), served(end):
                assert asked(end.ns, *((kind, LAN_V6, 80) for kind in BOTH)) == [end.v6] * 2
                assert asked(lab2.lan, *((kind, end.v6, 80) for kind in BOTH)) == [LAN_V6] * 2
                if number > 1:
                    assert asked(end.ns, ("tcp", V4, 80)) == [wires.address(number)], (
                        "to members its host speaks"
                    )


def test_so_is_a_container_that_a_runtime_attached(lab2: Lab, new_network: NewNetwork) -> None:
    host, ns = lab2.hosts[0], lab2.container("pod")
    plugin = {"type": "meshd", "capabilities": {"portMappings": True}}
    runtime = Runtime(host, new_network(*ROUTED), [plugin])
    ports = [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]
    (given,) = runtime.add("c1", f"/run/netns/{ns}", portMappings=ports)["ips"]
    try:
        with route(lab2.lan, PUBLIC, V6), server_in(ns, SERVER):
            assert asked(lab2.lan, ("tcp", given["address"].partition("/")[0], 80)) == [LAN_V6]
    finally:
        runtime.delete("c1")


@contextmanager
def answered_for(end: Attached) -> Iterator[None]:
    wires.set_sysctls(end.host.ns, {"ipv6/conf/eth0/proxy_ndp": "1"})
    wires.ip("-n", end.host.ns, "neigh", "add", "proxy", end.v6, "dev", "eth0")
    try:
        yield
    finally:
        wires.ip("-n", end.host.ns, "neigh", "del", "proxy", end.v6, "dev", "eth0")
