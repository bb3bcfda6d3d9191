"""Signs and verifies the records that need a host's signature (model.SIGNED).

    proof = signer's public key 32 | stamp 0 or 8 | Ed25519 signature 64

A proof has no stamp if the signer made the change itself. It has one if the signer vouches for another host,
for example by signing a record that arrived unsigned. The stamp is a hash of the rolls that the signer knew.
A proof verifies without any other record. node/authority.py decides whether its signer is trusted.
"""

from typing import Any, NamedTuple

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshd.core.wire.hostkeys import verify_signature
from meshd.core.wire.items import item_to_plain_list
from meshd.core.wire.keys import derive
from meshd.core.wire.pack import pack
from meshd.model import Item

KEY_BYTES = 32
STAMP_BYTES = 8
SIGNATURE_BYTES = 64


class VerifiedSigner(NamedTuple):
    """Who made a record's valid signature, and which rolls that signer knew."""

    signer: bytes
    # Hash of the rolls that the signer knew, if it signed on another host's behalf; otherwise b"".
    stamp: bytes


class Signer:
    """A host's signing key, which is derived from its host key."""

    def __init__(self, secret: bytes) -> None:
        self._key = Ed25519PrivateKey.from_private_bytes(derive(secret, None, b"meshd/1 signing", ()))
        self.public = self._key.public_key().public_bytes_raw()

    def sign(self, item: Item, stamp: bytes = b"") -> Item:
        """Return ``item`` signed by this host. Any earlier signature is replaced."""
        return _with_signature(item, self.public + stamp + self._key.sign(_bytes_to_sign(item, stamp)))


def verify_record_signature(item: Item) -> VerifiedSigner | None:
    """Verify a record's signature and return the signer, or None if it is missing or does not match.

    A mismatch is normal: an earlier version of meshd keeps the old signature when it updates a record.
    """
    proof: bytes = getattr(item.body, "proof", b"")
    signer = proof[:KEY_BYTES]
    stamp = proof[KEY_BYTES:-SIGNATURE_BYTES]
    if len(stamp) not in (0, STAMP_BYTES) or not verify_signature(
        signer, proof[-SIGNATURE_BYTES:], _bytes_to_sign(item, stamp)
    ):
        return None
    return VerifiedSigner(signer, stamp)


def unsigned_content(item: Item) -> bytes:
    """Encode a record without its signature, in a form that is the same in all versions of meshd.

    Empty fields at the end of the body are omitted. Otherwise a later version, which fills in its new fields
    when it reads the record, would encode it differently. New fields must therefore have empty defaults.
    """
    fields = item_to_plain_list(_with_signature(item, b""))
    body = fields[-1]
    while body and not body[-1]:
        body.pop()
    return pack(fields)


def _bytes_to_sign(item: Item, stamp: bytes) -> bytes:
    return b"meshd/1 record" + bytes([len(stamp)]) + stamp + unsigned_content(item)


def _with_signature(item: Item, proof: bytes) -> Item:
    body: Any = item.body
    return msgspec.structs.replace(item, body=msgspec.structs.replace(body, proof=proof))
