"""Routes, as iproute2 makes and shows them."""

import errno
from contextlib import closing
from socket import AF_INET, AF_INET6

import pytest

from meshd.core.plan.objects import Route
from meshd.errors import KernelError
from meshd.system.kernel.netlink.netlink import Netlink
from meshd.system.kernel.rtnetlink import hostroutes
from meshd.system.kernel.rtnetlink.hostroutes import RouteInfo
from tests.kernel.layout import ip
from tests.kernel.scripted import Scripted, refusal

ROUTE, INDEX = Route("a", ip("10.0.0.7"), ip("192.0.2.1")), {"a": 20}


@pytest.fixture
def link(netns):
    netns.run("ip", "-batch", "-", input="""
        link add name a index 20 up type bridge
        link add name b index 21 up type bridge
        address add 192.0.2.1/32 dev a
    """)  # fmt: skip
    with closing(netns.call(Netlink)) as opened:
        yield opened


def test_our_route_is_put_beside_anothers_to_the_same_address_and_deleted_alone(netns, link):
    def shown():
        return [line.strip() for line in netns.run("ip", "route").stdout.replace("linkdown", "").splitlines()]

    theirs = "10.0.0.7 dev a scope link"
    netns.run("ip", "route", "add", *theirs.split())
    assert link.transact(hostroutes.pack_put([ROUTE, ROUTE], INDEX)) == [None, None]
    assert shown() == [theirs, "10.0.0.7 dev a proto 109 scope link src 192.0.2.1 metric 7947"]
    assert link.transact(hostroutes.pack_delete([ROUTE], INDEX)) == [None]
    assert shown() == [theirs]


def test_unicast_routes_are_read_with_all_their_devices_from_one_table_or_all(netns, link):
    netns.run("ip", "-batch", "-", input="""
        route add default via 192.0.2.9 dev a onlink metric 5 src 192.0.2.1 proto dhcp
        route add blackhole 10.9.0.0/16
        route add 10.1.0.0/16 table 300 nexthop via 192.0.2.9 dev a onlink nexthop dev b
        route add ::/0 dev b table 300
    """)  # fmt: skip
    default = RouteInfo(bytes(4), 0, (20,), 5, ip("192.0.2.9"), ip("192.0.2.1"), 16)
    both = RouteInfo(ip("10.1.0.0"), 16, (20, 21), 0, b"", b"", 3, hops=(ip("192.0.2.9"), b""))
    read = {table: sorted(hostroutes.read(link, AF_INET, table)) for table in (254, 300, 301, 0)}
    assert read == {254: [default], 300: [both], 301: [], 0: [default, both]}
    assert hostroutes.read(link, AF_INET6, 300) == [RouteInfo(bytes(16), 0, (21,), 1024, b"", b"", 3)]


def test_a_dump_that_the_kernel_did_not_filter_is_filtered_here_and_a_failed_one_is_an_error():
    other, ours = hostroutes.pack_put([Route("a", bytes(4), bytes(4), 8, 300), ROUTE], INDEX)
    listed = [other, b"".join([*hostroutes.pack_delete([ROUTE], INDEX), ours])]
    assert [seen.ip for seen in hostroutes.read(Scripted(listed), AF_INET)] == [ROUTE.ip]
    with pytest.raises(KernelError):
        hostroutes.read(Scripted(refusal(errno.ENOBUFS)), AF_INET)


def test_the_event_of_a_route_names_its_protocol_and_device():
    (ours,) = hostroutes.pack_delete([ROUTE], INDEX)
    chunk, size = ours[:21] + b"\3" + ours[22:] + ours, len(ours)
    assert [hostroutes.parse_event(chunk, start, start + size) for start in (0, size)] == [(3, 20), (109, 20)]
