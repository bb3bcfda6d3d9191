"""The identities and keyring of two hosts that talk over streams."""

from meshd.wire.keys import Keyring, RingKey

RING = Keyring((RingKey(1, b"k" * 32),))
A, B = b"a" * 16, b"b" * 16
