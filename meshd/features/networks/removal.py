"""Removes networks without a coordinator: the host that removes a network writes its tombstone.

Another host may have attached an endpoint at the same moment. That host restores the network's record with a
higher version, marked ``removing``, so that the network accepts no new endpoints. Each host that sees the
network's last endpoint disappear then writes a new tombstone. The restored record and the tombstones are
computed from the records that they replace, so hosts that act concurrently write identical ones.

A network that was merged into its twin (twins.py) is restored without the mark, because no operator asked for
its removal.

The endpoints that connect the hosts themselves to a Kubernetes network do not prevent its removal. Each host
releases its endpoint when it learns of the removal (endpoints/hostaccess.py), so a host that is down does not
block the removal.
"""

from collections import Counter
from collections.abc import Iterable

import msgspec

from meshd import shell
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state import edits
from meshd.core.state.edits import ROUND
from meshd.core.state.networks.kubernetes import is_kubernetes
from meshd.core.state.networks.request import BUILTIN_NAMES
from meshd.core.state.networks.retired import all_subnets
from meshd.errors import BadRequest, InUse
from meshd.features.networks import networks
from meshd.model import EndpointId, HostId, Item, Network, NetworkId, Removed, Version, text_first
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables


async def remove_network(cluster: Cluster, name_or_id: str, *, into: NetworkId = b"") -> Item:
    """Remove a network without endpoints. Raises NotFound, BadRequest, or Conflict naming its users.

    ``into`` is the twin that takes over the network's policy and services.
    """
    if name_or_id in BUILTIN_NAMES:
        raise BadRequest(f"network {name_or_id} cannot be removed: it always exists")
    async with cluster.locks.network_create_lock:
        item = networks.find_by_name_or_id(cluster, name_or_id)
        name = networks.settings_from_record(item).name
        if networks.is_host_local(item) and name in BUILTIN_NAMES:
            raise BadRequest(f"network {name} cannot be removed: it always exists")
        users = blocking_endpoints(cluster, item, cluster.endpoints.on(item.id))
        if users:
            by_host = Counter(cluster.endpoints[id_].host for id_ in users)
            total = len(users)
            told = _describe_hosts_using(cluster, by_host)
            what = f"network {name} has {total} endpoint{'s' if total > 1 else ''}, on {told}"
            hint = f"detach them first; {shell.meshctl('endpoint', 'ls', '--network', name)} lists them"
            if not cluster.has_containers(item.id):
                what = f"network {name} is still attached to {cluster.host_names(by_host)}"
                hint = f"there, run: {shell.meshctl('detach', name, '--host')}"
            raise InUse(what, hint, users)
        tombstone = (
            _build_tombstone(item) if networks.is_host_local(item) else _removal_tombstone(cluster, item)
        )
        if into:
            networks.get_live_network(cluster, into)  # raises if the twin was removed meanwhile
            # The body differs from that of a concurrent removal, so the version must differ too.
            version = Version(0, tombstone.version.counter + 1, cluster.me)
            body = Removed(name, into=into, seen=getattr(tombstone.body, "seen", ()))
            tombstone = msgspec.structs.replace(tombstone, version=version, body=body)
        with cluster.locks.closing(item.id, name):
            await cluster.writer.commit([tombstone])
    return item


def blocking_endpoints(tables: Tables, network: Item, endpoints: Iterable[EndpointId]) -> list[EndpointId]:
    """Return those of a network's endpoints that keep it from being removed."""
    if not is_kubernetes(networks.settings_from_record(network)):
        return list(endpoints)
    return [id_ for id_ in endpoints if kind_of(tables.endpoints[id_]) is not EndpointKind.HOST]


def _describe_hosts_using(tables: Tables, using: Counter[HostId]) -> str:
    """Describe the hosts that use a network, those with the most endpoints first."""
    most = sorted((-count, tables.host_name(host)) for host, count in using.items())
    return text_first([f"{name} ({-count})" for count, name in most])


def _removal_tombstone(tables: Tables, item: Item) -> Item:
    """Build the tombstone for an operator's removal or a merge. It shows which edits this host knew."""
    stored = (each for kind in edits.CONTENTS for each in tables.store.all(kind))
    contents = [each for each in stored if getattr(each.body, "network", None) == item.id]
    tombstone = msgspec.structs.replace(
        _build_tombstone(item), version=edits.network_removal_version(item, tables.me)
    )
    return edits.tombstone_with_ancestry([item, *contents], tombstone)


def _build_tombstone(item: Item) -> Item:
    """Build a live network's tombstone, which is the same on every host and outranks concurrent updates."""
    version = edits.network_removal_version(item, item.version.writer)
    return Item(item.kind, item.id, version, Removed(networks.settings_from_record(item).name), dead=True)


async def keep_if_in_use(cluster: Cluster, before: Item) -> bool:
    """Restore a removed network if this host has an endpoint on it. Return True if it did.

    Call when a tombstone has replaced the network's live record ``before``.
    """
    now = cluster.store.get(before.kind, before.id)
    if now is None or not now.dead or not isinstance(before.body, Network):
        return False
    if not blocking_endpoints(cluster, before, cluster.endpoints.at(before.id, cluster.me)):
        return False
    # Copy the record's update count into the new version, so that if several hosts restore the network, the
    # most recently updated copy wins.
    updates = before.version.counter % ROUND
    version = Version(0, now.version.counter // ROUND * ROUND + ROUND + updates, before.version.writer)
    # Subnets that were added later are stored in grants, so keep them out of the network's record.
    added = {subnet for grant in cluster.grants.opened(before.id) for subnet in grant.opens}
    subnets = tuple(subnet for subnet in all_subnets(before.body) if subnet not in added)
    merged = isinstance(now.body, Removed) and bool(now.body.into)
    kept = msgspec.structs.replace(before.body, subnets=subnets, removing=before.body.removing or not merged)
    if not kept.removing:  # differ from the record of an earlier version, which sets the mark regardless
        version = version._replace(counter=version.counter + 1)
    await _commit_removal_record(cluster, msgspec.structs.replace(before, version=version, body=kept))
    return True


async def on_endpoint_gone(cluster: Cluster, network: NetworkId) -> None:
    """Finish a network's pending removal if no endpoints are left. Call when an endpoint is deleted."""
    for item in (cluster.store.get(kind, network) for kind in networks.KINDS):
        removing = item is not None and isinstance(item.body, Network) and item.body.removing
        if item is not None and removing and not cluster.endpoints.count_by_host(network):
            await _commit_removal_record(cluster, _build_tombstone(item))


async def _commit_removal_record(cluster: Cluster, item: Item) -> None:
    """Commit a record that continues another host's removal of a network: a restored network or a tombstone.

    It is signed on behalf of the removing host, so that it is withdrawn together with the removal if that
    host turns out to have been expelled.
    """
    await cluster.writer.commit([cluster.node.authority.countersign(item)])


async def finish_removals(cluster: Cluster) -> None:
    """Finish the pending removal of every network that has no endpoints left. Call periodically."""
    for id_ in [id_ for id_, network in cluster.networks.items() if network.removing]:
        await on_endpoint_gone(cluster, id_)
