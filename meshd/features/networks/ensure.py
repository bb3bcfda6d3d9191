"""Creates a network unless it already exists.

Configuration management tools request the same network repeatedly, and on several hosts at once.
state/networks/matching.py decides whether an existing network matches the request.
"""

from contextlib import AbstractAsyncContextManager, nullcontext

import trio

from meshd.alarms import AlarmKind
from meshd.core.state.networks import encrypted
from meshd.core.state.networks.matching import differences, encryption_hint
from meshd.core.state.networks.pools import PoolExhausted
from meshd.core.state.networks.request import BUILTIN_NAMES, KIND_OF_DRIVER, NetworkRequest
from meshd.errors import Conflict, NotFound, Unavailable
from meshd.features.networks import networks
from meshd.features.networks.adopted import restore_name
from meshd.features.networks.removal import remove_network
from meshd.features.networks.update import accept_clear_text
from meshd.model import Item, Kind, NetworkId
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.clusterlock import ClusterLock
from meshd.system.agent.tables import Tables

# How long to wait for news that another host created a network of the same name without the lock.
# Gossip takes a few ms.
TWIN_S = 0.1
# Only for a network younger than this does meshd wait for news of another one with the same name. The value
# is generous, to allow for clock skew.
YOUNG_MS = 60_000

NO_BRIDGE = AlarmKind("no-bridge", check="networks")


async def ensure_network(
    cluster: Cluster, cluster_lock: ClusterLock, request: NetworkRequest
) -> tuple[Item, bool]:
    """Return the requested network, and whether it was newly created.

    Raises the errors of networks.create_network, or Conflict listing the differences if a different network
    has that name.
    """
    there = _find_by_name(cluster, request.name)
    new = False
    if there is None:
        try:
            there = await create_under_lock(cluster, cluster_lock, request)
            new = True
        except Conflict:
            there = _find_by_name(cluster, request.name)  # a concurrent request may have created it
            if there is None:
                adopted = await restore_name(cluster, request)
                if adopted is None:
                    raise
                return adopted, True
    if _may_have_duplicates(cluster, there):
        await trio.sleep(TWIN_S)
        first = _find_by_name(cluster, request.name)
        if (
            first is not None
            and first.id != there.id
            and (not new or await _merge_into_earlier(cluster, there, first))
        ):
            there = first
            new = False
    network = networks.settings_from_record(there)
    differing = {} if new else differences(network, request)
    if differing:
        listed = "; ".join(differing.values())
        what = f"network {request.name} already exists with different settings: {listed}"
        hint = f"choose another name, or use the existing network: id {there.id.hex()}"
        raise Conflict(what, encryption_hint(network, request) or hint, unchanged=True)
    if request.options.get(encrypted.OPTION) == "no" and encrypted.is_plain_by_default(network):
        await accept_clear_text(cluster, there)
        there = networks.get_live_network(cluster, there.id)
    return there, new


async def create_under_lock(
    cluster: Cluster, cluster_lock: ClusterLock, request: NetworkRequest, network_id: NetworkId | None = None
) -> Item:
    """Create a network like networks.create_network, after any other host that is creating the same name."""
    async with creation_lock(cluster_lock, request, request.name):
        return await networks.create_network(cluster, request, network_id=network_id)


def creation_lock(
    cluster_lock: ClusterLock, request: NetworkRequest, identity: str
) -> AbstractAsyncContextManager[None]:
    """Return the lock for creating the network that ``identity`` stands for. A bridge network needs none."""
    if KIND_OF_DRIVER.get(request.driver) != Kind.NETWORK:
        return nullcontext()
    return cluster_lock.held(f"network {identity}")


def _may_have_duplicates(cluster: Cluster, there: Item) -> bool:
    """Return whether another host may have created a network with the same name at the same time."""
    young = abs(cluster.clock.wall_ms() - networks.settings_from_record(there).created_ms) < YOUNG_MS
    return young and not networks.is_host_local(there) and len(cluster.alive()) > 1


async def _merge_into_earlier(cluster: Cluster, made: Item, first: Item) -> bool:
    """Merge the network ``made`` into ``first``, which another host created at the same time.

    Returns False, and removes nothing, if ``made`` already has endpoints.
    """
    try:
        await remove_network(cluster, made.id.hex(), into=first.id)
    except (Conflict, NotFound):
        return made.id not in cluster.networks
    return True


def _find_by_name(tables: Tables, name: str) -> Item | None:
    """Return the network with this name, unless it is built in or being removed."""
    id_ = None if name in BUILTIN_NAMES else tables.networks.named(name)
    item = None if id_ is None else networks.get_live_network(tables, id_)
    return None if item is None or networks.settings_from_record(item).removing else item


async def try_ensure_default_bridge(cluster: Cluster) -> None:
    """Create the default bridge network if it is missing.

    If the address pool has no free subnet (for example, because the host has routes to all of it), this only
    raises an alarm. Everything else still works, and a prefix may become free later.
    """
    try:
        await networks.ensure_default_bridge(cluster)
    except Unavailable as error:
        summary = f"there is no network bridge on this host: {error.what}"
        if isinstance(error, PoolExhausted) and error.setting == "pools.v4":
            hint = "add a free range to [pools] v4 in the configuration, then"
            cluster.alarms.report(NO_BRIDGE(summary, hint, remedy="systemctl restart meshd"))
        else:
            cluster.alarms.report(NO_BRIDGE(summary, error.hint))
    else:
        cluster.alarms.clear(NO_BRIDGE)
