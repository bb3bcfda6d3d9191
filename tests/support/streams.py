"""The identities and keyring of two hosts that talk over streams."""

from meshd.core.wire.keys import Keyring, RingKey
from meshd.system.agent.streams import PeerStreamManager

RING = Keyring((RingKey(1, b"k" * 32),))
A, B = b"a" * 16, b"b" * 16


def streams_at(gossip, channel, listener, answer):
    """Return PeerStreamManager that connect from the listener's address, and directly to the address that they are given."""
    here = listener.socket.getsockname()[0]
    return PeerStreamManager(gossip, channel, listener, answer, lambda _, address: (here, address))
