"""Refuses to start if the crypto libraries withhold an algorithm that meshd needs, as in FIPS mode.

The algorithms are part of the wire and disk formats, so there is no substitute. This module tries each
algorithm instead of reading the kernel's FIPS flag, because distributions differ in what the flag disables.
"""

import hashlib
from collections.abc import Callable

from meshd.errors import Unavailable

_KEY = bytes(range(32))


def _try_blake2b() -> object:
    return hashlib.blake2b(key=_KEY, digest_size=8, person=b"meshd").digest()


def _try_x25519() -> object:
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey  # noqa: PLC0415

    key = X25519PrivateKey.from_private_bytes(_KEY)
    return key.exchange(key.public_key())


def _try_ed25519() -> object:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey  # noqa: PLC0415

    return Ed25519PrivateKey.from_private_bytes(_KEY).sign(b"")


ALGORITHMS: dict[str, Callable[[], object]] = {
    "BLAKE2b": _try_blake2b,
    "X25519": _try_x25519,
    "Ed25519": _try_ed25519,
}


def require_crypto_algorithms() -> None:
    """Raise Unavailable if a cryptographic algorithm that meshd needs does not work."""
    for name, attempt in ALGORITHMS.items():
        try:
            attempt()
        except ImportError:
            raise
        except Exception:  # TypeError, ValueError or the library's own, depending on the distribution
            raise Unavailable(
                f"meshd needs {name}, which this host's crypto library refuses: FIPS mode is not supported"
            ) from None
