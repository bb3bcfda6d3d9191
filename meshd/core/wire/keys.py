"""Parses and formats the keyring, and derives all keys from it (HKDF-SHA256, RFC 5869).

A ring key is 32 random bytes. Its id is 16 random bits rather than a hash, so that it reveals nothing about
the key. The key schedule:

    data     salt = sender's session,               info = "meshd/1 data" sender's id
    hello    salt = -,                              info = "meshd/1 hello" sender's source tag
    stream   salt = both sessions, both challenges, info = "meshd/1 stream" direction, both ids
    cluster  salt = -,                              info = "meshd/1 cluster"

No I/O. No error message or repr in this module shows a secret.
"""

import base64
from collections.abc import Iterable

import msgspec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from meshd.core.wire.errors import WireError
from meshd.errors import ConfigError
from meshd.model import HostId, SessionId
from meshd.text import replace_ascii_lookalikes

RING_KEYS_MAX = 16  # the most keys in a keyring, to keep lookups short; a key rotation needs 3

SECRET_BYTES = 32
KEY_ID_DIGITS = 4
AROUND = " \t\"'`<>,;."


class RingKey(msgspec.Struct, frozen=True):
    """A ring key (a secret that all members share) and its id."""

    id: int
    secret: bytes

    def __repr__(self) -> str:
        return f"RingKey({self.id:04x})"


class Keyring(msgspec.Struct, frozen=True):
    """The ring keys that this host accepts. The host encrypts with the first key, called the primary."""

    keys: tuple[RingKey, ...]

    def __post_init__(self) -> None:
        if not self.keys:
            raise ValueError("a keyring has at least one key")

    @property
    def primary(self) -> RingKey:
        """The key to send with."""
        return self.keys[0]

    def get(self, key_id: int) -> RingKey | None:
        """Return the key with this id."""
        return next((key for key in self.keys if key.id == key_id), None)

    def key_of(self, sealed: bytes) -> RingKey:
        """Return the ring key whose id is in the header of ``sealed``. Raises WireError if it is unknown."""
        if (key := self.get(int.from_bytes(sealed[2:4], "big"))) is None:
            raise WireError("unknown-key")
        return key


def parse_keyring(text: str, source: str) -> Keyring:
    """Parse a keyring file with one ``KEYID:BASE64`` per line. The first key is the primary.

    ``#`` starts a comment. Quotes, commas and invisible characters around a pasted key are ignored. Raises
    ConfigError, which gives the file and line number but never quotes the content.
    """
    lines: dict[int, int] = {}  # the line number of each key id
    found: list[RingKey] = []
    for number, line in enumerate(text.splitlines(), start=1):
        words = replace_ascii_lookalikes(line).partition("#")[0].strip(AROUND)
        if not words:
            continue
        where = f"{source}: line {number}"
        key = _parse_line(words, where)
        if key.id in lines:
            raise ConfigError(f"{where}: key id {key.id:04x} is already on line {lines[key.id]}")
        if any(key.secret == other.secret for other in found):
            raise ConfigError(f"{where}: the same key is already on the ring under another id")
        lines[key.id] = number
        found.append(key)
    if not found:
        hint = "create a key with meshctl init, or get the cluster's key with meshctl join TOKEN"
        raise ConfigError(f"{source}: no key", hint)
    if len(found) > RING_KEYS_MAX:
        raise ConfigError(f"{source}: {len(found)} keys; at most {RING_KEYS_MAX} are allowed")
    return Keyring(tuple(found))


def _parse_line(words: str, where: str) -> RingKey:
    digits, colon, encoded = map(str.strip, words.partition(":"))
    if not colon:
        raise ConfigError(f"{where}: not KEYID:BASE64, e.g. {0x3F2A:04x}:{'A' * 43}=")
    if len(digits) != KEY_ID_DIGITS or not set(digits) <= set("0123456789abcdefABCDEF"):
        raise ConfigError(f"{where}: the key id is not {KEY_ID_DIGITS} hexadecimal digits")
    try:
        secret = base64.b64decode(encoded, validate=True)
    except ValueError:
        raise ConfigError(f"{where}: the text after the key id is not base64") from None
    if len(secret) != SECRET_BYTES:
        raise ConfigError(f"{where}: the key has {len(secret)} bytes; it must have {SECRET_BYTES}")
    return RingKey(int(digits, 16), secret)


def format_key(key: RingKey) -> str:
    """Format a key as in the keyring file and in tokens, without a newline. The result is a secret."""
    return f"{key.id:04x}:{base64.b64encode(key.secret).decode()}"


def format_keyring(ring: Keyring) -> str:
    """Return the text that parse_keyring reads. The result is a secret."""
    return "".join(f"{format_key(key)}\n" for key in ring.keys)


def derive_datagram_key(key: RingKey, session: SessionId, sender: HostId) -> bytes:
    """Derive the key for all datagrams that ``sender`` encrypts in one session.

    The session is 128 random bits chosen at each start, so a nonce counter that starts at 0 never repeats
    under one key, whatever happens to the clock or the disk.
    """
    return derive(key.secret, session, b"meshd/1 data", (sender,))


def hello_key(key: RingKey, source_tag: bytes) -> bytes:
    """Derive the key for one session's handshake datagrams. ``source_tag`` is from their header.

    Each session has its own key, because random nonces are safe for only 2**32 uses of a key (NIST SP
    800-38D, 8.3). Outsiders can provoke WHOs, so a key shared by all hosts could reach that limit within
    days.
    """
    return derive(key.secret, None, b"meshd/1 hello", (source_tag,))


def stream_keys(
    key: RingKey,
    ids: tuple[HostId, HostId],
    sessions: tuple[SessionId, SessionId],
    challenges: tuple[bytes, bytes],
) -> tuple[bytes, bytes]:
    """Derive a TCP stream's two keys: (initiator to responder, responder to initiator).

    Each tuple argument is (initiator's, responder's).
    """
    salt = b"".join((*sessions, *challenges))
    return (
        derive(key.secret, salt, b"meshd/1 stream initiator", ids),
        derive(key.secret, salt, b"meshd/1 stream responder", ids),
    )


def derive_digest_key(key: RingKey) -> bytes:
    """Derive the 32-byte key of the anti-entropy digests from the cluster's first ring key.

    It is stored on disk, because the digests must not change when that key is rotated.
    """
    return derive(key.secret, None, b"meshd/1 cluster", ())


def derive(secret: bytes, salt: bytes | None, purpose: bytes, names: Iterable[bytes]) -> bytes:
    """Derive a key for one ``purpose``.

    Different arguments never yield the same HKDF input, because ``names`` have a fixed size for each
    purpose, and no purpose is a prefix of another.
    """
    info = b"".join((purpose, *names))
    return HKDF(algorithm=SHA256(), length=SECRET_BYTES, salt=salt, info=info).derive(secret)
