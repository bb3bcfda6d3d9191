"""The request socket: batches, errors by sequence number, dumps."""

import errno
import socket
from pathlib import Path

import pytest

from meshd.config import NETLINK_BATCH
from meshd.core.plan.objects import FdbKey, FdbTarget
from meshd.errors import KernelError
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink import neighbours


def key(n, device="vx0"):
    return FdbKey(device, b"\x02\x00" + n.to_bytes(4, "big"), "self")


def puts(numbers, index, target=None):
    target = target or FdbTarget(dst=bytes((192, 0, 2, 9)))
    return neighbours.pack_put_fdb([(key(n), target) for n in numbers], index)


@pytest.fixture
def link(vxlan_bridge):
    opened = vxlan_bridge.call(netlink.Netlink)
    yield opened
    opened.close()


@pytest.fixture
def index(vxlan_bridge):
    return {seen["ifname"]: seen["ifindex"] for seen in vxlan_bridge.json("ip", "-j", "link")}


def test_each_error_goes_to_the_request_that_caused_it_and_the_others_are_done(link, index, vxlan_bridge):
    count = 2 * NETLINK_BATCH + 10
    bad = {3, NETLINK_BATCH - 1, NETLINK_BATCH, count - 1}
    nowhere = {"vx0": 999_999}
    messages = [puts([n], nowhere if n in bad else index)[0] for n in range(count)]

    answers = link.transact(messages)

    assert {n for n, answer in enumerate(answers) if answer is not None} == bad
    assert {answers[n].errno for n in bad} == {errno.ENODEV}
    there = {row["mac"] for row in vxlan_bridge.json("bridge", "-j", "fdb", "show", "dev", "vx0")}
    assert {key(n).mac.hex(":") for n in range(count) if n not in bad} <= there
    assert not {key(n).mac.hex(":") for n in bad} & there


def test_an_error_says_it_in_the_kernels_words(link, index):
    (error,) = link.transact(puts([1], dict.fromkeys(index, 99_999)))
    assert (error.errno, error.words) == (errno.ENODEV, "unknown ifindex")


def test_no_request_is_no_answer(link):
    assert link.transact([]) == []
    assert link.get([]) == []


def test_answers_come_in_the_order_of_the_requests(link, index):
    names = ["v0", "nosuch0", "br0", "lo"]
    answers = link.get([linkdump.pack_get_request(name) for name in names])
    assert isinstance(answers[1], KernelError)
    assert answers[1].errno == errno.ENODEV
    found = [linkdump.parse(a).name for a in answers if isinstance(a, bytes)]
    assert found == ["v0", "br0", "lo"]


def test_sequence_numbers_begin_anew_where_they_end(link, index):
    link._next_sequence = (1 << 32) - 2
    assert link.transact(puts(range(5), index)) == [None] * 5


def test_a_request_that_the_kernel_only_acknowledges_has_no_answer(link, index):
    (said,) = link.get(puts([1], index))
    assert said.errno == errno.ENODATA


def fdb_macs(chunks):
    return [
        row.mac
        for chunk in chunks
        for row in neighbours.parse(chunk)
        if row.flags & neighbours.NTF_EXT_LEARNED
    ]


def test_a_dump_of_many_buffers_has_every_row_once(link, index):
    link.transact(puts(range(3000), index))
    chunks = link.dump(neighbours.dump_request(neighbours.AF_BRIDGE))
    assert len(chunks) > 1
    assert sorted(fdb_macs(chunks)) == [key(n).mac for n in range(3000)]


def test_a_dump_that_does_not_fit_the_buffer_is_read_again_with_a_larger_one(link, index):
    link.transact(puts(range(200), index))
    link._buffer = bytearray(512)
    assert len(fdb_macs(link.dump(neighbours.dump_request(neighbours.AF_BRIDGE)))) == 200


class Interrupted(netlink.Netlink):
    """Marks the first ``times`` dumps as interrupted by a change, as the kernel would."""

    times = 0

    def dump_once(self, message, take):
        self.marking, self.times = self.times > 0, self.times - 1
        return super().dump_once(message, take)

    def _receive(self, flags=0):
        chunk = super()._receive(flags)
        if self.marking:
            chunk = bytearray(chunk)
            chunk[6] |= frames.DUMP_INTR
        return bytes(chunk)


@pytest.mark.parametrize("times", [1, 3, 99])
def test_an_interrupted_dump_of_devices_is_repeated_and_what_all_had_is_taken_in_the_end(vxlan_bridge, times):
    link = vxlan_bridge.call(Interrupted)
    link.times = times
    found = linkdump.read(link)
    link.close()
    assert {"lo", "br0", "vx0", "v0", "v1"} <= {seen.name for seen in found}
    assert len(found) == len({seen.name for seen in found})


def test_a_dump_that_is_interrupted_each_time_is_an_error(vxlan_bridge):
    link = vxlan_bridge.call(Interrupted)
    link.times = 99
    with pytest.raises(KernelError, match="interrupted"):
        link.dump(neighbours.dump_request(neighbours.AF_BRIDGE))
    link.close()


def test_lost_acknowledgements_count_as_failures_and_the_socket_goes_on(link, index):
    nowhere = {"vx0": 999_999}
    link._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)  # room for a few errors
    answers = link.transact([*puts(range(100), nowhere), *puts([7], index)])
    assert all(answer is not None for answer in answers[:100])
    assert answers[100].errno in (errno.ENOBUFS, errno.EAGAIN)
    link._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
    assert link.transact(puts([8], index)) == [None]


def test_the_kernels_dump_errors_are_errors_in_its_words(link):
    request = bytearray(neighbours.dump_request(neighbours.AF_BRIDGE))
    request[frames.HEADER_BYTES + 8] = 1  # a state, which a dump cannot be filtered by
    with pytest.raises(KernelError, match="Invalid values in header") as caught:
        link.dump(bytes(request))
    assert caught.value.errno == errno.EINVAL
    assert linkdump.read(link)


@pytest.mark.namespaces
def test_a_receive_buffer_may_exceed_what_the_kernel_gives_by_default():
    wanted = 2 * int(Path("/proc/sys/net/core/rmem_max").read_text())
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        netlink.enlarge_receive_buffer(sock, wanted)
        assert (
            sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) == 2 * wanted
        )  # the kernel counts its own share too
