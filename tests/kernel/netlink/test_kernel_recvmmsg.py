"""Many datagrams in one system call."""

import errno
import socket

import pytest

from meshd.kernel.netlink import recvmmsg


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
    assert [*recvmmsg.Receiver(fd).queued()] == sent


def test_a_datagram_is_whole_or_an_error(pair):
    sender, fd = pair
    sender.send(bytes(32768))
    sender.send(bytes(32769))
    received = recvmmsg.Receiver(fd).queued()
    assert next(received) == bytes(32768)
    with pytest.raises(OSError, match="larger than the receive buffer"):
        next(received)


def test_an_error_is_not_taken_for_the_end():
    with pytest.raises(OSError) as raised:
        next(recvmmsg.Receiver(-1).queued())
    assert raised.value.errno == errno.EBADF
