"""One attempt to open a direct path between two hosts behind NAT (hole punching). No I/O.

The hosts exchange offers through their relay, and then send probes to each other's router. The probes leave
from WireGuard's port (relays/directrules.py). So they open and test the very flow that WireGuard will use,
while its traffic stays on the relay.
"""

from collections.abc import Iterator
from typing import NamedTuple

from meshd.messages import DirectAck, DirectOffer, DirectProbe
from meshd.model import Address, HostId

# The TTLs of the first probes, which expire on the way. They open this side's routers before any packet
# reaches the other side's. A Linux router that gets the peer's packet first may record it as a connection to
# itself, and then gives this host's flow another port.
OPENING_TTLS = (2, 3, 4, 5, 6)
TTL = 64
STEP_S = 0.25
OFFER_S = 3.0  # how long an offer is repeated
ATTEMPT_S = 6.0  # how long the probes go on; enough for three round trips over satellite links


class Outgoing(NamedTuple):
    """A message about a direct path, which is sent in a datagram of its own."""

    peer: HostId
    message: DirectOffer | DirectProbe | DirectAck
    to: Address
    ttl: int = 0  # if not 0, the datagram leaves from WireGuard's port with this TTL, and is not fragmented
    size: int = 0  # if not 0, the probe is padded to an IP packet of this size


class DirectPath(NamedTuple):
    """A path that WireGuard can use to reach a peer behind another NAT router."""

    address: Address  # where the peer's router receives its WireGuard packets
    mtu: int
    fragments: bool  # whether IP fragments are expected to pass
    lost: bool = False  # it has stopped answering, and is kept because the relay does not work either


class Attempt:
    """This host's side of an attempt. ``offer`` is the one that it sends."""

    def __init__(self, peer: HostId, offer: DirectOffer, nonce: int, now: float) -> None:
        self._peer = peer
        self._offer = offer
        self._nonce = nonce  # of the small probes; the full-size ones have the next number
        self._step = 0
        self._delivers_full_size = False
        self._receives_full_size = False
        self.path = DirectPath(Address.unpack(*offer.receiver), offer.mtu, offer.fragments)
        self.until = now + OFFER_S
        self.is_accepted = False  # the peer's offer has arrived
        self.is_open = False  # a small probe has been answered

    @property
    def is_proven(self) -> bool:
        """Whether full-size packets have crossed the path in both directions."""
        return self._delivers_full_size and self._receives_full_size

    def step(self, relayed: Address) -> Iterator[Outgoing]:
        """Yield the messages to send now. Call every STEP_S, with the peer's address at the relay."""
        is_opening = self._step < len(OPENING_TTLS)
        if is_opening:
            yield Outgoing(self._peer, self._offer, relayed)
        if not self.is_accepted:
            return
        if not self.is_open:
            ttl = OPENING_TTLS[self._step] if is_opening else TTL
            yield Outgoing(self._peer, DirectProbe(self._nonce), self.path.address, ttl)
        elif not self._delivers_full_size:
            yield Outgoing(self._peer, DirectProbe(self._nonce + 1), self.path.address, TTL, self.path.mtu)
        self._step += 1

    def note_offer(self, offer: DirectOffer, now: float) -> None:
        """Process the peer's offer. The path must carry what the narrower of the two lines does."""
        if not self.is_accepted:
            self.is_accepted = True
            self.until = now + ATTEMPT_S
            self.path = self.path._replace(
                mtu=min(self.path.mtu, offer.mtu), fragments=self.path.fragments and offer.fragments
            )

    def note_probe(self, probe: DirectProbe, source: Address) -> None:
        """Process the peer's probe."""
        if not self.is_open and source.host == self.path.address.host:
            # The peer's router may pick a new port for each destination. That port is only tried next,
            # because anyone on the way can send a copy of the probe.
            self.path = self.path._replace(address=source)
            self._receives_full_size = False
        if probe.padding and source == self.path.address:
            self._receives_full_size = True

    def note_ack(self, ack: DirectAck, source: Address) -> None:
        """Process the peer's answer. It counts only if it comes from the address that was probed."""
        if source == self.path.address:
            self.is_open |= ack.nonce == self._nonce
            self._delivers_full_size |= ack.nonce == self._nonce + 1
