"""Shortens the conntrack timeout of TCP connections that only the server has closed.

Conntrack has one state, CLOSE_WAIT, for a connection that either end has closed, and a rule can choose an
entry's timeouts only at its first packet. But ctnetlink shows which end has sent the FIN, and can set the
time that an entry has left. The connection's next packet restores the usual timeout.
"""

import errno
from collections.abc import Callable, Iterator
from contextlib import closing

from meshd.system.kernel import failures
from meshd.system.kernel.firewall import conntrack as ct
from meshd.system.kernel.firewall.nftelements import NFGENMSG
from meshd.system.kernel.netlink import frames
from meshd.system.kernel.netlink.frames import nested_attributes, pack_attribute
from meshd.system.kernel.netlink.netlink import NETLINK_NETFILTER, Netlink

# The least time that an entry keeps. Its idle time is overestimated if it had another timeout than assumed.
GRACE_S = 60

CTA_PROTOINFO_TCP_FLAGS_REPLY = 5
_CLOSE_WAIT = bytes((ct.CLOSE_WAIT,))
_STATE = pack_attribute(ct.CTA_PROTOINFO_STATE, _CLOSE_WAIT)  # searching is much cheaper than parsing


def shorten_server_closed(old_s: int, new_s: int, is_server: Callable[[bytes], bool]) -> None:
    """Cut the idle timeout of connections that their server has closed from ``old_s`` to ``new_s``.

    ``is_server`` selects the servers by their address after DNAT. Blocks, and raises KernelError.
    """
    with (
        failures.as_kernel_error("conntrack"),
        closing(Netlink(NETLINK_NETFILTER)) as reader,
        closing(Netlink(NETLINK_NETFILTER)) as writer,
    ):
        # An update ignores the entry's id. So send it at once, before a new connection can take the ports.
        def update(chunk: bytes) -> None:
            if _STATE in chunk:
                errors = writer.transact([*_updates(chunk, old_s, new_s, is_server)])
                failures.raise_first_error("shortening conntrack timeouts", errors, {errno.ENOENT})

        reader.dump_once(ct.pack_ctnetlink_request(ct.IPCTNL_MSG_CT_GET, 0), update)


def _updates(chunk: bytes, old_s: int, new_s: int, is_server: Callable[[bytes], bool]) -> Iterator[bytes]:
    """Yield a request for each entry in a buffer of the dump that needs a shorter timeout."""
    for body in frames.payloads_of_type([chunk], ct.SUBSYSTEM << 8 | ct.IPCTNL_MSG_CT_NEW):
        attrs = frames.parse_attributes(body, NFGENMSG.size) if _STATE in body else None
        if attrs is None or (left_s := int.from_bytes(attrs.get(ct.CTA_TIMEOUT, b""))) <= new_s:
            continue
        tcp = nested_attributes(nested_attributes(attrs, ct.CTA_PROTOINFO), ct.CTA_PROTOINFO_TCP)
        reply = nested_attributes(nested_attributes(attrs, ct.CTA_TUPLE_REPLY), ct.CTA_TUPLE_IP)
        if (
            tcp.get(ct.CTA_PROTOINFO_STATE) == _CLOSE_WAIT
            and tcp[CTA_PROTOINFO_TCP_FLAGS_REPLY][0] & ct.TCP_FLAG_CLOSE_INIT
            and is_server(reply.get(ct.CTA_IP_SRC[4]) or reply[ct.CTA_IP_SRC[16]])
        ):
            idle_s = max(old_s - left_s, 0)
            request = frames.pack_nested(ct.CTA_TUPLE_ORIG, attrs[ct.CTA_TUPLE_ORIG])
            if ct.CTA_ZONE in attrs:
                request += pack_attribute(ct.CTA_ZONE, attrs[ct.CTA_ZONE])
            request += pack_attribute(ct.CTA_TIMEOUT, max(new_s - idle_s, GRACE_S).to_bytes(4))
            yield ct.pack_ctnetlink_request(ct.IPCTNL_MSG_CT_NEW, body[0], request)
