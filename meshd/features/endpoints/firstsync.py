"""Holds an attach back until this host has its cluster's records, so that the network's policy applies to it.

Records arrive in any order. A host that knows a network may still lack that network's isolations.
"""

import math

import trio

from meshd.core.swim.members import State
from meshd.errors import Unavailable
from meshd.features.networks import networks, peer_waits
from meshd.model import Item
from meshd.system.agent.cluster import Cluster

FIRST_SYNC_S = 20.0  # less than the 30 s for which Docker waits for a driver
HEARD_S = 30.0  # how long a datagram counts as evidence of a peer whose member record is still missing
AFTER_REBOOT_S = 10.0
STEP_S = 0.02


async def wait_until_attach_allowed(cluster: Cluster, network: Item) -> None:
    """Wait until this host may attach an endpoint to ``network``.

    Raises Unavailable if this host is new and cannot get the cluster's records. A rebooted host waits
    only for hosts that answer, because it must be able to start its containers while the others are off.
    """
    if networks.is_host_local(network):
        return
    if not cluster.node.freshness.lacks_initial_sync:
        await _wait_after_reboot(cluster)
    elif networks.settings_from_record(network).creator != cluster.me:
        await _wait_for_first_sync(cluster, networks.settings_from_record(network).name)


async def _wait_for_first_sync(cluster: Cluster, network: str) -> None:
    node = cluster.node

    def hears_peer() -> bool:
        """The peers' member records may be the last to arrive, so the list of members is not enough."""
        return cluster.clock.now() - node.peers.heard_at < HEARD_S

    def may_sync() -> bool:
        others = node.others()
        return any(each.state != State.FAILED for each in others) if others else hears_peer()

    with trio.move_on_after(FIRST_SYNC_S):
        # The node syncs by itself: when it meets a peer, and again while their digests differ.
        while node.freshness.lacks_initial_sync and may_sync():  # noqa: ASYNC110
            await trio.sleep(STEP_S)
    if node.freshness.lacks_initial_sync and (node.others() or hears_peer()):
        raise Unavailable(
            "this host has not received all of the cluster's records yet, so it may lack the policy of "
            f"{network}; nothing was attached",
            "try again; if that fails, meshctl doctor shows why it cannot sync with the other hosts",
        )


async def _wait_after_reboot(cluster: Cluster) -> None:
    with trio.move_on_after(AFTER_REBOOT_S):
        while cluster.node.agreed_at == -math.inf:
            awaited = await peer_waits.members_to_confirm_state(cluster)
            if cluster.node.peers.heard_at == -math.inf or all(
                member.state != State.ALIVE for member in awaited
            ):
                return
