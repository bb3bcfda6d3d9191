"""Identifies the client process (peer) of a Unix socket connection, and decides which calls it may make.

The identity comes from the credentials that the kernel recorded at connect(), never from data that the client
sent (snapd CVE-2019-7304).
"""

import array
import errno
import socket
import struct
from typing import NamedTuple

GROUPS_BYTES = 1024  # room for 256 group ids, the largest buffer that Python's getsockopt accepts

_SO_PEERGROUPS = 59
"""The socket option that reads a client's supplementary groups (Linux 4.13, asm-generic/socket.h).

Python's socket module lacks this constant.
"""
_UCRED = struct.Struct("=iII")


class PeerCredentials(NamedTuple):
    """The client process of a Unix socket connection. ``groups`` are its primary and supplementary gids."""

    uid: int
    gid: int
    pid: int
    groups: tuple[int, ...] = ()


def read_peer_credentials(sock: socket.socket) -> PeerCredentials:
    """Read the credentials of the client process (unix(7): SO_PEERCRED).

    A client with more groups than Python can read is treated as having only its primary group. Raises OSError
    if the socket is not a connected Unix socket.
    """
    pid, uid, gid = _UCRED.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
    groups = array.array("I")
    try:
        groups.frombytes(sock.getsockopt(socket.SOL_SOCKET, _SO_PEERGROUPS, GROUPS_BYTES))
    except OSError as error:
        if error.errno not in (errno.ERANGE, errno.EINVAL, errno.ENOPROTOOPT):
            raise
    return PeerCredentials(uid, gid, pid, (gid, *groups))


class AccessPolicy(NamedTuple):
    """The access policy: root and the daemon's user may do everything, and group ``readers`` may read."""

    own_uid: int
    readers: int | None

    def may_change(self, peer: PeerCredentials) -> bool:
        """Return whether the client may call the routes that need root."""
        return peer.uid in (0, self.own_uid)

    def may_use_api(self, peer: PeerCredentials) -> bool:
        """Return whether the client may use the API at all."""
        return self.may_change(peer) or self.readers in (peer.gid, *peer.groups)
