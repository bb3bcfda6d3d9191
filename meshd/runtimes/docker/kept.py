"""Finds the network that was kept for its restrictions when Docker's network of that name was removed.

Docker picks a subnet before it calls the driver, and reveals the name only afterwards. So each Docker network
is matched once more, by name and before its first container, and the kept network moves to Docker's subnet.
"""

from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_network

from msgspec.structs import replace

from meshd.core.state.addresses.layout import Prefix
from meshd.core.state.networks.docker import LABEL, NAMES_LABEL
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.core.state.networks.matching import differences
from meshd.core.state.networks.request import taken_prefixes
from meshd.core.state.networks.retired import active_subnets
from meshd.errors import Conflict, MeshdError
from meshd.features.networks import networks
from meshd.features.networks.obstacles import OBSTACLES
from meshd.features.networks.removal import remove_network
from meshd.features.networks.restrictions import restrictions_of
from meshd.features.networks.update import NetworkUpdate, update_network
from meshd.features.services import manage
from meshd.features.services.context import ServiceContext
from meshd.model import ID_BYTES, DockerNetwork, NetworkId, Subnet
from meshd.runtimes.docker import binding as docker
from meshd.runtimes.docker.containers.requesters import RequesterIdentifier
from meshd.system.agent.queries import query_live_hosts


class KeptNetworks:
    """Matches Docker's networks with the kept ones."""

    def __init__(self, ctx: ServiceContext, requesters: RequesterIdentifier) -> None:
        self._ctx = ctx
        self._cluster = ctx.cluster
        self._requesters = requesters
        self.offered: set[str] = set()  # former subnets, from RequestPool until CreateNetwork

    def choose_subnet(self, v6: bool) -> Prefix:
        """Choose a subnet for a Docker network whose name is not known yet. Raises Unavailable.

        It may be a kept network's successor, and a network can have only eight subnets in its life. So an
        unused kept network's former subnet comes first.
        """
        cluster = self._cluster
        taken = taken_prefixes(cluster.claims, cluster.hosts.values())
        for id_, network in cluster.networks.items():
            is_kept = network.retired and docker.docker_names(cluster, id_)
            if is_kept and not (cluster.has_containers(id_) or docker.bindings_to(cluster, id_)):
                for subnet in (ip_network(each.cidr) for each in network.retired):
                    is_free = not any(each.find_overlapping_prefix(subnet) for each in taken)
                    if is_free and (subnet.version == 6) == v6 and str(subnet) not in self.offered:
                        self.offered.add(str(subnet))
                        return subnet
        return docker.free_prefix(cluster, v6, cluster.entropy(ID_BYTES))

    async def match_all(self) -> None:
        """Match the Docker networks whose names are not recorded yet. A container's start reports errors."""
        for each in docker.all_bindings(self._cluster):
            if each.request and not each.docker_name:
                with suppress(MeshdError):
                    if name := await self._requesters.network_name(each.docker_id):
                        await self.match(each.docker_id, name)

    async def before_start(self, docker_id: str) -> None:
        """Match a Docker network, unless that is done. Raises MeshdError if no container may start on it."""
        binding = docker.binding_of(self._cluster, docker_id)
        if binding is not None and binding.request and binding.docker_name is None:
            await self.match(docker_id, await self._requesters.network_name(docker_id))

    async def match(self, docker_id: str, name: str) -> None:
        """Map a Docker network to the network for its ``name``, which is "" if Docker does not tell it."""
        cluster = self._cluster
        async with cluster.locks.docker_network_lock:
            binding = docker.binding_of(cluster, docker_id)
            if binding is None or binding.docker_name:
                return
            item = docker.existing_network(cluster, docker_id)
            bound = item.id if item else b""
            if binding.docker_name is None and not cluster.has_containers(bound, cluster.me):
                bound = await self._choose(binding, name, bound)
            bound = bound or (await networks.create_network(cluster, docker.stored_request(binding))).id
            if name and name not in (names := docker.docker_names(cluster, bound)):
                await self._update(bound, NetworkUpdate(labels={NAMES_LABEL: " ".join([*names, name])}))
            binding = replace(binding, name=cluster.networks[bound].name, docker_name=name)
            await docker.write_binding(cluster, binding)
        if is_encrypted(cluster.networks[bound]):
            await docker.remember_encryption(cluster, bound)

    async def vacate(self, subnets: Sequence[Subnet]) -> None:
        """Move a kept network away from subnets that Docker's own IPAM has picked for another network."""
        item = docker.find_network_by_subnets(self._cluster, [each.cidr for each in subnets])
        if item and docker.docker_names(self._cluster, item.id) and await self._is_idle(item.id):
            families = {":" in cidr for cidr in self._cidrs(item.id)}
            free = [docker.free_prefix(self._cluster, v6, item.id) for v6 in sorted(families)]
            await self._move(item.id, [Subnet(str(each), "") for each in free])

    async def _choose(self, binding: DockerNetwork, name: str, bound: NetworkId) -> NetworkId:
        """Return a Docker network's network, or b"" for a new one. So far, it maps to ``bound``."""
        cluster = self._cluster
        made = [id_ for id_, each in cluster.networks.items() if LABEL in each.labels]
        restricted = {id_: found for id_ in sorted(made) if (found := restrictions_of(cluster, id_))}
        if bound in restricted and name and (names := docker.docker_names(cluster, bound)):
            if name in names:
                return bound
            if not binding.ours:
                await self.vacate(binding.subnets)
            if binding.subnets[0].cidr not in self._cidrs(bound):
                bound = b""
        own = restricted.pop(bound, set())
        for kept, restrictions in restricted.items():
            names = docker.docker_names(cluster, kept)
            may_match = name in names or not name or not names
            is_stricter = name in names and restrictions - (own & {"encryption"})
            if may_match and (is_stricter or await self._is_idle(kept)):
                try:
                    await self._adopt(binding, name, bound, kept)
                except MeshdError as error:
                    raise _refusal(name, cluster.network_name(kept), restrictions, error) from None
                return kept
        return bound

    async def _adopt(self, binding: DockerNetwork, name: str, bound: NetworkId, kept: NetworkId) -> None:
        """Replace the network ``bound``, if there is one, by ``kept``. Raises MeshdError."""
        cluster = self._cluster
        if name not in docker.docker_names(cluster, kept):
            raise Conflict("the unit meshd-docker-names could not tell whether Docker's names for them match")
        has_policy = bound and restrictions_of(cluster, bound) - {"encryption"}
        if has_policy or not await self._is_idle(kept) or not await self._is_idle(bound, binding.docker_id):
            raise Conflict("their subnets differ, and one of them is in use")
        request = replace(docker.stored_request(binding), subnets=(), gateways=(), labels={})
        if differing := differences(cluster.networks[kept], request):
            raise Conflict("; ".join(differing.values()))
        if bound:
            await remove_network(cluster, bound.hex())
        await self._move(kept, binding.subnets)

    def _cidrs(self, network: NetworkId) -> set[str]:
        return {each.cidr for each in active_subnets(self._cluster.networks[network])}

    async def _is_idle(self, network: NetworkId, ignored: str = "") -> bool:
        """Return whether a network has no containers, and no live host has a Docker network for it."""
        cluster = self._cluster
        if any(each.docker_id != ignored for each in docker.bindings_to(cluster, network, settled=True)):
            return False
        others = {*cluster.alive()} - {cluster.me}  # each Docker network there obstructs a move to no subnet
        answers, _ = await query_live_hosts(cluster, others, OBSTACLES, (network, []))
        return not (cluster.has_containers(network) or any(answers.values()))

    async def _move(self, network: NetworkId, subnets: Sequence[Subnet]) -> None:
        """Move an idle network and its services to other subnets."""
        cidrs = tuple(each.cidr for each in subnets)
        gateways = tuple(each.gateway for each in subnets if each.gateway)
        old = tuple(self._cidrs(network) - {*cidrs})
        await self._update(network, NetworkUpdate(cidrs, gateways, retire_subnets=old))
        for service in [*self._ctx.service_table.on(network)]:
            await manage.move(self._ctx, service.hex())

    async def _update(self, network: NetworkId, update: NetworkUpdate) -> None:
        await update_network(self._cluster, self._ctx.address_ctx.grant_requests, network.hex(), update)


def _refusal(name: str, kept: str, restrictions: set[str], cause: MeshdError) -> Conflict:
    return Conflict(
        f"this Docker network would lack the {' and '.join(sorted(restrictions))} of {kept}: {cause.what}",
        f"remove it, run `meshctl docker create {kept} --name {name or 'NAME'}`, and in Compose declare the "
        f"network as external; or discard the restrictions with `meshctl network rm {kept}`",
    )
