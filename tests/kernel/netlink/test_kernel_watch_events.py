"""What each single message of the kernel becomes, and whose it is. The devices are real; the messages are made here."""

import errno
import os
import socket
import struct

import pytest
import trio
import trio.testing

from meshd.core.plan.changes.rowevents import FdbNeighEvent
from meshd.core.plan.objects import FdbKey, FdbTarget, Link, NeighKey
from meshd.system.kernel.devices import linkwrite
from meshd.system.kernel.netlink import frames
from meshd.system.kernel.netlink.own_events import OwnEvents
from meshd.system.kernel.netlink.watch import EventBufferOverrun, KernelEvent, KernelEventStream
from tests.kernel.inplace import (
    DELADDR,
    DELLINK,
    DELNEIGH,
    DELROUTE,
    NEWADDR,
    NEWLINK,
    NEWNEIGH,
    NEWROUTE,
    refusal,
)
from tests.kernel.layout import ip

BRIDGE, VXLAN, PEER = "mo00000005", "mv00000006", "mp00000008"
MAC, OWN_MAC, IP = b"\2" * 6, b"\4" * 6, ip("10.1.0.2")
US, SOMEBODY, NETFILTER = 4711, 4712, 12
REACHABLE, STATIC, PERMANENT, MARKED = 0x02, 0x40, 0x80, 0x10
SELF = 0x02


def message(kind, head, attrs, by=0):
    body = head + b"".join(
        frames.pack_attribute(at, struct.pack("=I", value) if isinstance(value, int) else value)
        for at, value in attrs.items()
        if value
    )
    return struct.pack("=IHHII", 16 + len(body), kind, 0, 0, by) + body


def fdb(
    kind=NEWNEIGH, index=6, state=PERMANENT, flags=MARKED, mac=MAC, dst=b"", master=0, nhid=0, vlan=b"", by=0
):
    attributes = {2: mac, 1: dst, 9: master, 13: nhid, 5: vlan}
    return message(kind, struct.pack("=B3xiHBx", 7, index, state, flags), attributes, by)


def neighbour(kind=NEWNEIGH, index=5, state=PERMANENT, flags=MARKED, mac=MAC, by=0):
    return message(kind, struct.pack("=B3xiHBx", 2, index, state, flags), {1: IP, 2: mac}, by)


def address(kind=NEWADDR, by=0):
    return message(kind, struct.pack("=BB2xi", 2, 24, 5), {2: IP}, by)


def route(kind=NEWROUTE, protocol=109, by=0):
    return message(kind, struct.pack("=B4xB6x", 2, protocol), {4: 5}, by)


def link(name, kind=NEWLINK, index=20, flags=0, more=None, by=0):
    return message(kind, struct.pack("=4xiI4x", index, flags), {3: name.encode()} | (more or {}), by)


def port(index, kind=NEWLINK):
    return message(kind, struct.pack("=B3xi8x", 7, index), {12: frames.pack_attribute(4, b"\1")})


def firewall(kind, table, more=None, by=0, subsystem=10):
    return message(subsystem << 8 | kind, bytes(4), {1: table + b"\0"} | (more or {}), by)


@pytest.fixture
def own_events(here, monkeypatch):
    async def at_once(function, *args):  # a thread of trio's would stay in this namespace
        return function(*args)

    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    monkeypatch.setattr("meshd.system.kernel.netlink.own_events.ECHO_DEVICE_S", 3600)
    here.ip(
        f"link add {BRIDGE} index 5 type bridge",
        f"link add {VXLAN} index 6 address {OWN_MAC.hex(':')} master {BRIDGE} type vxlan id 7 dstport 4789",
        f"link add guest index 7 master {BRIDGE} type vxlan id 8 dstport 4789",
    )
    made = OwnEvents()
    made.port(US)
    return made


@pytest.fixture
def watch(own_events):
    with KernelEventStream(own_events, own=True, port_id=US, table="meshd-7") as made:
        yield made


def announce(*messages, protocol=0, group=1):
    """Send to a group, as the kernel does. It ignores what is no request."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol) as sock:
        for each in messages:
            sock.sendto(each, (0, 1 << group - 1))


def timed(watch):
    """Return all events that there are, each with the virtual time at which it came."""

    async def collect():
        found = []
        with trio.move_on_after(60):
            while True:
                found.append((await anext(aiter(watch)), trio.current_time()))
        return found

    return trio.run(collect, clock=trio.testing.MockClock(autojump_threshold=0))


def told(watch, *messages, **where):
    announce(*messages, **where)
    return [event for event, _ in timed(watch)]


def test_a_rows_event_names_it_and_says_where_it_leads(watch):
    own, bridges, near = FdbKey(VXLAN, MAC, "self"), FdbKey(VXLAN, MAC, "master"), NeighKey(BRIDGE, IP)
    group, ports = b"\1" * 6, FdbKey(VXLAN, OWN_MAC, "master")
    rows = {
        fdb(dst=IP): (6, own, FdbNeighEvent(FdbTarget(dst=IP))),
        fdb(DELNEIGH, dst=IP): (6, own, FdbNeighEvent(gone=True)),
        fdb(mac=group, dst=IP, flags=0): (6, FdbKey(VXLAN, group, "self"), FdbNeighEvent()),
        fdb(mac=OWN_MAC, dst=IP, flags=0): (6, FdbKey(VXLAN, OWN_MAC, "self"), FdbNeighEvent()),
        fdb(master=5, state=REACHABLE): (6, bridges, FdbNeighEvent(FdbTarget(), bridge=BRIDGE)),
        fdb(master=5, flags=0): (6, bridges, FdbNeighEvent(bridge=BRIDGE)),
        fdb(master=5, mac=OWN_MAC, state=STATIC, flags=0): (6, ports, FdbNeighEvent(bridge=BRIDGE)),
        fdb(master=5, mac=OWN_MAC): (6, ports, FdbNeighEvent(FdbTarget(local=True), bridge=BRIDGE)),
        fdb(master=5, index=7): (5, FdbKey("guest", MAC, "master"), FdbNeighEvent(bridge=BRIDGE)),
        neighbour(): (5, near, FdbNeighEvent(MAC)),
        neighbour(state=REACHABLE, flags=0, by=SOMEBODY): (5, near, FdbNeighEvent()),
        neighbour(DELNEIGH, state=0, flags=0, mac=b""): (5, near, FdbNeighEvent(gone=True)),
    }
    assert told(watch, b"".join(rows)) == [
        KernelEvent(
            "neighbour" if key is near else "fdb",
            index,
            {5: BRIDGE, 6: VXLAN}[index],
            says.gone,
            False,
            key,
            says,
        )
        for index, key, says in rows.values()
    ]


def test_what_the_kernel_does_by_itself_or_on_others_devices_is_no_event(watch):
    for what, said in {
        "another's row": fdb(index=7),
        "another's neighbour": neighbour(index=7),
        "rtnetlink's copy of an event, before Linux 6.13": fdb(flags=SELF),
        "the same for a deletion": fdb(DELNEIGH, flags=SELF),
        "the copy of an entry for the default VLAN": fdb(master=5, vlan=struct.pack("=H", 1)),
        "a learnt row": fdb(master=5, state=REACHABLE, flags=0),
        "an aged row": fdb(DELNEIGH, master=5, state=REACHABLE, flags=0),
        "a learnt neighbour": neighbour(state=REACHABLE, flags=0),
        "a learnt router": neighbour(state=REACHABLE, flags=0x80),
        "a multicast filter": fdb(mac=bytes.fromhex("333300000002")),
        "a port's own MAC, offloaded": fdb(master=5, mac=OWN_MAC, flags=0x20),
        "a port's own MAC": fdb(master=5, mac=OWN_MAC, flags=0),
        "that of a port not known yet": fdb(master=5, index=99, flags=0),
        "another's route": route(protocol=4),
        "a qdisc": message(36, bytes(12), {}),
        "a port that leaves": port(6, DELLINK),
        "an unknown port": port(99),
        "a bridge as its own port": port(5),
    }.items():
        assert told(watch, said) == [], what


def test_addresses_and_routes_of_both_families_are_heard(watch):
    for group in (3, 5, 7, 9, 11):
        events = told(watch, address(), address(DELADDR), route(), route(DELROUTE), group=group)
        assert events == [
            KernelEvent(what, 5, BRIDGE, gone) for what in ("address", "route") for gone in (False, True)
        ]


def test_deleted_unreachable_route_is_reported_although_it_has_no_device(watch):
    def deleted(route_type):
        return message(DELROUTE, struct.pack("=B4xBxB4x", 2, 2, route_type), {}, SOMEBODY)

    unicast, unreachable = 1, 7
    assert told(watch, deleted(unicast), deleted(unreachable), group=7) == [KernelEvent("route", gone=True)]


def test_a_change_is_ours_once_for_its_note(watch, own_events):
    notes = {
        fdb(dst=IP): ("self", True, 6, MAC, IP),
        fdb(nhid=9): ("self", True, 6, MAC, 9),
        fdb(DELNEIGH, dst=IP): ("self", False, 6, MAC, None),
        fdb(master=5): ("master", True, 6, MAC, None),
        neighbour(): ("neigh", True, 5, IP, None),
        neighbour(DELNEIGH): ("neigh", False, 5, IP, None),
        address(): ("addr", True, 5, IP, 24),
        address(DELADDR): ("addr", False, 5, IP, 24),
    }
    for said, note in notes.items():
        own_events.expect_entry(note)
        assert [event.mine for event in told(watch, said, said)] == [True, False], note


def test_what_our_socket_did_is_ours_and_uses_its_note_up(watch, own_events):
    ours = [address(by=US), route(by=US), neighbour(by=US), link("eth0", by=US)]
    assert [event.mine for event in told(watch, *ours)] == [True] * 4
    own_events.rows([("addr", True, 5, IP, 24), ("neigh", True, 5, IP, None)])
    told(watch, *ours)
    assert [event.mine for event in told(watch, address(), neighbour())] == [False] * 2


def test_what_goes_with_a_device_that_we_delete_is_ours_and_what_comes_is_not(watch, own_events):
    own_events.device(BRIDGE, None)
    gone = [address(DELADDR), route(DELROUTE), neighbour(DELNEIGH)]
    assert [event.mine for event in told(watch, *gone, address(), route(), neighbour())] == [True] * 3 + [
        False
    ] * 3


def test_a_device_is_ours_until_it_is_as_noted(watch, own_events):
    def shim(kind=NEWLINK, flags=0):
        return link(
            "ms0", kind, flags=flags, more={18: frames.pack_attribute(1, b"macvlan"), 5: 7, 10: master}
        )

    for master, name in ((0, None), (5, BRIDGE)):  # noqa: B007 - the messages have it
        own_events.device("ms0", Link("ms0", "macvlan", "", 0, master=name, parent="guest"))
        assert [event.mine for event in told(watch, shim(), shim(flags=1), shim())] == [True, True, False]
    own_events.device("ms0", None)
    assert [(event.gone, event.mine) for event in told(watch, shim(DELLINK), shim())] == [
        (True, True),
        (False, False),
    ]


def test_a_device_is_told_only_where_something_shows(watch):
    plain = link("eth0")
    assert told(watch, plain, plain, link("eth0", flags=0x40)) == [KernelEvent("link", 20, "eth0")]
    for changed in (link("eth1"), link("eth0", flags=1), *(link("eth0", more={at: 9}) for at in (1, 4, 10))):
        assert [event.gone for event in told(watch, changed, plain)] == [False, False]
    assert told(watch, port(6), port(6)) == [KernelEvent("link", 6, VXLAN)]


def test_a_device_is_ours_while_it_has_a_name_like_ours(watch):
    for said, events, ours in (
        (link("mo00000020"), [("mo00000020", False)], True),
        (link("mo00000021"), [("mo00000021", False)], True),
        (link("mpls0"), [("mo00000021", True)], False),
        (link("mpls1"), [("mpls1", False)], False),
        (link(PEER), [], True),
        (link("eth0"), [("eth0", False)], False),
        (link("mo00000020", DELLINK), [("mo00000020", True)], False),
    ):
        assert [(event.name, event.gone) for event in told(watch, said)] == events
        assert bool(told(watch, neighbour(index=20))) == ours


def test_changes_to_our_tables_and_to_other_firewalls_rules_are_told_apart(watch):
    for said, expected in (
        (firewall(6, b"meshd-7"), [KernelEvent("firewall")]),
        (firewall(6, b"meshd-7", by=US), [KernelEvent("firewall", mine=True)]),
        (firewall(6, b"meshd", {4: b"expressions"}), []),
        (firewall(6, b"meshd-7", subsystem=9), []),
        (firewall(15, b"meshd-7"), []),
        (firewall(3, b"filter", {4: b"hook"}), [KernelEvent("other firewall")]),
        (firewall(8, b"filter"), [KernelEvent("other firewall")]),
        (firewall(6, b"filter", by=US), [KernelEvent("other firewall", mine=True)]),
        (firewall(6, b"nat") + firewall(12, b"filter"), []),
    ):
        assert told(watch, said, protocol=NETFILTER, group=7) == expected


def test_the_daemons_watch_tells_only_what_others_did(own_events):
    with KernelEventStream(own_events, port_id=US) as watch:
        own_events.expect_entry(("addr", True, 5, IP, 24))
        assert told(watch, address(by=US), address()) == [KernelEvent("address", 5, BRIDGE)]
        changes = (firewall(6, b"meshd", by=by) for by in (US, SOMEBODY))
        assert told(watch, *changes, protocol=NETFILTER, group=7) == [KernelEvent("firewall")]


def test_the_kernel_keeps_back_our_and_learnt_neighbours_others_routes_and_new_rows_of_a_device_being_filled(
    sockets, own_events
):
    learnt = {"state": REACHABLE, "flags": 0}
    dropped = [neighbour(by=US), neighbour(**learnt), route(protocol=4), route(DELROUTE, protocol=4)]
    dropped += [route(DELROUTE, protocol=2), route(DELROUTE, protocol=186, by=SOMEBODY)]
    passed = [
        route(DELROUTE, protocol=2, by=SOMEBODY),
        neighbour(by=SOMEBODY, **learnt),
        neighbour(DELNEIGH, **learnt),
        neighbour(state=REACHABLE),
        neighbour(state=STATIC, flags=0),
        neighbour(flags=0),
        neighbour(index=6),
        neighbour(DELNEIGH, by=US),
        fdb(index=7, by=US),
        fdb(DELNEIGH),
        route(),
        route(DELROUTE),
        address(),
    ]
    with KernelEventStream(own_events, port_id=US):
        announce(*dropped)
        with own_events.suppress_fdb_events(6):
            announce(fdb(), *dropped, *passed)
        announce(fdb())
        assert [sockets.opened[0].recv(1000) for _ in range(len(passed) + 1)] == [*passed, fdb()]


def test_events_are_gathered_once_and_only_while_we_change_something(watch, own_events, monkeypatch):
    monkeypatch.setattr("meshd.system.kernel.netlink.watch.EVENTS_PER_READ", 2)
    for own_events.is_applying, delay in ((False, 0), (True, 0.02), (True, 0.02)):
        announce(*[address()] * 5)
        assert [at for _, at in timed(watch)] == [delay] * 5


def test_a_burst_is_read_in_turns_with_the_firewalls_events(watch):
    announce(firewall(6, b"meshd-7"), protocol=NETFILTER, group=7)
    events = told(watch, *[address()] * 1000)
    assert (len(events), events.index(KernelEvent("firewall"))) == (1001, 256)


def test_after_a_loss_devices_are_read_anew_until_that_succeeds(here, sockets, watch, own_events):
    here.link.transact([linkwrite.pack_change_request(linkwrite.name_attribute("mv00000007"), 7)])
    sockets.opened[0].recv(1 << 16)
    own_events.expect_entry(("addr", True, 5, IP, 24))
    announce(address())
    sockets.script.append(OSError(errno.ENOBUFS, ""))
    sockets.refused[0] = errno.EMFILE
    assert [event for event, _ in timed(watch)] == [EventBufferOverrun(), KernelEvent("address", 5, BRIDGE)]
    sockets.refused.clear()
    sockets.script.append(OSError(errno.ENOMEM, ""))
    assert timed(watch) == []
    assert [event.name for event in told(watch, neighbour(index=7))] == ["mv00000007"]
    opened = len(sockets.opened)
    assert (timed(watch), len(sockets.opened), len(sockets.left_open())) == ([], opened, 2)


def test_events_from_before_a_loss_do_not_overwrite_the_devices_read_after_it(sockets, watch, monkeypatch):
    monkeypatch.setattr("meshd.system.kernel.netlink.watch.EVENTS_PER_READ", 2)
    sockets.script.append(OSError(errno.ENOBUFS, ""))
    told(watch, address(), link("former", index=5))
    assert told(watch, address()) == [KernelEvent("address", 5, BRIDGE)]


def test_another_error_of_the_socket_is_no_overrun(sockets, watch):
    sockets.script.append(OSError(errno.EIO, "broken"))
    with pytest.raises(OSError, match="broken"):
        told(watch, address())


def test_a_watch_does_without_netfilter_and_leaves_nothing_open_however_it_ends(sockets, own_events):
    sockets.refused[NETFILTER] = errno.EMFILE
    assert refusal(KernelEventStream, own_events) == (
        errno.EMFILE,
        "watching the kernel: Too many open files",
    )
    sockets.refused[NETFILTER] = errno.EPROTONOSUPPORT
    sockets.script.append(OSError(errno.ENOMEM, ""))
    assert refusal(KernelEventStream, own_events)[0] == errno.ENOMEM
    before = {*os.listdir("/proc/self/fd")}
    with KernelEventStream(own_events, port_id=US) as watch:
        (sock,) = sockets.left_open()
        assert (sock.getblocking(), sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)) == (
            False,
            128 << 20,
        )
        assert len(told(watch, address())) == 1
    assert {*os.listdir("/proc/self/fd")} <= before
    assert (own_events.has_listener, own_events.fill) == (False, None)
