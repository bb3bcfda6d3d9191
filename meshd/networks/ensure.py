"""Creates a network unless it is there already.

A configuration manager asks for it on every host, again and again, and on several at once. state/networks/again.py decides what
counts as the same network.
"""

import trio

from meshd.errors import Conflict
from meshd.model import Item
from meshd.networks import networks
from meshd.networks.adopted import give_name
from meshd.networks.removal import remove_network
from meshd.runtime.cluster import Cluster
from meshd.state.networks.again import differences
from meshd.state.networks.request import BUILTIN_NAMES, NetworkRequest

TWIN_S = 0.1  # a network that another host made at the same moment is known by then: news takes a few ms
YOUNG_MS = 60_000  # one that is older has no such twin; hosts' clocks may be that far apart


async def ensure_network(cluster: Cluster, request: NetworkRequest) -> tuple[Item, bool]:
    """Return the network that is asked for, and whether it is new. Raises as networks.create_network does, and Conflict naming
    how a network of that name differs."""
    there, new = _named(cluster, request.name), False
    if there is None:
        try:
            there, new = await networks.create_network(cluster, request), True
        except Conflict:
            there = _named(cluster, request.name)  # somebody was faster
            if there is None:
                adopted = await give_name(cluster, request)
                if adopted is None:
                    raise
                return adopted, True
    if _may_have_twins(cluster, there):
        await trio.sleep(TWIN_S)
        first = _named(cluster, request.name)
        if first is not None and first.id != there.id and (not new or await _gave_way(cluster, there)):
            there, new = first, False
    differing = [] if new else differences(networks.facts(there), request)
    if differing:
        what = (
            f"network {request.name} exists, and is another one: {'; '.join(differing)}; nothing was changed"
        )
        raise Conflict(what, f"choose another name, or use it: id {there.id.hex()}")
    return there, new


def _may_have_twins(cluster: Cluster, there: Item) -> bool:
    """Tell whether another host may have made a network of that name at the same moment."""
    young = abs(cluster.wall_ms() - networks.facts(there).created_ms) < YOUNG_MS
    return young and not networks.is_local(there) and len(cluster.alive()) > 1


async def _gave_way(cluster: Cluster, made: Item) -> bool:
    """Remove a network that was made here, since another keeps the name; False where it has an endpoint by now."""
    try:
        await remove_network(cluster, made.id.hex())
    except Conflict:
        return False
    return True


def _named(cluster: Cluster, name: str) -> Item | None:
    """Return the network of that name that endpoints can be on; one that always exists is nobody's to make."""
    id_ = None if name in BUILTIN_NAMES else cluster.networks.named(name)
    item = None if id_ is None else networks.by_id(cluster, id_)
    return None if item is None or networks.facts(item).removing else item
