"""A network and an attach request with default values."""

from meshd.core.state.networks.request import NetworkRequest
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import networks
from tests.support.cluster import BOOT


async def made(cluster, name="blue", driver="overlay", subnet="10.1.0.0/24", **kw):
    return await networks.create_network(cluster, NetworkRequest(name, driver, (subnet,), **kw))


def ask(network="blue", cookie=7, ifname="eth0", boot=BOOT, **kw):
    return AttachRequest(network, Netns(cookie, boot, f"/run/netns/{cookie}"), ifname, **kw)
