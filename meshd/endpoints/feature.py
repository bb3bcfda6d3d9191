"""Endpoints: their API routes, and the jobs that release, adopt and update them."""

from functools import partial

from meshd.alarms import Alarm
from meshd.config import UNDERLAY_CHECK_S
from meshd.endpoints import hostaccess, inherited, reserved, staleflows, views
from meshd.endpoints.abandoned import Abandoned
from meshd.endpoints.adopt import adopt
from meshd.endpoints.adoption import Adoption
from meshd.endpoints.adoption_alarms import cut_off
from meshd.endpoints.detach import release_vanished
from meshd.endpoints.limits import NeighbourWatch
from meshd.endpoints.orphans import PARENT_GONE, Orphans
from meshd.endpoints.propagation import Propagation
from meshd.endpoints.routes import ROUTES
from meshd.endpoints.shadowed import SHADOWED, shadowed
from meshd.endpoints.voided import Voided
from meshd.feature import Feature
from meshd.messages import RowsAsk, RowsTold
from meshd.model import Endpoint, Kind, Network, NetworkId
from meshd.networks.removal import on_endpoint_gone
from meshd.node.core import ROLLED_BACK
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks, Job
from meshd.runtime.reports import DevicesCutOff
from meshd.state.networks.kubernetes import is_kubernetes
from meshd.state.store import Change


def _hooks(cluster: Cluster) -> Hooks:
    reach, abandoned, orphans = Propagation(cluster), Abandoned(cluster), Orphans()
    adoption, voided, flows = Adoption(), Voided(cluster), staleflows.StaleFlows(cluster)

    def alarm_raised(alarm: Alarm) -> None:
        adoption.lost_state |= alarm.kind is ROLLED_BACK

    def network_changed(change: Change) -> None:
        if any(isinstance(each, Network) and is_kubernetes(each) for each in (change.body, change.former)):
            cluster.background(hostaccess.follow, cluster, change.key.id)

    def endpoint_changed(change: Change) -> None:
        flows.changed(change)
        if change.body is None and isinstance(change.former, Endpoint):
            cluster.background(_endpoint_gone, cluster, change.former.network)

    async def check_orphans() -> None:
        cluster.alarms.update(PARENT_GONE, await orphans.look(cluster))

    async def check_sockets() -> None:
        cluster.alarms.update(SHADOWED, await shadowed(cluster))

    async def recover() -> None:
        # First rewrite the records of running endpoints that this host's floor has voided. Otherwise adoption
        # would treat those records as lost.
        await voided.revive()
        await adopt(cluster)

    return Hooks(
        parts=[reach, adoption, voided, flows, views.Listings(partial(views.endpoints, cluster))],
        on_record={
            Kind.NETWORK: network_changed,
            Kind.LOCAL_NETWORK: network_changed,
            Kind.ENDPOINT: endpoint_changed,
            Kind.LOCAL_ENDPOINT: endpoint_changed,
        },
        on_event={Alarm: alarm_raised, DevicesCutOff: lambda event: cut_off(cluster, event.devices)},
        on_message={RowsAsk: partial(cluster.background, reach.asked), RowsTold: reach.told},
        jobs=[
            Job(lambda: release_vanished(cluster, cluster.reconciler.vanished(cluster.now()))),
            Job(abandoned.release),
            Job(flows.delete, every_s=staleflows.EVERY_S),
            Job(check_orphans),
            Job(partial(inherited.refresh_all, cluster)),
            Job(lambda: reserved.expire(cluster, cluster.now())),
            Job(recover, needs_sync=True),
            Job(cluster.collect_tombstones),
            Job(NeighbourWatch(cluster).check, every_s=UNDERLAY_CHECK_S),
            Job(check_sockets, every_s=UNDERLAY_CHECK_S),
            Job(partial(hostaccess.keep_all, cluster)),
        ],
    )


async def _endpoint_gone(cluster: Cluster, network: NetworkId) -> None:
    """Clean up a network after one of its endpoints was deleted.

    If the network has no endpoints left, this finishes its pending removal. If it has no local containers
    left, this releases this host's --host-access endpoint, except on a Kubernetes network.
    """
    await on_endpoint_gone(cluster, network)
    item = cluster.store.get(Kind.NETWORK, network)
    if item is not None and not item.dead:
        cluster.background(hostaccess.keep, cluster, item)


FEATURE = Feature(_hooks, ROUTES)
