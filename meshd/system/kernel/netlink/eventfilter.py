"""A classic BPF filter for the socket that receives kernel events. It drops events for:

* new neighbours that we wrote, which are a third of all events while 100,000 endpoints are programmed,
* neighbours that the kernel learns or ages, which would wake an idle daemon every other second,
* routes without our protocol number, which a router may change by the thousand. Some of our routes have the
  kernel's number, so those pass if a process changes them.

The kernel runs the filter on each message as it is sent (net/netlink/af_netlink.c, do_one_broadcast). The
event for a new neighbour entry names its writer (nlmsg_pid). Events for FDB entries and deleted neighbours do
not, so own_events.py recognises ours later.
"""

import ctypes
import socket
import struct

from meshd.core.plan.reserved_numbers import ROUTE_PROTOCOL
from meshd.core.wire.filter import Instruction, pack
from meshd.system.kernel.rtnetlink.hostroutes import RTM_DELROUTE, RTM_NEWROUTE, RTPROT_KERNEL
from meshd.system.kernel.rtnetlink.neighbours import (
    AF_BRIDGE,
    NTF_EXT_LEARNED,
    NUD_NOARP,
    NUD_PERMANENT,
    RTM_NEWNEIGH,
)

_LD_WORD, _LD_HALF, _LD_BYTE = 0x20, 0x28, 0x30  # BPF_LD | size | BPF_ABS; multi-byte loads are big-endian
_JUMP_EQ, _JUMP_ANY, _RETURN = 0x15, 0x45, 0x06
_WHOLE, _NOTHING = 0xFFFFFFFF, 0
_TYPE_AT, _PORT_AT, _FAMILY_AT, _IFINDEX_AT, _PROTOCOL_AT = 4, 12, 16, 20, 21
_STATE_AT, _FLAGS_AT = 24, 26
_KERNEL = 0  # the sender's netlink port id in events that the kernel itself causes
_SO_ATTACH_FILTER = 26


def build_event_filter(port_id: int, filled: int = 0) -> list[Instruction]:
    """Build the filter. Each jump offset is the number of instructions to skip.

    The filter drops the event for a new neighbour entry if the kernel learned the entry, or if our socket
    (with the netlink port id ``port_id``) wrote it. It also drops the events for new FDB entries on the
    ifindex ``filled``, and for other programs' routes.
    """
    return [
        Instruction(_LD_HALF, 0, 0, _TYPE_AT),
        Instruction(_JUMP_EQ, 2, 0, _as_bpf_loads("=H", RTM_NEWNEIGH)),
        Instruction(_JUMP_EQ, 12, 0, _as_bpf_loads("=H", RTM_NEWROUTE)),
        Instruction(_JUMP_EQ, 11, 17, _as_bpf_loads("=H", RTM_DELROUTE)),
        Instruction(_LD_BYTE, 0, 0, _FAMILY_AT),
        Instruction(_JUMP_EQ, 7, 0, AF_BRIDGE),
        # The event is a new neighbour entry: check its sender, state and flags.
        Instruction(_LD_WORD, 0, 0, _PORT_AT),
        Instruction(_JUMP_EQ, 12, 0, _as_bpf_loads("=I", port_id)),
        Instruction(_JUMP_EQ, 0, 12, _KERNEL),
        Instruction(_LD_HALF, 0, 0, _STATE_AT),
        Instruction(_JUMP_ANY, 10, 0, _as_bpf_loads("=H", NUD_NOARP | NUD_PERMANENT)),
        Instruction(_LD_BYTE, 0, 0, _FLAGS_AT),
        Instruction(_JUMP_ANY, 8, 7, NTF_EXT_LEARNED),
        # The event is a new FDB entry. Drop it if it is for the device that we are filling in bulk.
        Instruction(_LD_WORD, 0, 0, _IFINDEX_AT),
        Instruction(_JUMP_EQ, 5, 6, _as_bpf_loads("=I", filled)),
        # The event is a route change: check its protocol number, and then its sender.
        Instruction(_LD_BYTE, 0, 0, _PROTOCOL_AT),
        Instruction(_JUMP_EQ, 4, 0, ROUTE_PROTOCOL),
        Instruction(_JUMP_EQ, 0, 2, RTPROT_KERNEL),
        Instruction(_LD_WORD, 0, 0, _PORT_AT),
        Instruction(_JUMP_EQ, 0, 1, _KERNEL),
        Instruction(_RETURN, 0, 0, _NOTHING),
        Instruction(_RETURN, 0, 0, _WHOLE),
    ]


def _as_bpf_loads(layout: str, value: int) -> int:
    """Return the number that BPF's big-endian load yields for a value stored in native byte order."""
    return int.from_bytes(struct.pack(layout, value), "big")


def attach(sock: socket.socket, port_id: int, filled: int = 0) -> None:
    """Attach the filter to ``sock``, replacing any previous one. Raises OSError."""
    attach_program(sock, build_event_filter(port_id, filled))


def attach_program(sock: socket.socket, instructions: list[Instruction]) -> None:
    """Make a classic BPF program the filter of any socket. Raises OSError."""
    buffer = ctypes.create_string_buffer(pack(instructions))
    # struct sock_fprog {unsigned short len; struct sock_filter *filter}
    head = struct.pack("@HP", len(instructions), ctypes.addressof(buffer))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, head)
