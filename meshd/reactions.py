"""Dispatches the gossip core's events to the features."""

import structlog

from meshd.addresses.block_requests import Asks
from meshd.addresses.confirmations import Holds
from meshd.dns.server import Resolver
from meshd.docker.containernames import ContainerNames, is_dockers
from meshd.endpoints import hostaccess
from meshd.endpoints.adopt import Adoption
from meshd.endpoints.propagation import Reach
from meshd.hosts import admission_checks, duplicate_id, invitations, leave, operators
from meshd.hosts.checksums import Offload
from meshd.hosts.mtuwatch import MtuWatch
from meshd.model import Attachment, Endpoint, Forgotten, Key, Kind, Network, NetworkId
from meshd.networks.removal import keep_if_in_use, on_endpoint_gone
from meshd.node import (
    BlockAnswered,
    BlockAsked,
    Changed,
    FetchWanted,
    HeldTold,
    HoldAsked,
    JoinAsked,
    NodeEvent,
    PathChanged,
    Refused,
    Renewed,
    RingChanged,
    RowsAsked,
    RowsHeard,
    StreamProbeWanted,
    SyncWanted,
)
from meshd.plan.source_routing import leads_out
from meshd.runtime.cluster import Cluster
from meshd.state.networks.kubernetes import is_kubernetes
from meshd.swim import events as swim

log = structlog.get_logger()


def equip(cluster: Cluster) -> None:
    """Create the cluster's stateful features."""
    cluster.holds = Holds(cluster.me, cluster.grants)
    cluster.adoption = Adoption()
    cluster.asks = Asks(cluster)
    cluster.reach = Reach(cluster)
    cluster.mtu = MtuWatch()
    cluster.offload = Offload()
    cluster.dns = Resolver(cluster)
    cluster.container_names = ContainerNames(cluster)


def react(cluster: Cluster, event: NodeEvent) -> None:
    """Pass an event to the features that handle it. The cluster has already applied the event."""
    match event:
        case Changed():
            _changed(cluster, event)
        case SyncWanted():
            cluster.spawn(cluster.streams.sync, event.peer, event.address)
        case FetchWanted():
            cluster.spawn(cluster.streams.fetch, event.peer, event.address, event.keys)
        case StreamProbeWanted():
            cluster.spawn(cluster.streams.probe, event.peer, event.address, event.nonce)
        case BlockAsked():
            cluster.spawn(cluster.asks.answer, event.peer, event.ask)
        case BlockAnswered():
            cluster.asks.answered(event.peer, event.answer)
        case HoldAsked():
            cluster.background(cluster.asks.vouch, event.peer, event.hold)
        case HeldTold():
            cluster.asks.held(event.peer, event.held)
        case RowsAsked():
            cluster.background(cluster.reach.asked, event.peer, event.ask)
        case RowsHeard():
            cluster.reach.told(event.peer, event.told)
        case PathChanged():
            cluster.mtu.look(cluster)
        case RingChanged():
            cluster.background(cluster.ring_file.keep, cluster)
            if admission_checks.REFUSED in cluster.alarms:
                admission_checks.look(cluster)
            if event.rotated and len(event.ring.keys) == 1:  # an expelled host may hold a stream open
                cluster.streams.drop()
            if event.rotated:
                cluster.events.publish("key-rotated", key=f"{event.ring.primary.id:04x}")
        case JoinAsked():
            cluster.background(invitations.admit, cluster, event)
        case Refused():
            admission_checks.look(cluster)
        case Renewed():
            cluster.streams.drop()
            cluster.eventlog.renewed(event.why)
        case swim.Cloned():
            duplicate_id.found(cluster, event)
        case _:
            cluster.eventlog.membership(event)
            if isinstance(event, swim.MemberAlive | swim.MemberFailed):
                cluster.age_rows()
                cluster.dns.forget()
                if admission_checks.REFUSED in cluster.alarms:
                    admission_checks.look(cluster)


def _changed(cluster: Cluster, event: Changed) -> None:
    """React to a record that was added, changed or deleted."""
    change = event.change
    item = change.item if change.item is not None and not change.item.dead else None
    before = change.before if change.before is not None and not change.before.dead else None
    body, former = item and item.body, before and before.body
    if isinstance(body, Forgotten) and change.key.id == cluster.me and change.before is None:
        cluster.background(leave.end_forgotten, cluster, body)
    if isinstance(former, Network) and before is not None and change.item is not None and item is None:
        cluster.background(keep_if_in_use, cluster, before)
    if any(isinstance(each, Network) and is_kubernetes(each) for each in (body, former)):
        cluster.background(hostaccess.follow, cluster, change.key.id)
    if isinstance(body, Network) and not leads_out(body):
        cluster.dns.check_redirect()
    if isinstance(former, Endpoint) and item is None:
        cluster.background(_endpoint_gone, cluster, former.network)
    if change.key.kind in (Kind.ENDPOINT, Kind.LOCAL_ENDPOINT):
        cluster.dns.changed(change.key.id, former if isinstance(former, Endpoint) else None)
    elif change.key.kind in (Kind.NETWORK, Kind.LOCAL_NETWORK, Kind.ATTACHMENT, Kind.RECORD):
        cluster.dns.forget()
    if change.key.kind == Kind.HOST and not cluster.operator:
        cluster.background(operators.learn_operator, cluster)
    if isinstance(body, Attachment) and is_dockers(body):
        cluster.container_names.wanted.set()
    if change.key == Key(Kind.HOST, cluster.me) and event.source is not None:
        cluster.background(cluster.uphold_facts)


async def _endpoint_gone(cluster: Cluster, network: NetworkId) -> None:
    """Finish removing a network that waited for its last endpoint, or else update host access to it."""
    await on_endpoint_gone(cluster, network)
    item = cluster.store.get(Kind.NETWORK, network)
    if item is not None and not item.dead:
        cluster.background(hostaccess.keep, cluster, item)
