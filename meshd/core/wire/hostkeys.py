"""The per-host keys, and the operator's key that signs expulsions.

A host key is an X25519 private key (RFC 7748): 32 random bytes, stored with the host's identity. Two hosts
that know each other's public keys share a secret that no other host can compute, even with the ring keys.

The operator's key is an Ed25519 key (RFC 8032), derived from a code that no host stores. Hosts know only the
public key.
"""

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from meshd.core.wire.keys import derive
from meshd.model import HostId


def public_key(secret: bytes) -> bytes:
    """Return the public half of a host's key."""
    return X25519PrivateKey.from_private_bytes(secret).public_key().public_bytes_raw()


def derive_pairwise_key(secret: bytes, others: bytes, ids: tuple[HostId, HostId]) -> bytes:
    """Return a key that only two hosts can derive, which encrypts one host's ring key requests to the other.

    ``others`` is the other host's public key, and ``ids`` is (requester, responder). Raises ValueError if
    ``others`` is not a valid key.
    """
    shared = X25519PrivateKey.from_private_bytes(secret).exchange(X25519PublicKey.from_public_bytes(others))
    return derive(shared, None, b"meshd/1 pair", ids)


def wireguard_private_key(secret: bytes) -> bytes:
    """Derive the host's private WireGuard key.

    It differs from the host key because any process with CAP_NET_ADMIN can read it from the kernel.
    """
    return derive(secret, None, b"meshd/1 wireguard", ())


def expulsion_text_to_sign(cluster: bytes, host: HostId, number: int) -> bytes:
    """Return the text that the operator signs to expel ``host``, as the cluster's ``number``-th expulsion."""
    return b"meshd/1 expel" + cluster + host + number.to_bytes(8, "big")


def verify_signature(operator: bytes, signature: bytes, text: bytes) -> bool:
    """Return whether ``signature`` is a valid signature of ``text`` under the public key ``operator``."""
    try:
        Ed25519PublicKey.from_public_bytes(operator).verify(signature, text)
    except (InvalidSignature, ValueError):
        return False
    return True
