"""A fake WireGuard device and a sample tunnel."""

from meshd.core.plan import tunnel
from meshd.core.plan.tunnel import ROUTES, ActualPeerState, ActualTunnelState
from meshd.model import HostFacts

ME, PEER, THIRD = b"\xaa" * 16, b"\xbb" * 16, b"\xcc" * 16
MARK = "0badcafe"


def facts(letter, last):
    return HostFacts(letter, bytes((192, 0, 2, last)), 4789, 1500, tunnel=letter.encode() * 32, tunnel_port=9)


HOSTS = {ME: facts("a", 1), PEER: facts("b", 2)}
WANT = tunnel.desired_tunnel(ME, b"a" * 32, 9, MARK, HOSTS)


class FakeWireguard:
    def __init__(self):
        self.seen, self.refuses, self.looks, self.removed, self.barred = ActualTunnelState(), None, 0, 0, 0
        self.diverted, self.former = "", []

    def former_devices(self, mark, me):
        return self.former

    def delete_devices(self, indexes):
        self.former = [index for index in self.former if index not in indexes]

    def kind(self, name):
        return "kernel"

    def look(self, want):
        self.looks += 1
        return self.seen

    def bar(self, want):
        self.barred += 1

    def detour(self, want):
        return self.diverted

    def apply(self, want, steps):
        if self.refuses:
            raise self.refuses
        peers = dict(self.seen.peers)
        for key, peer in steps.peers.items():
            peers[key] = ActualPeerState(peer.address, peer.endpoint, peer.port, peer.keepalive, 1.0)
        for key in steps.removed:
            del peers[key]
        self.seen = ActualTunnelState(want.device, frozenset(ROUTES), peers)

    def remove(self, name, sink, prefix):
        assert (name, sink, prefix) == (WANT.name, WANT.sink, WANT.prefix)
        self.removed += 1
        self.seen = ActualTunnelState()
