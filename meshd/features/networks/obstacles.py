"""Asks all hosts what would keep their containers from leaving a subnet that is about to be retired."""

import msgspec

from meshd.core.state.networks.retired import active_subnets
from meshd.errors import Conflict
from meshd.model import Network, NetworkId
from meshd.system.agent import queries
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.query import Query


class Obstacle(msgspec.Struct, frozen=True):
    """Something on a host that a restart does not move. It ``blocks`` if containers would fail to start."""

    what: str
    hint: str
    blocks: bool


# The request is a network's id, and the subnets that will give out its addresses (runtimes/docker/moves.py).
OBSTACLES = Query("move-obstacles", tuple[bytes, list[str]], list[Obstacle])


async def check_obstacles(cluster: Cluster, id_: NetworkId, after: Network) -> list[str]:
    """Raise Conflict if a live host's containers could not start on ``after``. Return warnings."""
    hosts = {cluster.me} if after.driver == "bridge" else {cluster.me, *cluster.remaining()}
    cidrs = [each.cidr for each in active_subnets(after)]
    answers, _ = await queries.query_live_hosts(cluster, hosts, OBSTACLES, (id_, cidrs))
    warnings = []
    for host in sorted(answers, key=cluster.host_name):
        for each in answers[host]:
            what = f"on {cluster.host_name(host)}, {each.what}"
            if each.blocks:
                raise Conflict(what, each.hint, unchanged=True)
            warnings.append(f"{what}; {each.hint}")
    return warnings
