"""Kernel events: what others do wakes us, what we do does not."""

import functools
import socket
import subprocess
import threading
import time

import pytest
import trio

from meshctl.lab.host import wait_for
from meshd.core.plan import names
from meshd.core.plan.changes.ops import (
    DelAddr,
    DelElement,
    DelFdb,
    DelLink,
    DelNeigh,
    DelRoute,
    PutElement,
    PutFdb,
    PutLink,
    PutNeigh,
    PutRoute,
    SetFirewall,
)
from meshd.core.plan.elements import build_element
from meshd.core.plan.objects import BROADCAST, Addr, FdbKey, FdbTarget, NeighKey, Route
from meshd.core.plan.reserved_numbers import ACCELERATION_PREFERENCE, ROUTE_PROTOCOL
from meshd.model import text_ip
from meshd.system.kernel.namespace import Namespace
from meshd.system.kernel.netlink import netlink
from meshd.system.kernel.netlink.own_events import OwnEvents
from meshd.system.kernel.netlink.watch import RTNLGRP_NEIGH, EventBufferOverrun, KernelEventStream
from meshd.system.kernel.rtnetlink import neighbours
from tests.kernel.iproute2 import ip_batch, wait_for_address_event
from tests.kernel.layout import (
    BRIDGE,
    ENDPOINTS,
    MARK,
    MTU,
    VXLAN,
    host_end,
    ip,
    kernel,
    mac,
    make_pair,
    program,
    put_all,
)

PEER = names.peer(ENDPOINTS[0])
SENTINEL = "sentinel0"

THERE = FdbTarget(dst=ip("192.0.2.2"))


@pytest.fixture
def firewall():
    """Whether ``host`` has our nftables tables."""
    return True


@pytest.fixture
def host(netns, firewall):
    assert netns.call(program, 0, 4, firewall) == []
    wait_for_address_event(netns, "fd77::1")
    with netns.call(Namespace) as namespace:
        netns.kernel = namespace
        yield netns


async def until_sentinel(watch, grant):
    """Run ``grant`` on a thread of its own, born in the same namespace, and collect what is told meanwhile; an
    event that the test causes last says that nothing more will come."""
    failed = []

    def do():
        try:
            grant()
        except BaseException as error:
            failed.append(error)
        finally:
            script = f"link add {SENTINEL} type bridge\nlink del {SENTINEL}\n"
            subprocess.run(["ip", "-batch", "-"], input=script, text=True, check=True)

    found = []
    thread = threading.Thread(target=do)
    thread.start()
    with trio.fail_after(60):
        async for event in watch:
            if event == EventBufferOverrun() or event.name != SENTINEL:
                found.append(event)
            elif event.gone:
                break
    thread.join()
    assert failed == []
    return [*found, *watch._queue]  # firewall events come by a socket of their own


async def overrun(watch):
    """Return what is told after a flood. The first event is read before the sentinel is made: until a socket that ran
    over has been emptied, the kernel drops all events."""
    with trio.fail_after(60):
        first = await anext(watch)
    return [first, *await until_sentinel(watch, lambda: None)]


def observe(host, grant, *, own=False):
    """Return the events that ``grant`` causes, as the daemon's loop sees them."""

    async def main():
        with host.kernel.watch(own=own) as watch:
            return await until_sentinel(watch, grant)

    return host.call(trio.run, main)


def test_what_is_told_of_a_grant_of_ours_is_not_read_before_the_grant_is_done(host, monkeypatch):
    """Else the loop's thread reads while the worker works, and Python lets only one of them run."""
    own_events, read_at_work = host.kernel._own_events, []
    read, apply = KernelEventStream._read, host.kernel._applier._apply
    monkeypatch.setattr(
        KernelEventStream, "_read", lambda watch: read_at_work.append(own_events.is_applying) or read(watch)
    )
    monkeypatch.setattr("meshd.system.kernel.netlink.watch.EVENT_GATHER_S", 0.2)
    monkeypatch.setattr(host.kernel._applier, "_apply", lambda *told: (apply(*told), time.sleep(0.05))[0])
    port = build_element("ports", b"mh00000099")
    assert observe(host, lambda: host.kernel.apply([PutElement(port, b"")])) == []
    assert read_at_work
    assert not any(read_at_work)


def test_events_that_never_came_are_not_expected_once_their_device_is_deleted(host):
    own_events = host.kernel._own_events
    index = host.call(socket.if_nametoindex, VXLAN)

    def delete_after_a_write_without_event():
        own_events.expect_entry(("self", True, index, bytes(6), None))
        subprocess.run(["ip", "link", "del", VXLAN], check=True)

    observe(host, delete_after_a_write_without_event)
    assert index not in own_events._rows


OTHERS = {
    "bridge fdb add 02:00:00:00:00:77 dev {vxlan} master static": [("fdb", VXLAN, False)],
    "bridge fdb del {remote} dev {vxlan} self": [("fdb", VXLAN, True)],
    "bridge fdb del {remote} dev {vxlan} master": [("fdb", VXLAN, True)],
    "bridge fdb del {local} dev {veth} master": [("fdb", host_end(0).name, True)],
    "bridge fdb replace {remote} dev {veth} master static": [("fdb", host_end(0).name, False)],
    "ip neigh del 10.77.0.3 dev {bridge}": [("neighbour", BRIDGE, True)],
    "ip neigh replace fd77::3 lladdr 02:00:00:00:00:66 dev {bridge} nud permanent": [
        ("neighbour", BRIDGE, False)
    ],
    "ip neigh replace 10.77.0.3 lladdr 02:00:00:00:00:66 dev {bridge} nud reachable": [
        ("neighbour", BRIDGE, False)
    ],
    "ip addr del 10.77.0.1/24 dev {bridge}": [("address", BRIDGE, True)],
    "ip addr add 10.78.0.1/24 dev {bridge}": [("address", BRIDGE, False)],
    "ip route add 203.0.113.5/32 dev {bridge} proto 109": [("route", BRIDGE, False)],
    "ip route del 203.0.113.4/32": [("route", BRIDGE, True)],
    "ip route del 2001:db8:4::4/128": [("route", BRIDGE, True)],
    "ip -4 route flush dev {bridge}": [("route", BRIDGE, True)],
    "ip -6 route flush dev {bridge}": [("route", BRIDGE, True)],
    "ip rule add priority 53 lookup 7": [("route", "", False)],
    "bridge fdb add 02:00:00:00:00:78 dev {vxlan} dst 192.0.2.9 self dynamic": [("fdb", VXLAN, False)],
    "nft flush table inet meshd": [("firewall", "", False)],
    "nft add element inet meshd m_members4 {{ 192.0.2.7 }}": [("firewall", "", False)],
    "nft delete table bridge meshd": [("firewall", "", False)],
    "nft add chain ip other forward {{ type filter hook forward priority 0; policy drop; }}": [
        ("other firewall", "", False)
    ],
    "ip link set {vxlan} mtu 1300": [("link", VXLAN, False)],
    "ip link set {vxlan} down": [("link", VXLAN, False)],
    "ip link set {vxlan} nomaster": [("link", VXLAN, False)],
    "ip link set {vxlan} type bridge_slave learning on": [("link", VXLAN, False)],
    "ip link set {vxlan} alias other": [("link", VXLAN, False)],
    "ip link set {vxlan} name mine0": [("link", VXLAN, True)],
    "ip link set {bridge} name mine0": [("link", BRIDGE, True)],
    "ip link set {veth} name mine0": [("link", host_end(0).name, True)],
    "ip link del {vxlan}": [("link", VXLAN, True)],
    "ip link del {bridge}": [("link", BRIDGE, True)],
    "ip link del {veth}": [("link", host_end(0).name, True)],
    "sysctl -w net.ipv4.conf.{bridge}.rp_filter=1": [("sysctl", BRIDGE, False)],
    "ip link set lo mtu 1400": [("link", "lo", False)],
    "ip addr add 192.0.2.77/32 dev lo": [("address", "lo", False)],
}


@pytest.mark.parametrize(("line", "firewall"), [(line, " meshd" in line) for line in OTHERS], ids=OTHERS)
def test_what_somebody_else_does_is_told(host, line):
    filled = line.format(
        vxlan=VXLAN, bridge=BRIDGE, veth=host_end(0).name, remote=mac(1).hex(":"), local=mac(0).hex(":"),
    )  # fmt: skip
    if " ip other " in line:
        host.run("nft", "add", "table", "ip", "other")
    if line.startswith("ip route del"):
        host.run("ip", "route", "add", line.split()[-1], "dev", BRIDGE, "proto", str(ROUTE_PROTOCOL))
    if line.endswith(" name mine0"):  # before Linux 6.2 only a device that is down can be renamed
        host.run(*filled.removesuffix(" name mine0").split(), "down")
    found = observe(host, lambda: host.run(*filled.split()))
    told = [(event.what, event.name, event.gone) for event in found]
    for expected in OTHERS[line]:
        assert expected in told
    assert not any(event.mine for event in found)


def test_the_deletion_of_the_filter_for_acceleration_is_told(host):
    host.run("tc", "qdisc", "add", "dev", "lo", "clsact")
    for preference, told in ((7, []), (ACCELERATION_PREFERENCE, [("firewall", "lo")])):
        where = f"dev lo ingress pref {preference}".split()
        host.run("tc", "filter", "add", *where, "bpf", "bytecode", "1,6 0 0 0")
        found = observe(host, functools.partial(host.run, "tc", "filter", "delete", *where))
        assert [(event.what, event.name) for event in found] == told


def test_a_containers_end_of_a_veth_pair_is_told_only_as_a_change_of_carrier(host):
    def is_up():
        (seen,) = host.json("ip", "-j", "link", "show", "dev", host_end(0).name)
        return seen["operstate"] == "UP"

    def switch(state):
        host.run("ip", "link", "set", PEER, state)
        wait_for("the kernel's work queue reports the carrier", 60, lambda: is_up() == (state == "up"))

    for state in ("up", "down"):
        found = observe(host, functools.partial(switch, state))
        assert [event.what for event in found if event.name.startswith(names.VETH)] == ["carrier"]


def test_the_carrier_is_told_when_we_set_a_port_up_again(host):
    ip_batch(host, f"link set {PEER} up", f"link set {host_end(0).name} down")
    found = observe(host, lambda: host.kernel.apply([PutLink(host_end(0))]))
    assert ("carrier", host_end(0).name) in [(event.what, event.name) for event in found]


NOISE = [
    "sysctl -w net.ipv4.conf.{bridge}.rp_filter=2",
    "sysctl -w net.ipv4.conf.br9.rp_filter=1",
    "ip rule add priority 100 lookup 7",
    "ip neigh add 10.5.5.5 lladdr 02:00:00:00:00:77 dev x1 nud permanent",
    "bridge fdb add 02:00:00:00:00:78 dev x0 master static",
    "nft add table inet other",
    "nft add chain inet nat input",
    "ip route add 203.0.113.5/32 dev {bridge}",
    "ip route del 203.0.113.4/32",
    "ip route add 2001:db8:5::/64 dev {bridge}",
    "ip link set {peer} name eth0",
]


@pytest.mark.parametrize("firewall", [False])
@pytest.mark.parametrize("line", NOISE)
def test_what_does_not_concern_us_is_not_told(host, line):
    ip_batch(
        host,
        "link add br9 type bridge",
        "link add x0 type veth peer name x1",
        "link set x0 master br9",
        f"route add 203.0.113.4/32 dev {BRIDGE}",
    )
    if "nat input" in line:
        host.run("nft", "add", "table", "inet", "nat")
    found = observe(host, lambda: host.run(*line.format(bridge=BRIDGE, peer=PEER).split()))
    assert [
        event
        for event in found
        if names.looks_like_meshd_device(event.name) or event.what in ("firewall", "route")
    ] == []
    assert {event.what for event in found} <= {"link"}


def test_neighbours_that_the_kernel_learns_or_gives_up_of_itself_are_not_told(host):
    """There are some for each container and minute."""
    knobs = f"/proc/sys/net/ipv4/neigh/{BRIDGE}"
    host.run("bash", "-c", f"echo 1 > {knobs}/mcast_solicit; echo 20 > {knobs}/retrans_time_ms")
    with host.call(netlink.open_socket, netlink.NETLINK_ROUTE, 1 << 20) as sock:
        sock.setsockopt(netlink.SOL_NETLINK, netlink.NETLINK_ADD_MEMBERSHIP, RTNLGRP_NEIGH)
        sock.settimeout(10)
        heard = []

        def ask():
            host.run("bash", "-c", "echo > /dev/udp/10.77.0.9/9")
            while not heard or heard[-1].dst != ip("10.77.0.9"):
                heard.extend(neighbours.parse(sock.recv(1 << 16)))

        found = observe(host, ask)
    assert heard[-1].kind == neighbours.RTM_NEWNEIGH
    assert [event for event in found if event.what == "neighbour"] == []


def own_grants(host):
    """Everything that the daemon does, one after the other."""
    desired = kernel(0)
    others = [FdbKey(VXLAN, b"\x02\x09" + n.to_bytes(4, "big"), "self") for n in range(700)]
    veth = host_end(0)
    routes = [
        Route(BRIDGE, ip(to), ip(source))
        for to, source in (("10.9.0.1", "10.77.0.1"), ("fd99::1", "fd77::1"))
    ]
    return [
        lambda: host.kernel.apply(put_all(desired, veth=True)),
        lambda: host.kernel.apply([PutFdb(key, THERE) for key in others]),
        lambda: host.kernel.apply([PutFdb(key, FdbTarget(dst=ip("192.0.2.9"))) for key in others[:50]]),
        lambda: host.kernel.apply([DelFdb(key) for key in others]),
        lambda: host.kernel.apply([PutNeigh(NeighKey(BRIDGE, ip("10.77.0.9")), mac(1))]),
        lambda: host.kernel.apply([DelNeigh(NeighKey(BRIDGE, ip("10.77.0.9")))]),
        lambda: host.kernel.apply([DelNeigh(NeighKey(BRIDGE, ip("fd77::3")))]),
        lambda: host.kernel.apply([PutRoute(route) for route in routes]),
        lambda: host.kernel.apply([DelRoute(route) for route in routes]),
        lambda: host.kernel.apply([DelAddr(Addr(BRIDGE, ip("fd77::1"), 64))]),
        lambda: host.kernel.apply([DelAddr(Addr(BRIDGE, ip("10.77.0.1"), 24))]),
        lambda: host.kernel.apply([SetFirewall(desired.firewall + "# again\n")]),
        lambda: host.kernel.apply([PutElement(build_element("members4", ip("192.0.2.9")), b"")]),
        lambda: host.kernel.apply([DelElement(build_element("members4", ip("192.0.2.9")))]),
        lambda: host.kernel.apply([SetFirewall("")]),
        lambda: host.kernel.delete_link(veth.name),
        lambda: make_pair(host.kernel, veth, PEER, mac(0), MTU),
        lambda: host.kernel.delete_link(veth.name),
        lambda: host.kernel.apply([DelLink(VXLAN), DelLink(BRIDGE)]),
        lambda: host.kernel.apply([op for op in put_all(desired) if type(op) is not SetFirewall]),
    ]


def test_what_we_do_ourselves_is_not_told(host):
    for number, grant in enumerate(own_grants(host)):
        found = observe(host, grant)
        # Neighbours go with the last address of their family, which the kernel does of itself, and it costs one
        # needless compare.
        told = {(event.what, event.gone) for event in found}
        assert told <= {10: {("neighbour", True)}}.get(number, set()), (number, found)


def test_what_nft_does_for_us_is_ours_however_late_its_process_is_noted(host, monkeypatch):
    noted = OwnEvents.register_child

    def late(own_events, process_id):
        time.sleep(0.2)
        noted(own_events, process_id)

    monkeypatch.setattr(OwnEvents, "register_child", late)
    changed = kernel(0).firewall + "# changed\n"
    assert observe(host, lambda: host.kernel.apply([SetFirewall(changed)])) == []


def test_neighbours_that_we_write_are_kept_out_by_the_kernel_and_others_are_not(host):
    ours, theirs = ip("10.1.0.200"), ip("10.1.0.201")

    def queued():
        (sock, *_) = watch._sockets
        count = 0
        while True:
            try:
                count += sock.recv(1 << 16)[16] == socket.AF_INET
            except BlockingIOError:
                return count

    with host.call(host.kernel.watch) as watch:
        host.kernel.apply([PutNeigh(NeighKey(BRIDGE, ours), mac(1))])
        assert queued() == 0
        host.run("ip", "neigh", "add", text_ip(theirs), "dev", BRIDGE, "lladdr", "02:00:00:00:00:07")
        assert queued() == 1
        host.kernel.apply([DelNeigh(NeighKey(BRIDGE, ours))])
        assert queued() == 1  # names nobody: own_events.py knows it


def test_own_changes_are_told_as_ours_to_who_asks(host):
    key = FdbKey(VXLAN, b"\x02\x09\0\0\0\x01", "self")
    found = observe(host, lambda: host.kernel.apply([PutFdb(key, THERE)]), own=True)
    assert [(event.what, event.name, event.mine) for event in found] == [("fdb", VXLAN, True)]


def test_the_same_row_written_by_somebody_afterwards_is_somebodys(host):
    key = FdbKey(VXLAN, mac(1), "self")
    deleted = functools.partial(host.kernel.apply, [DelFdb(key)])

    def do():
        deleted()
        host.run("bridge", "fdb", "add", mac(1).hex(":"), "dev", VXLAN, "self", "dst", "192.0.2.66")

    found = observe(host, do)
    assert [(event.what, event.gone) for event in found] == [("fdb", False)]


def test_a_device_that_somebody_changes_right_after_us_is_told(host):
    desired = kernel(0)
    host.run("ip", "link", "set", VXLAN, "mtu", "1300")

    def do():
        host.kernel.apply(put_all(desired)[:2])
        host.run("ip", "link", "set", VXLAN, "mtu", "1290")

    assert ("link", VXLAN) in [(event.what, event.name) for event in observe(host, do)]


def test_a_deleted_row_is_named_as_what_is_wanted_is(host):
    """So that it can be put back without reading all others."""

    desired = kernel(0)
    everybody = FdbKey(VXLAN, BROADCAST, "self", ip("192.0.2.9"))
    assert host.kernel.apply([PutFdb(everybody, FdbTarget(dst=everybody.to))]) == []

    def do():
        for key in (*desired.fdb, everybody):
            to = ["dst", text_ip(key.to)] if key.to else []
            host.run("bridge", "fdb", "del", key.mac.hex(":"), "dev", key.dev, key.where, *to)
        for key in desired.neigh:
            host.run("ip", "neigh", "del", text_ip(key.ip), "dev", key.dev)

    found = observe(host, do)
    assert {event.row for event in found if event.gone} == {*desired.fdb, *desired.neigh, everybody}


def test_an_overrun_is_told_and_the_watch_goes_on(host):
    lines = "".join(
        f"fdb add 02:0a:00:00:{n // 256:02x}:{n % 256:02x} dev {VXLAN} self dst 192.0.2.9\n"
        for n in range(3000)
    )

    ours = ("neigh", True, 7, bytes(4), None)

    async def main():
        with KernelEventStream(host.kernel._own_events, receive_bytes=1 << 16) as watch:
            host.kernel._own_events.expect_entry(ours)
            host.run("bridge", "-batch", "-", input=lines)  # while nobody reads
            lost = await overrun(watch)
            again = await until_sentinel(watch, lambda: host.run("ip", "link", "set", VXLAN, "mtu", "1300"))
            return lost, again

    lost, again = host.call(trio.run, main)
    assert EventBufferOverrun() in lost
    assert len(lost) < 3000
    assert not host.kernel._own_events.consume_entry_event(ours), (
        "its event may be lost, and would hide somebody's"
    )
    assert [(event.what, event.name) for event in again] == [("link", VXLAN)]


def test_devices_whose_events_were_lost_are_known_after_an_overrun(host):
    lines = "".join(
        f"fdb add 02:0a:00:00:{n // 256:02x}:{n % 256:02x} dev {VXLAN} self dst 192.0.2.9\n"
        for n in range(3000)
    )
    new, row = names.bridge(b"new" * 5), "10.9.9.9 lladdr 02:00:00:00:00:09"

    async def main():
        with KernelEventStream(host.kernel._own_events, receive_bytes=1 << 16) as watch:
            host.run("bridge", "-batch", "-", input=lines)  # while nobody reads
            host.run("ip", "link", "add", new, "type", "bridge")
            assert EventBufferOverrun() in await overrun(watch)
            return await until_sentinel(
                watch, lambda: host.run("ip", "neigh", "add", *row.split(), "dev", new)
            )

    assert [(event.what, event.name) for event in host.call(trio.run, main)] == [("neighbour", new)]


def test_of_rows_written_by_the_thousand_nothing_is_told_and_of_others_rows_after_them(host, monkeypatch):
    monkeypatch.setattr("meshd.system.kernel.apply.FILLED_ROWS", 1000)
    keys = [FdbKey(VXLAN, b"\x02\x0c" + n.to_bytes(4, "big"), "self") for n in range(1200)]

    def grant():
        assert host.kernel.apply([PutFdb(key, THERE) for key in keys]) == []
        host.run("bridge", "fdb", "add", "02:00:00:00:00:77", "dev", VXLAN, "self", "dst", "192.0.2.9")

    assert [event.row for event in observe(host, grant)] == [
        FdbKey(VXLAN, bytes.fromhex("020000000077"), "self")
    ]


def test_a_burst_is_taken_in_turns_and_nothing_is_lost(host):
    keys = [FdbKey(VXLAN, b"\x02\x0b" + n.to_bytes(4, "big"), "self") for n in range(5000)]
    found = observe(host, lambda: host.kernel.apply([PutFdb(key, THERE) for key in keys]), own=True)
    assert len(found) == len(keys)
    assert all(event.mine for event in found)
    assert len(host.call(host.kernel.dump, MARK).ours.fdb) == len(keys) + 3
