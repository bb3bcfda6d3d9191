"""How often the other end of a narrow path is asked to measure it, which costs that host a dozen large packets."""

from meshd.core.node.pathmtu import MeasuredPath
from meshd.core.state.networks.request import NetworkRequest
from meshd.features.hosts.mtuwatch import MtuWatch
from meshd.features.networks.networks import create_network
from tests.support.world import World


async def test_the_other_end_is_asked_seldom_until_the_path_changes():
    world, watch, asked = World(2), MtuWatch(), []
    host, other = world.hosts
    await create_network(host, NetworkRequest("blue"))
    began = world.time
    host.tasks.background = lambda *_: asked.append(world.time - began)
    for second in range(0, 1000, 10):
        world.time = began + second
        host.node.paths[other.me] = MeasuredPath(other.me, 1400 if second < 800 else 1300, 1500)
        watch.check(host)
    assert asked == [0, 60, 660, 860]
