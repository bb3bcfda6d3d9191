"""The 24-byte header of every datagram and stream greeting.

    version 1 | type 1 | key id 2 | destination tag 4 | source tag 4 | session tag 4 | counter 8

Fields are big-endian. The last 12 bytes are the GCM nonce, and all 24 are authenticated. The tags are derived
from the session, so they link the packets of one run of a daemon but reveal nothing else about the host.
"""

import enum
import hashlib
import struct

from meshd.config import HEADER_BYTES
from meshd.model import SessionId

VERSION = 0x51
TAG_SIZE = 4
DST_TAG_OFFSET = 4
NOBODY = bytes(TAG_SIZE)
"""The header's destination tag if the receiver's session is not known yet, as at the start of a handshake."""

PREFIX = struct.Struct(">BBH")
"""The header's first three fields: wire version, type and ring key id."""

SOURCE = slice(8, 16)
"""The header bytes (source tag and session tag) by which the receiver looks up the sender's session."""

NONCE = slice(12, HEADER_BYTES)
NONCE_BYTES = 12
COUNTER = slice(16, HEADER_BYTES)
COUNTER_BYTES = 8


class PayloadType(enum.IntEnum):
    """The type of the payload. Datagrams and streams use distinct types, so they cannot be confused."""

    DATA = 1
    HELLO = 2
    HELLO_ACK = 3
    WHO = 4
    STREAM_HELLO = 5
    STREAM_ANSWER = 6
    KEY_ASK = 7
    JOIN_ASK = 8
    KEY_GIVE = 9


def session_header_tags(session: SessionId) -> bytes:
    """Return the two 4-byte values (source tag, session tag) that identify a session in a datagram header.

    Datagrams to that session carry its source tag as their destination tag. So a receiver that cannot decrypt
    a datagram can still address a WHO ("unknown session") reply to the sender.
    """
    tags = hashlib.sha256(b"meshd/1 tags" + session).digest()[:8]
    if tags[:TAG_SIZE] == NOBODY:  # 0 is reserved for an unknown receiver
        return b"\x00\x00\x00\x01" + tags[TAG_SIZE:]
    return tags
