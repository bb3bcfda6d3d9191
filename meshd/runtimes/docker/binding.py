"""Maps Docker networks to meshd networks.

Docker sends a network's options only when it creates the network, so the mapping is stored on this host's
disk. With ``-o network=NAME``, the Docker network maps to that network. Otherwise it maps to the network with
the same subnets, which is created if no host has done so yet. If two hosts create such a network
concurrently, both use the one with the lower id once gossip has spread the two records.

This module never calls Docker, because Docker is blocked waiting for the answer.
"""

import ipaddress
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec
import trio

from meshd import shell
from meshd.core.state.addresses.layout import AddressLayout, Prefix, parse_address
from meshd.core.state.addresses.singles import grant_index_of, index_or_hash, pseudo_network_id
from meshd.core.state.networks import encrypted
from meshd.core.state.networks.docker import (
    LABEL,
    NAMES_LABEL,
    SHORT_ID,
    CreateArguments,
    check_settings_match,
    read,
    record_id,
)
from meshd.core.state.networks.lan import needs_ip_range, parent_of, subnets_without_range
from meshd.core.state.networks.pools import choose_ipv4_subnet, choose_ipv6_subnet
from meshd.core.state.networks.request import NetworkRequest, taken_prefixes
from meshd.core.state.networks.retired import all_subnets
from meshd.errors import BadRequest, Conflict, MeshdError, NotFound
from meshd.features.endpoints import reserved
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.detach import detach
from meshd.features.networks import networks, twins
from meshd.features.networks.ensure import creation_lock
from meshd.features.networks.removal import remove_network
from meshd.features.networks.restrictions import restrictions_of
from meshd.features.networks.update import accept_clear_text
from meshd.model import DockerNetwork, EndpointId, Item, Key, Kind, NetworkId, Subnet, Version
from meshd.runtimes.docker.ownership import OWNER
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.clusterlock import ClusterLock
from meshd.system.agent.tables import Tables


def attachment_owner(docker_network: str, docker_endpoint: str = "") -> str:
    """Return the string that identifies a Docker endpoint in its attachment record (Attachment.owner).

    Without ``docker_endpoint``, the result is the prefix that all endpoints of the Docker network share.
    """
    return f"{OWNER}/{docker_network}/{docker_endpoint}"


def endpoint_of(tables: Tables, docker_network: str, docker_endpoint: str) -> EndpointId | None:
    """Find an endpoint by Docker's ids."""
    return next(
        iter(tables.attachments.by_runtime_owner(attachment_owner(docker_network, docker_endpoint))), None
    )


def _binding_record_key(docker_id: str) -> Key:
    return Key(Kind.DOCKER_NETWORK, record_id(docker_id))


def binding_of(tables: Tables, docker_id: str) -> DockerNetwork | None:
    """Return this host's record of a Docker network, or None."""
    item = tables.store.get(*_binding_record_key(docker_id))
    return item.body if item is not None and isinstance(item.body, DockerNetwork) else None


def all_bindings(tables: Tables) -> list[DockerNetwork]:
    """Return this host's records of Docker networks."""
    items = tables.store.live(Kind.DOCKER_NETWORK)
    return [item.body for item in items if isinstance(item.body, DockerNetwork)]


def bound_networks(tables: Tables) -> frozenset[str]:
    """Return Docker's ids of the networks that map to meshd's."""
    return frozenset(each.docker_id for each in all_bindings(tables))


def bindings_to(tables: Tables, network: NetworkId, *, settled: bool = False) -> list[DockerNetwork]:
    """Return this host's Docker networks that map to a network.

    ``settled`` omits those that may have its subnet by chance, as their names are unchecked (kept.py).
    """
    return [
        each
        for each in all_bindings(tables)
        if (to := existing_network(tables, each.docker_id)) and to.id == network
        if not (settled and each.request and each.docker_name is None and docker_names(tables, network))
    ]


def docker_names(tables: Tables, network: NetworkId) -> list[str]:
    """Return the names that a network has had in Docker, if it was created for Docker."""
    return tables.networks[network].labels.get(NAMES_LABEL, "").split()


def networks_using_meshd_ipam(tables: Tables, network: bytes | None = None) -> frozenset[str]:
    """Return the Docker networks whose addresses meshd assigns: all, or those that map to ``network``."""
    found = bindings_to(tables, network) if network else all_bindings(tables)
    return frozenset(each.docker_id for each in found if each.ours)


def network_of(tables: Tables, docker_id: str) -> Item | None:
    """Return the network that a Docker network maps to, or None if the caller must recreate it.

    None means that the network was created for Docker and has since been removed. If a network chosen with
    ``-o network=NAME`` was removed, a new one with the same name, subnets and gateways takes its place.
    Raises NotFound if there is none, or if this host has no record of the Docker network.
    """
    binding = binding_of(tables, docker_id)
    short_id = docker_id[:SHORT_ID]
    if binding is None:
        raise NotFound(
            f"meshd has no record of Docker network {short_id}: "
            "meshd's state on this host was lost, or restored from a backup",
            f"docker network rm {short_id}, then recreate it",
        )
    if binding.request:
        return _find_matching_network(tables, binding)
    for item in networks.live(tables):
        if item.id == binding.network:
            return item
    for item in networks.live(tables):
        facts = networks.settings_from_record(item)
        if facts.name == binding.name and _has_subnets(item, binding.subnets):
            if binding.internal and not facts.internal:
                raise NotFound(
                    f"network {binding.name} was removed, and the new one is not internal, but this Docker "
                    "network is",
                    "to replace the Docker network, run: meshctl docker sync",
                )
            return item
    if twins.merge_target(tables, binding.network) is not None:
        raise NotFound(
            f"network {binding.name} was created twice, and the one that remains has other subnets",
            f"docker network rm {short_id}, then {shell.meshctl('docker', 'create', binding.name)}",
        )
    needed = " and ".join(f"subnet {each.cidr} (gateway {each.gateway or 'any'})" for each in binding.subnets)
    if tables.networks.named(binding.name) is not None:
        raise NotFound(
            f"network {binding.name} was removed, and the new one does not fit this Docker network, "
            f"which has {needed}",
            "to replace the Docker network, run: meshctl docker sync",
        )
    raise NotFound(
        f"network {binding.name}, which backs this Docker network, was removed",
        f"create it again with {needed}, or run: docker network rm {short_id}",
    )


def _has_subnets(item: Item, subnets: Sequence[Subnet]) -> bool:
    """Return whether a network has these subnets, with the same gateways where Docker specifies any."""
    there = {subnet.cidr: subnet.gateway for subnet in all_subnets(networks.settings_from_record(item))}
    return all(subnet.cidr in there and subnet.gateway in ("", there[subnet.cidr]) for subnet in subnets)


async def ensure_bound_network(cluster: Cluster, cluster_lock: ClusterLock, docker_id: str) -> Item:
    """Return the network that a Docker network maps to, recreating it if necessary.

    Raises the errors of ``network_of`` and networks.create_network.
    """
    if (item := network_of(cluster, docker_id)) is not None:
        return item
    async with cluster.locks.docker_network_lock:
        if (binding := binding_of(cluster, docker_id)) is not None:
            asked = stored_request(binding)
            if needs_ip_range(asked.driver, asked.mode):  # up to 0.2.2314, the range was optional
                whole = subnets_without_range(asked.subnets, asked.ip_range)
                asked = msgspec.structs.replace(asked, ip_range=asked.ip_range + whole)
            async with creation_lock(cluster_lock, asked, " ".join(sorted(asked.subnets))):
                item = network_of(cluster, docker_id) or await networks.create_network(cluster, asked)
    if item is None:
        raise NotFound(f"Docker network {docker_id[:SHORT_ID]} was removed in the meantime")
    return item


def stored_request(binding: DockerNetwork) -> NetworkRequest:
    """Return the stored request from which the meshd network can be recreated.

    Raises Conflict if a newer version of meshd stored the request and this version cannot read it.
    """
    try:
        return msgspec.json.decode(binding.request, type=NetworkRequest)
    except msgspec.ValidationError as error:
        raise Conflict(
            f"network {binding.name} no longer exists, and this version of meshd cannot recreate it: {error}",
            f"docker network rm {binding.docker_id[:SHORT_ID]}, then recreate it",
        ) from None


async def remember_encryption(cluster: Cluster, network: bytes) -> None:
    """Add a network's encryption to the stored requests, so that it is never recreated in clear text.

    Raises Unavailable (disk), or the error of ``stored_request``.
    """
    async with cluster.locks.docker_network_lock:
        for binding in all_bindings(cluster):
            # An unused Docker network may yet turn out to belong to a kept network (kept.py).
            is_unmatched = binding.docker_name is None and not cluster.has_containers(network, cluster.me)
            if not binding.request or is_unmatched:
                continue
            bound = _find_matching_network(cluster, binding)
            asked = stored_request(binding)
            if bound and bound.id == network and asked.options.get(encrypted.OPTION) != "yes":
                asked.options[encrypted.OPTION] = "yes"
                request = msgspec.json.encode(asked).decode()
                await write_binding(cluster, msgspec.structs.replace(binding, request=request))


async def find_or_recreate_by_subnet(
    cluster: Cluster, cluster_lock: ClusterLock, cidr: str, chosen: NetworkId = b""
) -> Item | None:
    """Return the network of an IPAM pool with the subnet ``cidr``, or None if no network has that subnet.

    ``chosen`` is the network that ``--ipam-opt network=NAME`` named when the pool was requested. Without it,
    or once it is gone, the pool follows its Docker network, so that both drivers use the same network. If
    this host has no record of the Docker network, the subnet decides, as in ``rebuild_binding``. Raises the
    errors of ``ensure_bound_network``.
    """
    if chosen in cluster.networks:
        return networks.get_live_network(cluster, chosen)
    candidates = [each for each in all_bindings(cluster) if any(one.cidr == cidr for one in each.subnets)]
    for network in (chosen, b""):  # b"" is the network of a Docker network that maps by its subnets
        for binding in candidates:
            if binding.network == network:
                return await ensure_bound_network(cluster, cluster_lock, binding.docker_id)
    return network_that_left(cluster, cidr) or find_network_by_subnets(cluster, [cidr])


def free_prefix(cluster: Cluster, v6: bool, draw: bytes) -> Prefix:
    """Pick an unused prefix by the random bytes ``draw``. Raises Unavailable."""
    taken = taken_prefixes(cluster.claims, cluster.hosts.values())
    pools = cluster.settings.pools
    if v6:
        return choose_ipv6_subnet(draw, "overlay", pools.v6, cluster.secret, taken)
    return choose_ipv4_subnet(draw, "overlay", pools.v4, taken)


def network_that_left(tables: Tables, cidr: str) -> Item | None:
    """Return the network that has retired a subnet, if one of its Docker networks here has that subnet."""
    for each in all_bindings(tables):
        to = existing_network(tables, each.docker_id)
        retired = {one.cidr for one in networks.settings_from_record(to).retired} if to else set()
        if cidr in retired.intersection(one.cidr for one in each.subnets):
            return to
    return None


def find_network_by_subnets(tables: Tables, cidrs: Sequence[str]) -> Item | None:
    """Find the network that has these subnets, possibly among others.

    Raises Conflict if the matching networks have different parent interfaces, because Docker does not say
    which LAN it means.
    """
    found = _networks_with_subnets(tables, cidrs)
    if len({parent_of(networks.settings_from_record(item)) for item in found}) > 1:
        names = sorted(networks.settings_from_record(item).name for item in found)
        option = f"network={names[0]}"
        raise Conflict(
            f"networks {' and '.join(names)} have subnet {cidrs[0]}; nothing was created",
            f"choose one with {shell.meshctl('docker', 'create', names[0])}, "
            f"or pass {shell.quote_command('-o', option, '--ipam-opt', option)} to docker network create",
        )
    return found[0] if found else None


def _find_matching_network(tables: Tables, binding: DockerNetwork) -> Item | None:
    """Find the meshd network that has a Docker network's subnets and parent interface."""
    parent = msgspec.json.decode(binding.request, type=dict[str, Any]).get("parent")
    found = _networks_with_subnets(tables, [subnet.cidr for subnet in binding.subnets])
    moved = [
        item
        for item in networks.live(tables)
        if networks.settings_from_record(item).retired and _has_subnets(item, binding.subnets)
    ]
    if moved:
        # Another network may have taken the old subnets. The name tells them apart, unless another host has
        # recreated the network under its own.
        found = sorted(
            moved + found, key=lambda item: networks.settings_from_record(item).name != binding.name
        )
    return next((item for item in found if parent_of(networks.settings_from_record(item)) == parent), None)


def _networks_with_subnets(tables: Tables, cidrs: Sequence[str]) -> list[Item]:
    """List the networks that have these subnets, sorted by id but with those used on this host first.

    There can be several if hosts created them during a partition.
    """
    found = [
        item
        for item in networks.live(tables)
        if cidrs and {*cidrs} <= {subnet.cidr for subnet in networks.settings_from_record(item).subnets}
    ]
    return sorted(found, key=lambda item: (not tables.endpoints.count_by_host(item.id)[tables.me], item.id))


async def bind_docker_network(
    endpoint_ctx: EndpointContext, cluster_lock: ClusterLock, wanted: CreateArguments
) -> Item:
    """Find or create the network for a new Docker network, and store the mapping. Idempotent.

    Raises BadRequest, NotFound, Conflict or Unavailable, with nothing changed.
    """
    cluster = endpoint_ctx.cluster
    async with cluster.locks.docker_network_lock:
        if (item := existing_network(cluster, wanted.docker_id)) is not None:
            return item
        if (name := wanted.options.get("network")) is not None:
            for other in sorted(wanted.options.keys() - {"network"}):
                what = f"option {other[:80]} does not apply to network {name[:80]}, which already exists"
                raise BadRequest(what, "omit it; -o network= is the only option needed")
            item = networks.find_by_name_or_id(cluster, name)
            check_settings_match(networks.settings_from_record(item), wanted)
            await _store_binding(endpoint_ctx, wanted, item, "")
            return item
        asked = read(wanted)
        async with creation_lock(cluster_lock, asked, " ".join(sorted(asked.subnets))):
            there = find_network_by_subnets(cluster, asked.subnets)
            if there is not None:
                check_settings_match(networks.settings_from_record(there), wanted)
                if asked.options.get(encrypted.OPTION) == "no":
                    await accept_clear_text(cluster, there)
            elif needs_ip_range(asked.driver, asked.mode) and not wanted.ours:
                raise BadRequest(
                    "a new LAN network needs an --ip-range, which Docker's own IPAM does not pass on",
                    "add --ipam-driver meshd (in Compose: ipam.driver), and an --ip-range outside the "
                    "router's DHCP pool in which no machine has a fixed address",
                    unchanged=True,
                )
            item = there or await networks.create_network(cluster, asked)
        facts = networks.settings_from_record(item)
        if needs_ip_range(asked.driver, asked.mode):  # so that this host recreates it with the same range
            subnets = [*map(ipaddress.ip_network, asked.subnets)]
            ranges = (
                text for text in facts.ip_range if any(map(ipaddress.ip_network(text).overlaps, subnets))
            )
            asked = msgspec.structs.replace(asked, ip_range=tuple(ranges))
        try:
            await _store_binding(endpoint_ctx, wanted, item, msgspec.json.encode(asked).decode())
        except BaseException:
            if there is None:
                with trio.CancelScope(shield=True):
                    await remove_network(cluster, item.id.hex())
            raise
        return item


async def rebuild_binding(cluster: Cluster, docker_id: str, ip: str) -> None:
    """Rebuild the lost record of a Docker network, if exactly one network contains the address ``ip``.

    Raises BadRequest, Unavailable (disk).
    """
    if not ip or binding_of(cluster, docker_id) is not None:
        return
    address = parse_address(ip)
    found = [
        DockerNetwork(docker_id, id_, facts.name, facts.subnets)
        for id_, facts in cluster.networks.items()
        if any(address in ipaddress.ip_network(subnet.cidr) for subnet in facts.subnets)
    ]
    if len(found) == 1:
        await cluster.writer.commit(
            [Item(*_binding_record_key(docker_id), Version(0, 0, cluster.me), found[0])]
        )


def existing_network(tables: Tables, docker_id: str) -> Item | None:
    """Return the network that a Docker network maps to, or None if there is none."""
    try:
        return network_of(tables, docker_id)
    except NotFound:
        return None


async def _store_binding(
    endpoint_ctx: EndpointContext, wanted: CreateArguments, item: Item, request: str
) -> None:
    cluster = endpoint_ctx.cluster
    facts = networks.settings_from_record(item)
    layout = AddressLayout.of(item)
    kept = [parse_address(ip).packed for ip in wanted.aux if layout.why_reserved(ip) is None]
    for ip in kept:
        if not reserved.find_reservations(cluster.locks, item.id, (ip,)):
            await reserved.reserve_address(endpoint_ctx, item, ipaddress.ip_network(ip), ip)
    aux = tuple(sorted({index_or_hash(layout, ip) for ip in kept}))
    subnets = wanted.subnets or facts.subnets
    network = b"" if request else item.id
    binding = DockerNetwork(
        wanted.docker_id,
        network,
        facts.name,
        subnets,
        request,
        aux,
        wanted.ours,
        tuple(kept),
        wanted.internal,
    )
    await write_binding(cluster, binding)
    _keep_aux_addresses(endpoint_ctx, binding, item)


async def write_binding(cluster: Cluster, binding: DockerNetwork) -> None:
    """Store the record of a Docker network. Raises Unavailable (disk)."""
    key = _binding_record_key(binding.docker_id)
    before = cluster.store.get(*key)
    counter = before.version.counter + 1 if before is not None else 0
    await cluster.writer.commit([Item(*key, Version(0, counter, cluster.me), binding)])


def reserve_aux_addresses(tables: Tables, binding: DockerNetwork) -> None:
    """Reserve the addresses that Docker keeps for uses other than containers (--aux-address)."""
    item = existing_network(tables, binding.docker_id)
    if item is None:
        return
    layout = AddressLayout.of(item)
    singles = pseudo_network_id(item.id)
    kept = [(item.id, index, index) for index in binding.aux]
    kept += [(singles, grant_index_of(ip), index_or_hash(layout, ip)) for ip in binding.aux_ips]
    for network, place, index in kept:
        if not tables.usage.of(network).holders.get(place):
            tables.usage.reserve(network, place, _aux_id(binding.docker_id, index))


async def move_aux_addresses(endpoint_ctx: EndpointContext, item: Item) -> None:
    """Reserve the auxiliary addresses of the Docker networks for which ``item`` has replaced another network.

    This host must first obtain each address, or another host could assign it. An address that cannot be
    obtained does not keep a container from starting.
    """
    cluster = endpoint_ctx.cluster
    for binding in all_bindings(cluster):
        if not binding.aux_ips or binding.network in (b"", item.id):
            continue
        if existing_network(cluster, binding.docker_id) == item:
            for ip in binding.aux_ips:
                with suppress(MeshdError):  # usually because an earlier call has reserved it
                    await reserved.reserve_address(endpoint_ctx, item, ipaddress.ip_network(ip), ip)
            _keep_aux_addresses(endpoint_ctx, binding, item)


def _keep_aux_addresses(endpoint_ctx: EndpointContext, binding: DockerNetwork, item: Item) -> None:
    """Replace the temporary reservations of the auxiliary addresses by lasting ones."""
    for ip in binding.aux_ips:
        reserved.release_address(endpoint_ctx.cluster, endpoint_ctx.adoption, item.id, ip)
    reserve_aux_addresses(endpoint_ctx.cluster, binding)


def reserve_all_aux_addresses(tables: Tables) -> None:
    """Reserve the auxiliary addresses of every Docker network. Call once, at start."""
    for binding in all_bindings(tables):
        reserve_aux_addresses(tables, binding)


def _aux_id(docker_id: str, index: int) -> bytes:
    return record_id(f"aux {docker_id} {index}")


async def unbind(endpoint_ctx: EndpointContext, docker_id: str) -> None:
    """Delete the record of a Docker network, and detach any endpoints that Docker left on it.

    A network that was created for Docker is removed too, unless it has restrictions (kept.py) or endpoints on
    other hosts. Raises Unavailable (disk).
    """
    cluster = endpoint_ctx.cluster
    async with cluster.locks.docker_network_lock:
        binding = binding_of(cluster, docker_id)
        if binding is None:
            return
        mine = attachment_owner(docker_id)
        for id_ in [e for e, attachment in cluster.attachments.items() if attachment.owner.startswith(mine)]:
            await detach(endpoint_ctx, id_, force=True)
        for index in binding.aux:
            cluster.usage.unreserve(_aux_id(docker_id, index))
        await cluster.writer.commit([], [_binding_record_key(docker_id)])
        if binding.request:
            await _remove_bound_network(cluster, binding)


async def _remove_bound_network(cluster: Cluster, binding: DockerNetwork) -> None:
    """Remove the meshd network that a Docker network maps to, if any host created it for Docker.

    If Docker on another host still has a network that maps to it, the next container there recreates the
    meshd network.
    """
    item = _find_matching_network(cluster, binding)
    if (
        item is None
        or LABEL not in networks.settings_from_record(item).labels
        or restrictions_of(cluster, item.id)
    ):
        return
    if all(existing_network(cluster, other.docker_id) != item for other in all_bindings(cluster)):
        # The removal fails while other hosts have endpoints on the meshd network. The last host to delete its
        # Docker network then removes the meshd network.
        with suppress(MeshdError):
            await remove_network(cluster, item.id.hex())
