"""Reads the FDB rows of all devices, and asks for those of large VXLAN devices one by one.

A VXLAN device's list has the bridge's rows for that port first, then the device's own. For each buffer the kernel walks
both from the first row (net/core/rtnetlink.c, rtnl_fdb_dump), so the second half takes three times as long as the first.
Here the list is given up after the first half, and the device is asked for each MAC that the bridge leads to it. Before Linux
6.16 that gains less: each answer walks one of only 256 chains.

That misses a row of the device whose MAC the bridge does not lead there, and the rows for all. The caller must know that
there are none."""

import socket
from collections.abc import Iterator, Sequence, Set
from contextlib import closing

from meshd.kernel.netlink import frames, mmsg, netlink
from meshd.kernel.rows import rows

ASKED_AT_ONCE = 1000  # their answers take 1 KiB each of the socket's buffer
ANSWER_BYTES = 256  # a row that leads to an IPv6 address has 100


def read(large: Set[str]) -> Iterator[bytes]:
    """Yield buffers of rows. ``large``: the VXLAN devices to ask, by name. Raises OSError, KernelError."""
    with closing(netlink.Netlink()) as link:
        for index, name in socket.if_nameindex():
            if name not in large:
                yield from link.dump(rows.dump_request(rows.AF_BRIDGE, index))
                continue
            macs: list[bytes] = []
            for chunk, more in _of_bridge(index):
                macs += more
                yield chunk
            yield from _asked(link, index, list(dict.fromkeys(macs)))  # a MAC is listed once per VLAN


def _of_bridge(index: int) -> Iterator[tuple[bytes, list[bytes]]]:
    """Yield the bridge's rows for a port, and their MACs. Only closing its socket ends a dump early."""
    with closing(netlink.Netlink()) as link:
        link.begin_dump(rows.dump_request(rows.AF_BRIDGE, index))
        for received in mmsg.Receiver(link.fileno()).queued():
            chunk, macs = netlink.dump_piece(received).messages, list[bytes]()
            for _, _, start, _ in frames.split(chunk):
                if chunk[start + rows.FLAGS_AT] & rows.NTF_SELF:
                    yield chunk[:start], macs
                    return
                macs.append(chunk[start + rows.FDB_MAC_AT : start + rows.FDB_MAC_AT + 6])
            yield chunk, macs


def _asked(link: netlink.Netlink, index: int, macs: Sequence[bytes]) -> Iterator[bytes]:
    """Yield the device's rows for these MACs. Where it has none there is an error, which readers of rows pass over."""
    answers = mmsg.Receiver(link.fileno(), ASKED_AT_ONCE, ANSWER_BYTES)
    for start in range(0, len(macs), ASKED_AT_ONCE):
        link.send(b"".join(rows.get_fdb(index, macs[start : start + ASKED_AT_ONCE])))
        yield b"".join(answers.queued())
