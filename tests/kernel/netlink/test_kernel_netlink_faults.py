"""The request socket where answers are late, lost or too large. The requests are no-ops to the kernel."""

import errno
import os
import socket
import struct

import pytest

from meshd import config
from meshd.system.kernel.apply import PACKED_ROWS, RUN_ROWS
from meshd.system.kernel.netlink import frames, netlink
from tests.kernel.inplace import refusal

NOOP = frames.pack_request(1, 0, b"")
UNKNOWN = frames.pack_request(1000, 0, bytes(4))
LOST, EMPTY, HUGE = OSError(errno.ENOBUFS, ""), BlockingIOError(errno.EAGAIN, ""), bytes((1 << 17) + 1)


def answer(sequence, kind=16, body=b"", flags=0):
    return struct.pack("=IHHII", 16 + len(body), kind, flags, sequence, 0) + body


def error(sequence, number):
    return answer(sequence, 2, struct.pack("=i16x", -number))


def done(sequence):
    return answer(sequence, 3, bytes(4))


def numbers(answers):
    return [getattr(each, "errno", each) for each in answers]


def sends(sockets):
    """Each send's sequence numbers; negative where an acknowledgement is asked for."""
    return [
        [
            struct.unpack_from("=I", data, at + 8)[0] * (-1 if flags & 4 else 1)
            for _, flags, at, _ in frames.split_messages(data)
        ]
        for data in sockets.opened[0].sends
    ]


@pytest.fixture
def link(sockets):
    return netlink.Netlink()


def test_a_socket_has_room_a_timeout_and_short_errors_with_words(sockets, link):
    (sock,) = sockets.opened
    assert [sock.getsockopt(270, option) for option in (10, 11, 12)] == [1, 1, 1]
    assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) == 8 << 20
    assert struct.unpack("@ll", sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, 16)) == (10, 0)
    assert link.fileno() == sock.fileno()
    assert link.port_id == sock.getsockname()[0] != 0


def test_a_socket_does_without_strict_dumps_and_privilege_and_is_closed_on_other_refusals(sockets):
    sockets.refused[socket.SOL_SOCKET, 33] = errno.ENOMEM
    with pytest.raises(OSError, match="memory"):
        netlink.Netlink()
    assert sockets.left_open() == []
    sockets.refused |= {(socket.SOL_SOCKET, 33): errno.EPERM, (270, 12): errno.ENOPROTOOPT}
    assert netlink.Netlink().port_id
    assert netlink.open_socket(0, 5000).getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) == 10_000


def test_the_namespaces_descriptor_is_closed_after_use_and_a_failed_ioctl_is_an_error(
    here, link, monkeypatch
):
    with link.namespace() as fd:
        assert os.path.sameopenfile(fd, here.fd)
    with pytest.raises(OSError, match="Bad file"):
        os.fstat(fd)
    assert [link.index_of("lo"), link.index_of("gone")] == [1, None]

    def refuse(*_):
        raise OSError("without a number")

    monkeypatch.setattr(netlink.fcntl, "ioctl", refuse)
    failed = (errno.EIO, "talking to the kernel: Input/output error")
    assert refusal(link.index_of, "lo") == refusal(link.namespace().__enter__) == failed


def test_batches_are_bounded_by_count_and_bytes_and_only_their_last_request_is_acknowledged(
    sockets, link, monkeypatch
):
    monkeypatch.setattr(config, "NETLINK_BATCH", 4)
    monkeypatch.setattr(config, "NETLINK_BATCH_BYTES", 68)
    answers = link.transact([UNKNOWN, *[NOOP] * 4, UNKNOWN, frames.pack_request(1, 0, bytes(100)), NOOP])
    assert numbers(answers) == [errno.EOPNOTSUPP, *[None] * 4, errno.EOPNOTSUPP, None, None]
    assert sends(sockets) == [[1, 2, 3, -4], [5, -6], [-7], [-8]]


def test_questions_of_several_batches_are_all_answered(link, monkeypatch):
    monkeypatch.setattr(config, "NETLINK_BATCH", 2)
    assert numbers(link.get([NOOP, NOOP, UNKNOWN])) == [errno.ENODATA, errno.ENODATA, errno.EOPNOTSUPP]


def test_a_run_of_requests_has_an_answer_for_each(link):
    good = frames.pack_request(1, 0, bytes(4))
    assert link.transact_run(bytearray(good * 300), 300, 200) == [None] * 300
    answers = link.transact_run(bytearray((good + UNKNOWN) * 2 + good), 5, 3)
    assert numbers(answers) == [None, errno.EOPNOTSUPP, None, errno.EOPNOTSUPP, None]


def test_answers_to_other_requests_are_passed_over(sockets, link):
    sockets.script.append(error(0, errno.EPERM) + error(3, errno.EPERM) + error(1, errno.EEXIST))
    assert numbers(link.transact([NOOP, NOOP])) == [errno.EEXIST, None]
    sockets.script += [done(2), answer(3), answer(3, 17) + answer(3, 3), answer(4), done(4)]
    assert [link.dump(NOOP), link.dump(NOOP)] == [[answer(3), answer(3, 17)], [answer(4)]]


@pytest.mark.parametrize(
    ("fault", "number"), [(LOST, errno.ENOBUFS), (HUGE, errno.EMSGSIZE)], ids=["lost", "large"]
)
def test_after_a_loss_all_that_is_queued_counts_and_the_rest_has_failed(sockets, link, fault, number):
    sockets.script += [
        fault,
        answer(1),
        LOST,
        HUGE * 3,
        error(2, errno.EPERM),
        OSError(errno.EIO, ""),
        answer(3),
    ]
    assert numbers(link.get([NOOP] * 3)) == [answer(1), errno.EPERM, number]


def test_what_an_earlier_exchange_left_does_not_have_a_dump_repeated(sockets, link):
    sockets.script += [done(9), answer(1), done(1)]
    assert (link.dump(NOOP), sends(sockets)) == ([answer(1)], [[1]])


def test_a_dump_that_lost_a_part_is_an_error_and_leaves_nothing_queued(sockets, link):
    sockets.script += [answer(1), LOST, answer(1), done(1)]
    assert (refusal(link.dump, NOOP)[0], [*sockets.script]) == (errno.ENOBUFS, [])
    assert not sockets.opened[0].waited


def test_a_dump_whose_request_cannot_be_sent_is_an_error(link):
    link.close()
    assert refusal(link.dump, NOOP) == (errno.EBADF, "talking to the kernel: Bad file descriptor")


def test_an_answer_that_fills_the_buffer_is_read_and_a_larger_one_at_the_second_try(sockets, link):
    full, large = answer(1, body=HUGE[17:]), answer(3, body=HUGE[1:])
    sockets.script += [full, done(1), HUGE, done(2), large, done(3)]
    assert [link.dump(NOOP), link.dump(NOOP)] == [[full], [large]]


def test_of_interrupted_dumps_a_whole_one_counts_alone_or_else_all_four(sockets, link):
    parts = {n: answer(n, flags=0x2 if n == 4 else 0x12) for n in range(1, 13)}
    sockets.script += [part + done(n) for n, part in parts.items()]
    assert link.dump(NOOP, settled=False) == [parts[4]]
    assert link.dump(NOOP, settled=False) == [parts[n] for n in (5, 6, 7, 8)]
    assert refusal(link.dump, NOOP)[0] == errno.EINTR


WORDS, REQUEST = frames.pack_attribute(1, b"why\0"), answer(1, body=b"xy") + bytes(2)
REFUSALS = {
    "without the request": (2, 0x300, REQUEST[:16] + WORDS, "why"),
    "with the request": (2, 0x200, REQUEST + WORDS, "why"),
    "at the end of a dump": (3, 0x200, WORDS, "why"),
    "with an offset alone": (3, 0x200, frames.pack_attribute(2, bytes(4)), "Operation not permitted"),
    "with bytes that are no words": (3, 0x2, WORDS, "Operation not permitted"),
    "bare": (3, 0, b"", "Operation not permitted"),
}


@pytest.mark.parametrize(("kind", "flags", "tail", "words"), REFUSALS.values(), ids=REFUSALS)
def test_the_kernels_words_are_found_in_each_form_of_a_refusal(sockets, link, kind, flags, tail, words):
    sockets.script.append(answer(1) + answer(1, kind, struct.pack("=i", -errno.EPERM) + tail, flags))
    assert refusal(link.dump, NOOP) == (errno.EPERM, f"the kernel refused: {words}")


def test_a_large_transaction_is_cut_by_bytes_and_ends_at_a_refused_part(sockets, link, monkeypatch):
    monkeypatch.setattr(config, "NETLINK_BATCH_BYTES", 40)
    assert link.send_transaction([], NOOP, NOOP) == []
    assert link.send_transaction([frames.pack_request(1, 0, bytes(100)), NOOP], NOOP, NOOP) == []
    assert (
        numbers(link.send_transaction([UNKNOWN, UNKNOWN, NOOP, NOOP], NOOP, NOOP)) == [errno.EOPNOTSUPP] * 2
    )
    assert sends(sockets) == [[1, -2, 3], [4, -5, 6], [7, 8, -9, 10]]


@pytest.mark.parametrize(
    ("script", "refused"),
    [
        ([error(1, errno.EPERM), error(2, errno.EIO)], [errno.EPERM]),
        ([LOST, error(2, errno.EEXIST)], [errno.EEXIST, errno.ENOBUFS]),
        ([EMPTY], [errno.EAGAIN]),
    ],
    ids=["its beginning is refused", "answers are lost", "none comes"],
)
def test_a_transaction_without_an_acknowledgement_has_failed(sockets, link, script, refused):
    sockets.script += script
    assert numbers(link.send_transaction([NOOP], NOOP, NOOP)) == refused


def test_a_whole_run_of_the_applier_may_be_refused_and_no_reason_is_lost(link):
    answers = link.transact_run(bytearray(UNKNOWN * PACKED_ROWS), PACKED_ROWS, RUN_ROWS)
    assert numbers(answers) == [errno.EOPNOTSUPP] * PACKED_ROWS
