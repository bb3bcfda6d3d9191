"""Directs the hosts of a network through its encryption: test the tunnels, update the record, confirm.

The record says that clear text is ENDING until all hosts of the cluster have confirmed. So if a host fails
in between, `status` reports that, and a repeated command waits for the confirmations again.
"""

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager

import msgspec
import trio

from meshd import shell
from meshd.core.plan import names, recovered
from meshd.core.plan.rulesets import Ruleset
from meshd.core.plan.service_devices import ServiceIndex
from meshd.core.state.networks import encrypted
from meshd.errors import Unavailable
from meshd.features.encryption import tunneltest
from meshd.features.encryption.tunneltest import Obstacle, Target, TunnelTest, TunnelTester
from meshd.features.hosts.narrowpaths import PathMtuAdjuster
from meshd.features.networks import cleartext, networks, update
from meshd.model import HostId, Network, NetworkId, text_first
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks
from meshd.system.agent.queries import query_hosts, query_live_hosts
from meshd.system.agent.query import Query
from meshd.system.agent.rollout import Rollout

CONFIRM = Query("encryption-confirm", NetworkId, bool, timeout_s=20.0)

PROBE_ROUNDS = 40
ROUND_S = 0.2  # all rounds together outlast the five seconds after which WireGuard repeats a handshake
POLL_S = 0.02


class EncryptionRollout:
    """Encrypts networks on this host's request, and answers the queries of other hosts that do."""

    def __init__(
        self, cluster: Cluster, served: ServiceIndex, narrow_paths: PathMtuAdjuster, rules: Ruleset
    ) -> None:
        self._cluster = cluster
        self._served = served
        self._narrow_paths = narrow_paths
        self.tester = TunnelTester(cluster, rules)

    def hooks(self) -> Iterator[Hooks]:
        """Yield the hooks of the tunnel test."""
        return self.tester.hooks()

    async def check(self, id_: NetworkId) -> None:
        """Raise Unavailable unless all hosts that use a network could encrypt it."""
        if not encrypted.is_encrypted(self._network(id_)):
            async with self._tested_tunnels(id_):
                pass

    async def encrypt(self, id_: NetworkId, rollout: Rollout) -> None:
        """Encrypt a network, and wait until its hosts send no clear text. ``rollout`` asks the other hosts.

        Raises NotFound, Conflict, Unavailable.
        """
        cluster = self._cluster
        if not encrypted.is_encrypted(self._network(id_)):
            async with self._tested_tunnels(id_):
                async with cluster.locks.network_create_lock:
                    await update.write_encrypted_record(cluster, id_)
                await self._collect_confirmations(id_, rollout)
        elif self._network(id_).clear_text == encrypted.ENDING:
            await self._collect_confirmations(id_, rollout)

    def _network(self, id_: NetworkId) -> Network:
        return networks.settings_from_record(networks.get_live_network(self._cluster, id_))

    def _users(self, id_: NetworkId) -> frozenset[HostId]:
        """Return the hosts whose kernels send a network's packets. All hosts forward a published service."""
        cluster = self._cluster
        hosts = cluster.remaining() if self._served.networks.get(id_) else set()
        return frozenset(hosts | cluster.endpoints.hosts_on_network(id_) - cluster.gone())

    # --- before the change ----------------------------------------------------------------------------------
    @asynccontextmanager
    async def _tested_tunnels(self, id_: NetworkId) -> AsyncIterator[None]:
        """Test the tunnels between a network's hosts, and keep them up during the ``with`` block."""
        cluster = self._cluster
        # If the network has refused this host, the operator is encrypting it so that this host can use it.
        waiting = cleartext.excluded_hosts(cluster, self._network(id_)) & {cluster.me}
        test = TunnelTest(cluster.entropy(tunneltest.ID_BYTES), id_, self._users(id_) | waiting)
        down = sorted(map(cluster.host_name, test.hosts.difference(cluster.alive())))
        self._refuse(id_, [_down_host_obstacle(name) for name in down])
        begun, errors = await query_hosts(cluster, test.hosts, tunneltest.BEGIN, test)
        try:
            self._refuse(id_, [each for found in begun.values() for each in found] + _unanswered(errors))
            self._refuse(id_, await self._exchange_probes(test))
            if newcomers := self._users(id_) - test.hosts:
                what = f"{cluster.host_names(newcomers)} began to use it during the test of WireGuard"
                self._refuse(id_, [Obstacle(what, "repeat the command")])
            yield
        finally:
            await query_hosts(cluster, begun, tunneltest.END, test.id)

    async def _exchange_probes(self, test: TunnelTest) -> list[Obstacle]:
        """Have the hosts send probes until all have arrived. Describe those that have not."""
        cluster = self._cluster
        for _ in range(PROBE_ROUNDS):
            self._network(test.network)  # raises if it was removed meanwhile
            missing, errors = await query_hosts(cluster, test.hosts, tunneltest.PROBE, test)
            if errors or not any(missing.values()):
                return _unanswered(errors)
            test = msgspec.structs.replace(test, is_first_round=False)
            await trio.sleep(ROUND_S * cluster.node.patience)
        # A closed port also stops the tunnel's probes to other hosts, so it is the better explanation.
        closed = [*self._describe_missing_probes(missing, "port")]
        return closed or [*self._describe_missing_probes(missing, "tunnel")]

    def _describe_missing_probes(
        self, missing: Mapping[HostId, Sequence[tuple[HostId, Target]]], target: Target
    ) -> Iterator[Obstacle]:
        cluster = self._cluster
        senders = {host: [peer for peer, to in probes if to == target] for host, probes in missing.items()}
        for host in sorted(filter(senders.get, senders), key=lambda each: -len(senders[each])):
            name = cluster.host_name(host)
            peers = cluster.host_names(senders[host])
            port = cluster.hosts[host].tunnel_port if host in cluster.hosts else 0
            if target == "port":
                what = f"{name} receives nothing from {peers} on WireGuard's UDP port {port}"
                hint = f"open UDP port {port} in the firewalls on and in front of {name}"
            else:
                what = f"{name} receives nothing from {peers} through WireGuard"
                hint = (
                    f"on {name}, allow UDP port {cluster.settings.vxlan.port} on the interfaces "
                    f"{names.TUNNEL}*, and check that UDP port {port} is open between the hosts"
                )
            yield Obstacle(what, hint)

    def _refuse(self, id_: NetworkId, obstacles: Sequence[Obstacle]) -> None:
        if obstacles:
            why = text_first([each.what for each in obstacles], separator="; ")
            what = f"network {self._network(id_).name} cannot be encrypted: {why}"
            raise Unavailable(what, obstacles[0].hint, unchanged=True)

    # --- after the change -----------------------------------------------------------------------------------
    async def _collect_confirmations(self, id_: NetworkId, rollout: Rollout) -> None:
        """Wait for all hosts, and record the result."""
        cluster = self._cluster
        _, errors = await query_live_hosts(cluster, cluster.remaining(), CONFIRM, id_)
        network = self._network(id_)
        if failed := sorted(errors[host] for host in self._users(id_) & errors.keys()):
            error = Unavailable(
                f"network {network.name} is now encrypted, but not all of its hosts have confirmed that, and "
                f"they may still send clear text: {text_first(failed)}",
                f"fix that, then repeat: {encrypted.update_command(network)}",
            )
            error.partial = True
            raise error
        if errors:  # a host that lacks the record would start its first container in clear text
            await rollout.confirm([networks.get_live_network(cluster, id_)])
        if rollout.unconfirmed():
            return
        async with cluster.locks.network_create_lock:
            item = networks.get_live_network(cluster, id_)
            await cluster.writer.commit([update.build_updated_record(cluster, item, clear_text="")])

    async def confirm_here(self, id_: NetworkId) -> bool:
        """Return once this host encrypts a network, and would after a restart. Raises MeshdError."""
        cluster = self._cluster
        while not (id_ in cluster.networks and encrypted.is_encrypted(cluster.networks[id_])):  # noqa: ASYNC110
            await trio.sleep(POLL_S)
        await cluster.writer.on_disk()
        await self._narrow_paths.settled()
        await cluster.reconciler.settled()
        links = await cluster.reconciler.in_kernel_thread(cluster.kernel.own_links, cluster.mark)
        vxlan = links.get(names.vxlan(id_))
        if vxlan is None and id_ not in cluster.networks_in_use():
            return True
        if error := cluster.reconciler.tunnels.trouble:
            raise Unavailable(error.what)
        if vxlan is None or not recovered.is_encrypted_vxlan(vxlan):
            raise Unavailable("its kernel has refused the new VXLAN device, as meshctl diff shows there")
        return True


def _down_host_obstacle(name: str) -> Obstacle:
    hint = f"start meshd on {name}; if it is permanently off: {shell.forget_host_command(name)}"
    return Obstacle(f"{name} uses it, but is not alive", hint)


def _unanswered(errors: Mapping[HostId, str]) -> list[Obstacle]:
    hint = "every host that uses the network must take part: fix that, then repeat the command"
    return [Obstacle(what, hint) for what in sorted(errors.values())]
