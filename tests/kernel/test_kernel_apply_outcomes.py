"""What the applier makes of each answer, what it tells conntrack, and which events it expects."""

import errno
import sys
from unittest.mock import Mock, call

import pytest
from msgspec.structs import replace

from meshd.core.plan.changes import ops
from meshd.core.plan.changes.stale_flows import FlowInvalidatingChanges, PublishedPort
from meshd.core.plan.elements import build_element, pack_map_data
from meshd.core.plan.objects import Addr, FdbKey, FdbTarget, Link, NeighKey, Route
from meshd.errors import KernelError
from meshd.system.kernel.apply import KernelOpApplier
from meshd.system.kernel.firewall.conntrack import Conntrack
from meshd.system.kernel.netlink import frames
from meshd.system.kernel.netlink.own_events import OwnEvents
from meshd.system.kernel.rtnetlink import addresses, neighbours
from tests.kernel.layout import ip
from tests.kernel.scripted import Scripted, raising, refusal

INDEX = {"mv1": 5, "mv2": 6}
IP, OTHER, MAC = ip("192.0.2.2"), ip("192.0.2.3"), b"\2" * 6
SELF, MASTER, DST = FdbKey("mv1", MAC, "self"), FdbKey("mv1", MAC, "master"), FdbTarget(dst=IP)
NEIGHBOUR, ADDR = NeighKey("mv1", IP), Addr("mv1", IP, 24)
BUSY = refusal(errno.EBUSY)


class Rig(Scripted):
    """An applier around a scripted socket. ``sends``: how many messages each send had."""

    def __init__(self):
        super().__init__()
        self.links, self.firewall = Mock(), Mock()
        self.links.indices.return_value, self.firewall.elements = INDEX, {}
        self.firewall.learned, self.firewall.foreign = lambda _: {}, set()
        self.own_events, self.sends, self.filled, self.answers = OwnEvents(), [], [], []
        self.own_events.has_listener, self.own_events.fill = True, self.filled.append
        self.applier = KernelOpApplier(self, self.links, self.firewall, self.own_events, Conntrack())

    def transact(self, messages):
        assert self.own_events.is_applying
        self.sends += [len(messages)] if messages else []
        return [self.answers.pop(0) if self.answers else None for _ in super().transact(messages)]

    def transact_run(self, packed, count, batch):
        messages = [bytes(packed[start:end]) for _, _, start, end in frames.split_messages(packed)]
        return [each for at in range(0, count, batch) for each in self.transact(messages[at : at + batch])]

    def apply(self, *todo, errors=()):
        """Return the errno of each failed op. ``errors``: for the first messages, 0 for a success."""
        self.answers = [refusal(number) if number else None for number in errors]
        return {op: error.errno for op, error in self.applier.apply(todo)}


@pytest.fixture
def rig(monkeypatch):
    made = Rig()
    made.doubts = []
    monkeypatch.setattr(Conntrack, "forget", lambda _, changed, local: made.doubts.append((changed, local())))
    return made


@pytest.mark.parametrize(
    ("op", "number", "fails"),
    [
        (ops.DelFdb(SELF), errno.ENOENT, False),
        (ops.DelNeigh(NEIGHBOUR), errno.ENODEV, False),
        (ops.DelRoute(Route("mv1", IP, IP)), errno.ESRCH, False),
        (ops.DelAddr(ADDR), errno.EADDRNOTAVAIL, False),
        (ops.DelFdb(MASTER), errno.EOPNOTSUPP, False),
        (ops.DelFdb(MASTER), errno.EPERM, True),
        (ops.DelFdb(SELF), errno.EOPNOTSUPP, True),
        (ops.PutFdb(SELF, DST), errno.ENODEV, True),
        (ops.PutAddr(ADDR), errno.EEXIST, True),
    ],
)
def test_a_refusal_is_a_failure_unless_there_was_nothing_to_delete(rig, op, number, fails):
    assert rig.apply(op, errors=[number]) == ({op: number} if fails else {})


@pytest.mark.parametrize("number", [0, errno.ENOMEM])
def test_a_row_in_the_way_that_cannot_be_read_is_deleted_and_the_second_write_decides(rig, number):
    op = ops.PutFdb(SELF, DST)
    assert rig.apply(op, errors=[errno.EEXIST, errno.ENOENT, number]) == ({op: number} if number else {})
    assert rig.changes[1:] == neighbours.pack_del_fdb([SELF], INDEX) + neighbours.pack_put_fdb(
        [(SELF, DST)], INDEX, replace=True
    )
    assert rig.own_events.consume_entry_event(("self", False, 5, MAC, None))


@pytest.mark.parametrize(
    ("op", "note"),
    [
        (ops.PutFdb(SELF, DST), ("self", True, 5, MAC, IP)),
        (ops.RetargetFdb(SELF, DST), ("self", True, 5, MAC, IP)),
        (ops.DelFdb(MASTER), ("master", False, 5, MAC, None)),
        (ops.DelNeigh(NEIGHBOUR), ("neigh", False, 5, IP, None)),
        (ops.PutAddr(ADDR), ("addr", True, 5, IP, 24)),
        (ops.DelAddr(ADDR), ("addr", False, 5, IP, 24)),
    ],
)
def test_an_event_that_names_no_sender_is_expected(rig, op, note):
    assert rig.apply(replace(op, key=replace(op.key, dev="mv2")), op) == {}
    assert (len(rig.changes), sorted(rig.links.indices.call_args.args[0])) == (2, ["mv1", "mv2"])
    assert rig.own_events.consume_entry_event(note)


def many(count, *targets):
    return [(FdbKey("mv1", (n + 1).to_bytes(6), "self"), targets[n % len(targets)]) for n in range(count)]


def test_of_rows_in_the_way_ours_is_written_over_and_a_strangers_or_a_nexthops_is_deleted_first(rig):
    pairs = many(3, DST)
    ours, theirs, former = neighbours.pack_put_fdb(pairs, INDEX)
    former = former[:-6] + neighbours.NDA_NH_ID.to_bytes(2, sys.byteorder) + former[-4:]  # instead of NDA_DST
    there = [ours, theirs[:26] + bytes([neighbours.NTF_SELF]) + theirs[27:], former]
    rig.get = lambda asked: there[: len(asked)]
    todo = [ops.PutFdb(*pair) for pair in pairs]
    failed = rig.apply(*todo, errors=[*[errno.EEXIST] * 3, errno.ENOMEM, 0, 0, 0, errno.EPERM])
    assert failed == {todo[0]: errno.ENOMEM, todo[2]: errno.EPERM}
    puts, deletes = (
        neighbours.pack_put_fdb(pairs, INDEX, replace=True),
        neighbours.pack_del_fdb(dict(pairs), INDEX),
    )
    assert rig.changes[3:] == [puts[0], deletes[1], puts[1], deletes[2], puts[2]]


@pytest.mark.parametrize("kind", [ops.PutFdb, ops.RetargetFdb])
@pytest.mark.parametrize("targets", [[DST], [DST, FdbTarget(dst=OTHER)], [DST, FdbTarget(dst=bytes(16))]])
def test_many_rows_go_200_in_a_send_in_their_order_and_their_events_are_expected(rig, kind, targets):
    pairs = many(201, *targets)
    todo = [ops.PutAddr(ADDR), ops.DelFdb(SELF), *(kind(*pair) for pair in pairs), ops.DelAddr(ADDR)]
    assert rig.apply(*todo, errors=[0, 0, 0, errno.ENOMEM]) == {todo[3]: errno.ENOMEM}
    assert (rig.sends, rig.filled) == ([2, 200, 1, 1], [])
    assert rig.changes[2:-1] == neighbours.pack_put_fdb(pairs, INDEX, replace=kind is ops.RetargetFdb)
    assert all(rig.own_events.consume_entry_event(("self", True, 5, key.mac, to.dst)) for key, to in pairs)


def test_ops_behind_rows_in_bulk_are_carried_out_too(rig):
    first, second = many(2, DST)
    assert (
        rig.apply(
            ops.PutFdbNeighBatch(dict([first]), {}),
            ops.PutFdbNeighBatch(dict([second]), {}),
            ops.DelFdb(SELF),
        )
        == {}
    )
    assert rig.changes == [
        *neighbours.pack_put_fdb([first, second], INDEX),
        *neighbours.pack_del_fdb([SELF], INDEX),
    ]


def test_events_of_10_000_fdb_rows_on_one_device_are_kept_in_the_kernel_and_not_expected(rig):
    todo = [ops.PutFdb(SELF, DST)] * 10_000 + [ops.PutNeigh(NEIGHBOUR, MAC)] * 10_000
    assert rig.apply(*todo) == {}
    assert rig.filled == [5, 0]
    assert not rig.own_events.consume_entry_event(("self", True, 5, MAC, IP))


def test_work_ends_also_where_the_kernel_cannot_be_asked(rig):
    rig.links.indices = raising(BUSY)
    with pytest.raises(KernelError):
        rig.apply(ops.DelFdb(SELF))
    assert not rig.own_events.is_applying


def test_a_device_is_made_anew_only_once_it_is_gone(rig):
    stays, lost, made = (ops.RemakeLink(Link(name, "vxlan", "", 0), "") for name in ("mv3", "mv2", "mv1"))
    rig.links.delete.side_effect = [[BUSY, None, None], [BUSY, None]]
    rig.links.ensure.return_value = [refusal(errno.ENOMEM), None]
    failed = rig.apply(stays, lost, made, ops.DelLink("mh1"), ops.DelLink("mh2"), ops.PutFdb(SELF, DST))
    assert failed == {stays: errno.EBUSY, lost: errno.ENOMEM, ops.DelLink("mh1"): errno.EBUSY}
    rig.links.ensure.assert_called_once_with([lost.link, made.link])
    rig.links.indices.assert_called_once_with(["mv1"], {"mv1"})


def test_each_of_several_ops_of_one_class_has_its_own_outcome(rig):
    rig.links.rename.side_effect = lambda old, new: BUSY if old == "mx2" else None
    rig.links.delete.side_effect = lambda names: [None] * len(names)
    rig.links.ensure.return_value = [None, BUSY]
    rig.firewall.set.side_effect = [False, BUSY]
    todo = [
        *(ops.RenameLink(f"mx{n}", f"mox{n}") for n in (1, 2)),
        *(ops.RemakeLink(Link(name, "vxlan", "", 0), "") for name in INDEX),
        *map(ops.SetFirewall, ("one", "two")),
    ]
    assert rig.apply(*todo) == dict.fromkeys(todo[1::2], errno.EBUSY)
    assert rig.links.rename.mock_calls == [call("mx1", "mox1"), call("mx2", "mox2")]


def test_only_the_guards_of_a_device_that_was_not_deleted_stay(rig):
    rig.links.delete.return_value = rig.links.ensure.return_value = [BUSY]
    guard, other = (ops.DelElement(build_element("ports", name)) for name in (b"mh1", b"mh2"))
    failing = [ops.PutLink(Link("mh2", "veth", "", 0)), ops.DelLink("mh1"), ops.SetFirewall(""), guard]
    assert [*rig.apply(*failing, other, ops.SetFirewall("text"))] == failing
    assert rig.firewall.mock_calls == [call.change({}, {other.key: b""}), call.set("text", {})]


def test_connections_are_doubted_once_the_firewall_has_changed_and_only_then(rig):
    port, leads = build_element("everywhere4", b"\6", b"\0\7"), pack_map_data("everywhere4", IP, b"\0\x08")
    own, virtual = (build_element("targets4", b"mh1", each) for each in (IP, OTHER))
    rig.listed = addresses.pack_put([ADDR, Addr("mv2", OTHER, 24)], INDEX)
    rig.firewall.elements = {build_element("vips4", OTHER): b""}
    todo = [
        ops.PutElement(port, leads),
        *map(ops.DelElement, (own, virtual)),
        ops.SetFirewall("text", ((own, b""),)),
    ]
    assert rig.apply(*todo) == {}
    assert rig.firewall.change.mock_calls == [call({port: leads}, {}), call({}, {own: b"", virtual: b""})]
    rig.firewall.change, rig.firewall.set.return_value = raising(BUSY), False
    assert rig.apply(*todo) == dict.fromkeys(todo[:3], errno.EBUSY)
    doubts = [
        FlowInvalidatingChanges((PublishedPort(None, 6, 7, IP, 8),)),
        FlowInvalidatingChanges(released_ips={IP}),
        FlowInvalidatingChanges(unmasqueraded_ips={IP}, subnets=((IP, 24), (OTHER, 24))),
    ]
    assert rig.doubts == [(each, {IP, OTHER}) for each in doubts]
