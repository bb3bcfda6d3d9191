"""Many datagrams in one system call."""

import errno
import socket

import pytest

from meshd.system.kernel.netlink import mmsg


@pytest.fixture
def pair():
    one, other = socket.socketpair(type=socket.SOCK_DGRAM)
    with one, other:
        yield one, other.fileno()


@pytest.mark.parametrize("count", [0, 1, 16, 17, 40])
def test_all_that_is_queued_comes_in_its_order_and_nothing_is_waited_for(pair, count):
    sender, fd = pair
    sent = [bytes([number]) * (50 - number) for number in range(count)]
    for each in sent:
        sender.send(each)
    assert [*mmsg.BatchReceiver(fd).queued()] == sent


def test_a_datagram_is_whole_or_an_error(pair):
    sender, fd = pair
    sender.send(bytes(32768))
    sender.send(bytes(32769))
    received = mmsg.BatchReceiver(fd).queued()
    assert next(received) == bytes(32768)
    with pytest.raises(OSError, match="larger than the receive buffer"):
        next(received)


def test_an_error_is_not_taken_for_the_end():
    with pytest.raises(OSError) as raised:
        next(mmsg.BatchReceiver(-1).queued())
    assert raised.value.errno == errno.EBADF


@pytest.mark.parametrize(
    ("size", "cut"), [(2, [b"ab", b"cd", b"ef"]), (4, [b"abcd", b"ef"]), (9, [b"abcdef"])]
)
def test_what_is_sent_is_cut_into_datagrams(pair, size, cut):
    sender, fd = pair
    mmsg.send(sender.fileno(), bytearray(b"abcdef"), size)
    assert [*mmsg.BatchReceiver(fd).queued()] == cut


def test_an_error_behind_the_first_datagram_is_raised_and_none_is_sent_twice(pair):
    sender, fd = pair
    sender.setblocking(False)
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    numbers = [number.to_bytes(2) for number in range(1000)]
    with pytest.raises(BlockingIOError):
        mmsg.send(sender.fileno(), bytearray(b"".join(numbers)), 2)
    received = [*mmsg.BatchReceiver(fd).queued()]
    assert received == numbers[: len(received)] != []
