"""A dump that is read on another thread is whole, or ends in an error."""

import errno
import struct
import threading

import pytest

from meshd.errors import KernelError
from meshd.system.kernel.netlink import frames, mmsg
from meshd.system.kernel.rtnetlink.prefetch import BackgroundFdbDump
from tests.kernel.scripted import netlink_sockets, no_sockets

ROW = frames.pack_request(28, 0, bytes(12))


@pytest.mark.parametrize(
    ("rest", "words"),
    [
        ([], "ended early"),
        ([frames.pack_request(frames.NLMSG_DONE, frames.DUMP_INTR, bytes(4))], "interrupted"),
        ([frames.pack_request(frames.NLMSG_DONE, 0, struct.pack("=i", -errno.ENOBUFS))], "No buffer space"),
    ],
)
def test_a_dump_that_is_not_whole_gives_its_buffers_and_then_an_error(netns, monkeypatch, rest, words):
    readers = []

    def queued(self):
        readers.append(threading.current_thread())
        return [ROW, *rest]

    monkeypatch.setattr(mmsg.BatchReceiver, "queued", queued)
    chunks = netns.call(BackgroundFdbDump).chunks()
    assert next(chunks) == ROW
    with pytest.raises(KernelError, match=words) as refused:
        next(chunks)
    assert refused.value.errno == (errno.ENOBUFS if "buffer" in words else 0)
    (reader,) = readers
    reader.join()
    assert reader.daemon, "it must not delay the daemon's exit"
    assert netlink_sockets(netns) == 0


def test_a_socket_that_cannot_be_opened_is_the_readers_error(monkeypatch):
    no_sockets(monkeypatch, errno.EMFILE)
    with pytest.raises(KernelError) as refused:
        next(BackgroundFdbDump().chunks())
    assert (refused.value.errno, refused.value.words) == (errno.EMFILE, "Too many open files")
