"""Turns outgoing messages and records into encrypted datagrams, and holds them until they are drained."""

from collections import Counter
from collections.abc import Callable, Iterable

from meshd import messages as msg
from meshd.config import HEADER_BYTES, TAG_BYTES
from meshd.core.node.outbox import Outbox
from meshd.core.node.pathmtu import Probe
from meshd.core.node.punch import Outgoing
from meshd.core.wire.codec import encode_item, encode_message, encode_mtu_probe, join_messages
from meshd.core.wire.seal import Sealer
from meshd.model import Address, HostId, Item

ANNOUNCE_ABOVE_BYTES = 1000  # larger records are not gossiped: peers are told to fetch them over TCP
IP_UDP_BYTES = {4: 28, 16: 48}  # size of the IP and UDP headers, by the size of an address


def _plaintext_size(packet_size: int, to: Address) -> int:
    return packet_size - IP_UDP_BYTES[len(to.packed)] - HEADER_BYTES - TAG_BYTES


class Sender:
    """The sending half of a Node.

    ``handshake`` is called with the address of a host whose session is unknown. The datagram for that host
    is dropped.
    """

    def __init__(
        self,
        sealer: Sealer,
        address_of: Callable[[HostId], Address | None],
        handshake: Callable[[Address, float], None],
        counters: Counter[str],
        now: float,
    ) -> None:
        self._sealer = sealer
        self._address_of = address_of
        self._handshake = handshake
        self._counters = counters
        self.outbox = Outbox(now)
        self.datagrams: list[tuple[bytes, Address]] = []
        self.mtu_probes: list[tuple[bytes, Address]] = []
        self.punches: list[tuple[bytes, Address, int]] = []  # each with its TTL

    def send_datagram(self, datagram: bytes, to: Address) -> None:
        """Queue a finished datagram."""
        self.datagrams.append((datagram, to))

    def send_messages(self, to: HostId, messages: Iterable[msg.Message]) -> None:
        """Queue messages, which are not paced."""
        for message in messages:
            self.outbox.queue_urgent(to, encode_message(message))

    def send_record(self, targets: Iterable[HostId], item: Item, *, own: bool = False) -> None:
        """Queue a record, or an announcement of it if it is large. ``own`` gives the record priority."""
        encoded = encode_item(item)
        if len(encoded) <= ANNOUNCE_ABOVE_BYTES:
            self.outbox.queue_record(targets, encoded, own=own)
            return
        announce = encode_message(msg.Announce(stamps=(msg.Stamp(item.kind, item.id, item.version),)))
        for host in targets:
            self.outbox.queue_urgent(host, announce)

    def send_record_at_once(self, host: HostId, item: Item, now: float) -> None:
        """Send one record to a host without pacing, if that host's session is known."""
        if self._sealer.session_of(host) is not None:
            self._seal(host, join_messages([encode_message(msg.News((item,)))]), now)

    def send_to_address(self, host: HostId, message: msg.Message, address: Address, now: float) -> None:
        """Send one message to a host at ``address``, instead of the address that is in use for it."""
        self._seal(host, join_messages([encode_message(message)]), now, address)

    def send_mtu_probe(self, probe: Probe) -> None:
        """Queue an MTU probe, padded so that its IP packet has the probe's size.

        If the peer's session is unknown, nothing is sent. The regular pings will trigger a handshake, and the
        probe is retried.
        """
        address = self._address_of(probe.peer)
        if address is not None and self._sealer.session_of(probe.peer) is not None:
            plaintext = encode_mtu_probe(probe.nonce, _plaintext_size(probe.size, address))
            sealed = self._sealer.seal(probe.peer, plaintext, probe=True)
            (self.datagrams if probe.fragmented else self.mtu_probes).append((sealed, address))

    def send_for_direct_path(self, outgoing: Outgoing) -> None:
        """Queue a message about a direct path. If the peer's session is unknown, nothing is sent."""
        peer, message, to, ttl, size = outgoing
        if self._sealer.session_of(peer) is None:
            return
        if size and isinstance(message, msg.DirectProbe):
            plaintext = encode_mtu_probe(message.nonce, _plaintext_size(size, to), msg.DirectProbe)
        else:
            plaintext = join_messages([encode_message(message)])
        sealed = self._sealer.seal(peer, plaintext, probe=True)
        if ttl:
            self.punches.append((sealed, to, ttl))
        else:
            self.datagrams.append((sealed, to))

    def flush(self, now: float) -> None:
        """Pack the queued messages and records into datagrams, as far as the rate limit allows."""
        for host, plaintext in self.outbox.pack(now):
            self._seal(host, plaintext, now)

    def drop_datagrams(self) -> None:
        """Drop the datagrams that are encrypted but not yet drained."""
        self.datagrams.clear()
        self.mtu_probes.clear()
        self.punches.clear()

    def _seal(self, host: HostId, plaintext: bytes, now: float, address: Address | None = None) -> None:
        address = address or self._address_of(host)
        if address is None:
            self._counters["no address"] += 1
        elif self._sealer.session_of(host) is None:
            self._counters["no session"] += 1
            self._handshake(address, now)
        else:
            self.datagrams.append((self._sealer.seal(host, plaintext), address))
