"""The ids (nsids) by which this network namespace refers to others.

With CAP_NET_ADMIN and a namespace's id, the daemon can list that namespace's devices without entering it."""

import contextlib
import os
import struct
from pathlib import Path

from meshd.errors import KernelError
from meshd.system.kernel.devices import lanlinks, linkdump
from meshd.system.kernel.netlink import frames, netlink

RTM_NEWNSID, RTM_GETNSID = 88, 90
NETNSA_NSID, NETNSA_PID, NETNSA_FD = 1, 2, 3
NAMED = Path("/run/netns")
_RTGENMSG = struct.Struct("4x")  # struct rtgenmsg: the address family, padded
_S32 = struct.Struct("=i")


def assigned_nsids(link: netlink.Netlink) -> list[int]:
    """Return every namespace id (nsid) that our network namespace has assigned. Raises KernelError."""
    return [nsid for nsid in _parse_nsids(link.dump(_encode_rtgen_request(RTM_GETNSID))) if nsid >= 0]


def read_namespace_devices(link: netlink.Netlink, nsid: int) -> list[linkdump.LinkInfo]:
    """Read the devices of another namespace.

    Return [] if that namespace was just destroyed, or belongs to another user namespace.
    """
    try:
        return linkdump.read(link, lanlinks.get_in_namespace(0, nsid))
    except KernelError:
        return []


def own_nsid(link: netlink.Netlink) -> int:
    """Return the nsid by which this namespace refers to itself.

    The kernel assigns this id the first time that we dump a device in another namespace whose veth peer or
    parent is in our namespace.
    """
    with link.namespace() as fd:
        return _query_nsid(link, frames.pack_s32(NETNSA_FD, fd))


def nsid_of_process(link: netlink.Netlink, pid: int) -> int:
    """Return the id of a process's namespace, or a negative number if it has none. Raises KernelError."""
    return _query_nsid(link, frames.pack_s32(NETNSA_PID, pid))


def assign_to_named_namespaces(link: netlink.Netlink) -> None:
    """Give an id to each namespace in /run/netns that lacks one.

    The kernel assigns an id when a device moves to a namespace, but not when a device is created there."""
    any_id = frames.pack_s32(NETNSA_NSID, -1)
    for path in NAMED.glob("*"):
        with contextlib.suppress(OSError), open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            which = frames.pack_s32(NETNSA_FD, file.fileno())
            # This fails harmlessly if the namespace already has an id.
            link.transact([_encode_rtgen_request(RTM_NEWNSID, which + any_id)])


def _query_nsid(link: netlink.Netlink, which: bytes) -> int:
    (answer,) = link.get([_encode_rtgen_request(RTM_GETNSID, which)])
    if isinstance(answer, KernelError):
        raise answer
    return _parse_nsids([answer])[0]


def _encode_rtgen_request(kind: int, attributes: bytes = b"") -> bytes:
    return frames.pack_request(kind, 0, _RTGENMSG.pack() + attributes)


def _parse_nsids(chunks: list[bytes]) -> list[int]:
    return [_S32.unpack(found[NETNSA_NSID])[0] for _, found in frames.parse(chunks, RTM_NEWNSID, _RTGENMSG)]
