"""Reads the FDB entries of all devices, looking up those of large VXLAN devices one MAC at a time.

The FDB dump of a VXLAN device lists the bridge's entries for that port first, then the device's own entries.
For each buffer, the kernel walks both lists from the start (net/core/rtnetlink.c, rtnl_fdb_dump), so the
second list takes three times as long as the first. This module aborts the dump after the first list, and
looks up each MAC from that list in the device. The gain is smaller before Linux 6.16, where the device has
only 256 hash chains and lookups are slow.

This method misses flood entries, and entries for MACs that the bridge does not forward to the device. The
caller must know that there are none.
"""

import socket
from collections.abc import Iterator, Sequence, Set
from contextlib import closing

from meshd.system.kernel.netlink import frames, mmsg, netlink
from meshd.system.kernel.rtnetlink import neighbours

ASKED_AT_ONCE = 1000  # FDB lookups per send; each answer takes 1 KiB of the socket's receive buffer
ANSWER_BYTES = 256  # buffer size for one answer; an entry with an IPv6 destination takes 100 bytes


def read(large: Set[str]) -> Iterator[bytes]:
    """Yield buffers of FDB entries. ``large`` names the VXLAN devices to query by MAC.

    Raises OSError, KernelError.
    """
    with closing(netlink.Netlink()) as link:
        for index, name in socket.if_nameindex():
            if name not in large:
                yield from link.dump(neighbours.dump_request(neighbours.AF_BRIDGE, index))
                continue
            macs: list[bytes] = []
            for chunk, more in _of_bridge(index):
                macs += more
                yield chunk
            yield from _look_up_macs(link, index, list(dict.fromkeys(macs)))  # a MAC is listed once per VLAN


def _of_bridge(index: int) -> Iterator[tuple[bytes, list[bytes]]]:
    """Dump the bridge's FDB entries for the bridge port with the ifindex ``index``.

    Yield each netlink buffer together with the MACs that it contains.

    The dump is aborted where the port's own entries begin. That needs a temporary socket, because closing the
    socket is the only way to abort a dump.
    """
    with closing(netlink.Netlink()) as link:
        link.begin_dump(neighbours.dump_request(neighbours.AF_BRIDGE, index))
        for received in mmsg.Receiver(link.fileno()).queued():
            chunk, macs = netlink.dump_piece(received).messages, list[bytes]()
            for _, _, start, _ in frames.split(chunk):
                if chunk[start + neighbours.FLAGS_AT] & neighbours.NTF_SELF:
                    yield chunk[:start], macs
                    return
                macs.append(chunk[start + neighbours.FDB_MAC_AT : start + neighbours.FDB_MAC_AT + 6])
            yield chunk, macs


def _look_up_macs(link: netlink.Netlink, index: int, macs: Sequence[bytes]) -> Iterator[bytes]:
    """Look up these MACs in a device's FDB, and yield the raw answers.

    For a MAC that is not in the FDB, the answer is a netlink error message.
    """
    answers = mmsg.Receiver(link.fileno(), ASKED_AT_ONCE, ANSWER_BYTES)
    for start in range(0, len(macs), ASKED_AT_ONCE):
        link.send(b"".join(neighbours.get_fdb(index, macs[start : start + ASKED_AT_ONCE])))
        yield b"".join(answers.queued())
