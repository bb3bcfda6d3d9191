"""Which dumps of connections are asked for, how they are read, and what names a connection that is deleted. The numbers
are those of linux/netfilter/nfnetlink_conntrack.h."""

import errno
import struct

import pytest

from meshd.core.plan.changes.stale_flows import FlowInvalidatingChanges, PublishedPort
from meshd.errors import KernelError
from meshd.system.kernel.firewall.conntrack import Conntrack
from meshd.system.kernel.netlink.frames import pack_attribute, pack_nested, pack_request
from tests.kernel.layout import ip
from tests.kernel.scripted import Scripted, no_sockets, raising, refusal

NEW, GET, DELETE = 0x100, 0x101, 0x102
HOST, CLIENT, WEB, OLD = map(ip, ("192.0.2.1", "198.51.100.9", "10.0.0.2", "10.0.0.3"))
CLIENT6, WEB6 = ip("2001:db8::9"), ip("fd00::2")
SUBNETS = ((WEB, 24), (WEB6, 64))
PORT = PublishedPort(None, 17, 53, WEB, 5353)
GIVEN_UP = FlowInvalidatingChanges(released_ips=frozenset({WEB}))
UDP_53 = pack_nested(2, pack_attribute(1, b"\x11") + pack_attribute(3, b"\0\x35"))


def message(kind, family, body=b""):
    return pack_request(kind, 0, bytes([family, 0, 0, 0]) + body)


def way(src, dst, sport=4000, dport=53):
    first = 1 if len(src) == 4 else 3
    ports = (
        pack_attribute(1, b"\x11")
        + pack_attribute(2, sport.to_bytes(2))
        + pack_attribute(3, dport.to_bytes(2))
    )
    return pack_nested(1, pack_attribute(first, src) + pack_attribute(first + 1, dst)) + pack_nested(2, ports)


def connection(original, reply, more=b"", family=2, kind=NEW):
    return message(kind, family, pack_nested(1, original) + pack_nested(2, reply) + more)


def filtered(family, which, fields, flags):
    return message(
        GET,
        family,
        pack_nested(which, fields) + pack_nested(25, pack_attribute(which, struct.pack("=I", flags))),
    )


def counted(count):
    return message(0x105, 0, b"" if count is None else pack_attribute(1, count.to_bytes(4)))


def forget(changed):
    return Conntrack().forget(changed, lambda: {HOST})


@pytest.fixture
def link(monkeypatch):
    return Scripted().opened_by_all(monkeypatch)


ALL, ALL6, TO_PORT = message(GET, 0), message(GET, 10), filtered(2, 1, UDP_53, 0x28)
FROM_WEB = [filtered(2, which, pack_nested(1, pack_attribute(1, WEB)), 1) for which in (1, 2)]
OUTWARD = connection(way(WEB, CLIENT), way(CLIENT, WEB))
OUTWARD6 = connection(way(WEB6, CLIENT6), way(CLIENT6, WEB6), family=10)


@pytest.mark.parametrize(
    ("changed", "count", "dumps"),
    [
        (FlowInvalidatingChanges(), 1, []),
        (GIVEN_UP, 0, []),
        (GIVEN_UP, 10_000, [ALL]),
        (GIVEN_UP, 10_001, FROM_WEB),
        (FlowInvalidatingChanges(released_ips=frozenset({WEB, OLD})), None, FROM_WEB + [each.replace(WEB, OLD) for each in FROM_WEB]),
        (FlowInvalidatingChanges(unmasqueraded_ips=frozenset({WEB})), None, [ALL]),
        (FlowInvalidatingChanges((PORT._replace(address=HOST),)), None, [filtered(2, 1, UDP_53 + pack_nested(1, pack_attribute(2, HOST)), 0x2A)]),
        (FlowInvalidatingChanges((PORT._replace(address=CLIENT6, ip=WEB6),)), None, [filtered(10, 1, UDP_53, 0x28)]),
        (FlowInvalidatingChanges((PORT,) * 5, frozenset({WEB, WEB6, CLIENT6})), None, [*[TO_PORT] * 5, *FROM_WEB, ALL6]),
        (FlowInvalidatingChanges((PORT,) * 6, frozenset({WEB, WEB6})), None, [ALL]),
        (FlowInvalidatingChanges((PORT,) * 5, frozenset({WEB, OLD})), None, [ALL]),
    ],
)  # fmt: skip
def test_many_connections_are_dumped_with_up_to_eight_filters_and_none_has_an_ipv6_address(
    link, changed, count, dumps
):
    link.got = counted(count)
    assert (forget(changed), link.dumps) == (0, dumps)


TO_OLD = connection(way(CLIENT, HOST), way(OLD, CLIENT, 5353, 4000))
MANY = frozenset(bytes([10, 0, 0, n]) for n in range(100))
CASES = {
    "given up": (GIVEN_UP, OUTWARD, 1),
    "given up, v6": (FlowInvalidatingChanges(released_ips=frozenset({WEB6})), OUTWARD6, 1),
    "one of two": (FlowInvalidatingChanges(released_ips=frozenset({WEB, OLD})), OUTWARD, 1),
    "given up with many": (FlowInvalidatingChanges(released_ips=MANY), OUTWARD, 1),
    "bare": (FlowInvalidatingChanges(unmasqueraded_ips=MANY, subnets=SUBNETS), OUTWARD, 1),
    "bare, v6": (
        FlowInvalidatingChanges(unmasqueraded_ips=frozenset({WEB, WEB6}), subnets=SUBNETS),
        OUTWARD6,
        1,
    ),
    "bare, v4": (
        FlowInvalidatingChanges(unmasqueraded_ips=frozenset({WEB, WEB6}), subnets=SUBNETS),
        OUTWARD,
        1,
    ),
    "second in its buffer": (GIVEN_UP, TO_OLD + OUTWARD, 1),
    "masqueraded": (
        FlowInvalidatingChanges(unmasqueraded_ips=MANY, subnets=SUBNETS),
        connection(way(WEB, CLIENT), way(CLIENT, HOST)),
        0,
    ),
    "bare to the host": (
        FlowInvalidatingChanges(unmasqueraded_ips=MANY, subnets=SUBNETS),
        connection(way(WEB, HOST), way(HOST, WEB)),
        0,
    ),
    "led elsewhere": (FlowInvalidatingChanges((PORT,)), TO_OLD, 1),
    "first of two on a port": (FlowInvalidatingChanges((PORT, PORT._replace(address=CLIENT))), TO_OLD, 1),
    "second of two on a port": (FlowInvalidatingChanges((PORT._replace(address=CLIENT), PORT)), TO_OLD, 1),
    "second of two ports": (FlowInvalidatingChanges((PORT._replace(dport=54), PORT)), TO_OLD, 1),
    "led right": (FlowInvalidatingChanges((PORT._replace(ip=OLD),)), TO_OLD, 0),
    "no connection": (GIVEN_UP, connection(way(WEB, CLIENT), way(CLIENT, WEB), kind=DELETE), 0),
    "no reply": (GIVEN_UP, connection(way(WEB, CLIENT), b""), 0),
    "no source": (GIVEN_UP, connection(pack_nested(1, pack_attribute(2, WEB)) + UDP_53, way(WEB, CLIENT)), 0),
    "no destination": (
        GIVEN_UP,
        connection(pack_nested(1, pack_attribute(1, WEB)) + UDP_53, way(CLIENT, WEB)),
        0,
    ),
    "no protocol": (GIVEN_UP, connection(way(WEB, CLIENT)[:20], way(CLIENT, WEB)), 0),
    "no ports": (
        GIVEN_UP,
        connection(*[way(WEB, CLIENT)[:20] + pack_nested(2, pack_attribute(1, b"\1"))] * 2),
        1,
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_an_outdated_connection_is_deleted_once_whichever_dumps_have_it(link, case):
    changed, listed, stale = CASES[case]
    for count in (1, 20_000):
        link.got, link.listed, link.changes = counted(count), [message(NEW, 2), listed], []
        assert forget(changed) == len(link.changes) == stale


def test_a_connection_is_deleted_by_family_tuple_id_and_zone(link):
    named = pack_attribute(12, b"\0\0\0\7") + pack_attribute(18, b"\0\5")
    link.listed = [
        connection(way(WEB6, CLIENT6), way(CLIENT6, WEB6), named + pack_attribute(3, bytes(4)), 10)
    ]
    Conntrack().forget(
        FlowInvalidatingChanges(released_ips=frozenset({WEB6})), raising(AssertionError("no address matters"))
    )
    assert link.changes == [message(DELETE, 10, pack_nested(2, way(CLIENT6, WEB6)) + named)]


def test_a_connection_that_ended_meanwhile_is_no_error_and_any_other_refusal_is(link):
    link.listed, link.refused = [OUTWARD], refusal(errno.ENOENT)
    assert forget(GIVEN_UP) == 1
    link.listed = [OUTWARD, connection(way(WEB, HOST), way(HOST, WEB))]
    link.transact = lambda _: [refusal(errno.ENOENT), refusal(errno.EPERM)]
    with pytest.raises(KernelError, match="deleting conntrack entries: EPERM"):
        forget(GIVEN_UP)


def test_a_kernel_without_ctnetlink_has_nothing_to_forget_but_a_failed_dump_is_an_error(link):
    for number in (errno.EINVAL, errno.EOPNOTSUPP, errno.EPROTONOSUPPORT):
        link.listed = refusal(number)
        assert forget(GIVEN_UP) == 0
    link.listed = refusal(errno.ENOBUFS)
    with pytest.raises(KernelError, match="ENOBUFS"):
        forget(GIVEN_UP)


def test_a_socket_that_cannot_be_opened_is_a_kernel_error(monkeypatch):
    no_sockets(monkeypatch, errno.EMFILE)
    with pytest.raises(KernelError) as refused:
        forget(GIVEN_UP)
    assert refused.value.errno == errno.EMFILE


def test_a_buffer_without_the_bytes_in_question_is_not_taken_apart(link, monkeypatch):
    link.got, link.listed = counted(1), [TO_OLD]
    monkeypatch.delattr("meshd.system.kernel.netlink.frames.split_messages")
    assert forget(GIVEN_UP) == 0
