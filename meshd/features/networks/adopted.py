"""Rebuilds lost network records from the kernel's state (plan/recovered.py), and restores their names."""

import ipaddress
from collections.abc import Mapping
from itertools import zip_longest
from typing import Any

import msgspec
import structlog

from meshd.config import Settings
from meshd.core.plan import recovered
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.networks import encrypted
from meshd.core.state.networks.claims import NetworkResourceIndex
from meshd.core.state.networks.encap import is_too_large_for_wireguard
from meshd.core.state.networks.matching import differences
from meshd.core.state.networks.request import NetworkRequest, plan_network
from meshd.core.state.networks.retired import all_subnets
from meshd.core.state.networks.subnets import parse_subnets
from meshd.errors import Conflict, MeshdError
from meshd.features.networks import networks, update
from meshd.features.networks.grant_requests import GrantRequests
from meshd.features.networks.sites import plain_overlay_sites
from meshd.model import Item, Network, NetworkId, text_id
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

log = structlog.get_logger()


async def adopt_networks(
    cluster: Cluster, grant_requests: GrantRequests, found: Mapping[NetworkId, Network], *, alone: bool
) -> list[NetworkId]:
    """Write records for the networks and subnets in ``found`` that have none. Return the new networks' ids.

    ``alone`` means that the cluster has no other hosts. If it is false, only host-local ``bridge`` networks
    are rebuilt, because another host may already own a cluster-wide network's addresses, which could then be
    assigned twice. Raises Unavailable on a disk error.
    """
    mine = {id_: network for id_, network in found.items() if alone or network.driver == "bridge"}
    new = {
        id_: network
        for id_, network in mine.items()
        if all(cluster.store.get(kind, id_) is None for kind in networks.KINDS)
    }
    plain = [id_ for id_, network in new.items() if _may_be_default(cluster.settings, network)]
    if len(plain) == 1 and cluster.networks.named(networks.DEFAULT_BRIDGE) is None:
        new[plain[0]] = msgspec.structs.replace(new[plain[0]], name=networks.DEFAULT_BRIDGE)
    for id_, network in new.items():
        if encrypted.is_encrypted(network) and is_too_large_for_wireguard(
            network.mtu, cluster.hosts.values()
        ):
            network = msgspec.structs.replace(network, oversized=True)
        await cluster.writer.commit(networks.record_and_initial_grants(cluster, id_, network))
        log.warning(
            "network adopted from the kernel's state: no record of it was found",
            network=network.name,
            id=text_id(id_),
        )
    for id_ in mine.keys() & cluster.networks.keys():
        await _add_kernel_subnets(cluster, grant_requests, id_, mine[id_])
    return [*new]


def _may_be_default(settings: Settings, network: Network) -> bool:
    """Return whether a network looks like the default bridge that the daemon creates."""
    if network.driver != "bridge" or network.internal or network.options or len(network.subnets) > 1:
        return False
    prefix = ipaddress.ip_network(network.subnets[0].cidr)
    return any(prefix.overlaps(ipaddress.ip_network(pool)) for pool in settings.pools.v4)


async def _add_kernel_subnets(
    cluster: Cluster, grant_requests: GrantRequests, id_: NetworkId, found: Network
) -> None:
    """Add to a network's record the subnets that only the kernel has. No other host may know the network."""
    has = {subnet.cidr for subnet in all_subnets(cluster.networks[id_])}
    lacking = [subnet for subnet in found.subnets if subnet.cidr not in has]
    families = ([subnet for subnet in lacking if (":" in subnet.cidr) == six] for six in (False, True))
    for pair in zip_longest(*families):
        subnets = [subnet for subnet in pair if subnet is not None]
        prefixes = parse_subnets([subnet.cidr for subnet in subnets])
        try:
            await update.add(
                cluster,
                grant_requests,
                networks.get_live_network(cluster, id_),
                prefixes,
                tuple(s.gateway for s in subnets),
                alone=True,
            )
        except MeshdError as error:
            log.warning("subnet not adopted", subnet=subnets[0].cidr, error=error.what)


async def restore_name(cluster: Cluster, request: NetworkRequest) -> Item | None:
    """Give the requested name to a network whose record was rebuilt from the kernel, and return the network.

    Returns None if ``find_unnamed_network`` finds no such network. Raises BadRequest, Conflict listing the
    differences from the request, or Unavailable on a disk error.
    """
    async with cluster.locks.network_create_lock:
        if (item := find_unnamed_network(cluster, request)) is None:
            return None
        await cluster.writer.commit(
            [update.build_updated_record(cluster, item, **lost_fields_from_request(cluster, item, request))]
        )
        return networks.get_live_network(cluster, item.id)


def find_unnamed_network(tables: Tables, request: NetworkRequest) -> Item | None:
    """Return the rebuilt network that still lacks its name and has one of the request's subnets."""
    for id_ in networks.nameless_networks(tables):
        cidrs = {subnet.cidr for subnet in tables.networks[id_].subnets}
        if not cidrs.isdisjoint(map(str, parse_subnets(request.subnets))):
            return networks.get_live_network(tables, id_)
    return None


def lost_fields_from_request(cluster: Cluster, item: Item, request: NetworkRequest) -> dict[str, Any]:
    """Return the name and the other fields that a rebuilt network's record lacks, as the request has them.

    Raises BadRequest, or Conflict if the request contradicts the record.
    """
    there = networks.settings_from_record(item)
    others = NetworkResourceIndex(each for each in cluster.claims.items() if each[0] != item.id)
    planned = plan_network(
        request, item.id, creator=cluster.me, created_ms=0, networks=others, hosts=cluster.hosts,
        pools=cluster.settings.pools, secret=cluster.secret, sites=plain_overlay_sites(cluster),
    )  # fmt: skip
    options = {key: value for key, value in request.options.items() if key != encrypted.OPTION}
    told = {
        "name": planned.name, "labels": there.labels | planned.labels, "ip_range": planned.ip_range,
        "exclude": planned.exclude, "options": there.options | options,
    }  # fmt: skip
    if planned.clear_text == encrypted.CHOSEN:
        told["clear_text"] = encrypted.CHOSEN
    named = msgspec.structs.replace(there, **told)
    differing = differences(named, request)
    if differing:
        what = (
            f"network {recovered.placeholder_name(item.id)} already has that subnet, "
            "with different settings: "
            f"{'; '.join(differing.values())}"
        )
        raise Conflict(what, "request the same settings, or choose another subnet", unchanged=True)
    AddressLayout.build(item.id, named)
    return told
