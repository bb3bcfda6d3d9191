"""Two hosts in memory with one endpoint each, for tests that trace the path between them."""

import trio

from meshd.core.state.networks.request import NetworkRequest
from meshd.features.diagnose.evidence.evidence_request import EvidenceRequest
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import create_network
from tests.support.cluster import BOOT
from tests.support.world import attach
from tests.unit.features.diagnose.asking import connected, ends

WATCH = "0123abcd"


class Measure:
    """A path's width is known ``takes_s`` after the datagrams that measure it were sent."""

    def __init__(self, host):
        self.takes_s, self.wanted, self.known = 0.2, [], {}
        self._pump, host.gossip.pump = host.gossip.pump, self.pump
        host.node.measure_path = lambda other, _now: self.wanted.append(other)
        host.node.measuring = lambda other: trio.current_time() < self.known[other]
        host.node.known_path_mtu = lambda other: 0 if host.node.measuring(other) else 1400

    def pump(self):
        self._pump()
        self.known = dict.fromkeys(self.wanted, trio.current_time() + self.takes_s)


async def web_and_db(subnet="10.1.0.0/20", ips=("10.1.0.2", "10.1.0.3"), **network):
    """Return two hosts, and the question about the path from web on the first to db on the second."""
    hosts = connected(2)
    blue = await create_network(hosts[0], NetworkRequest("blue", subnets=(subnet,), **network))
    for host, name, ip in zip(hosts, ("web", "db"), ips, strict=True):
        await attach(host, AttachRequest("blue", Netns(7, BOOT), name=name, ips=(ip,)))
        host.kernel.far_end, host.measure = {}.get, Measure(host)
    found = await ends(hosts[0], "web", "db")
    return *hosts, EvidenceRequest((found.source, found.target), blue.id.hex(), WATCH)
