"""For "auto": keeps the proof about other firewalls (proof.py) current, and makes the data path follow it."""

import socket
from collections.abc import AsyncIterator, Collection, Iterable, Mapping
from contextlib import ExitStack, asynccontextmanager, suppress
from ipaddress import ip_network

import structlog
import trio

from meshd.core.plan import names
from meshd.errors import KernelError
from meshd.features.acceleration import adoption, eligible, events, proof
from meshd.features.acceleration.datapath import Approval, Datapath
from meshd.features.policy.enforce.connections import Connections, pack_port_name
from meshd.model import Network, NetworkId
from meshd.system.agent import wakeups
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.host import brnetfilter

log = structlog.get_logger("meshd.acceleration")

POLL_S = 2.0  # how often the settings that change without an event are read
REPEAT_S = 300.0  # how long an objection stands without a change; it may be a failure to read the rules
GRACE_S = 0.04  # how long packets may skip a rule that is known to be in the way


class Approver:
    """Decides which packets may skip the other firewalls. ``copy`` reads the tracked connections."""

    def __init__(self, cluster: Cluster, copy: Connections) -> None:
        self._cluster = cluster
        self._copy = copy
        self._scope = proof.Scope({}, None)
        self._eventless: object = None  # the result of ``proof.eventless_state`` before the last proof
        self._generation: int | None = None
        self._rules_changed = False
        self._repeat_at = 0.0
        self._wake = trio.Event()
        self.approval = Approval()
        self.objections: dict[NetworkId, str] = {}  # the rule that is in each network's way
        self.untracked: set[NetworkId] = set()  # the networks that may have flows which conntrack lacks

    def has_examined(self, network: NetworkId) -> bool:
        """Return whether the last proof has covered a network."""
        return names.bridge(network) in self._scope.bridges

    def notice_records(self) -> None:
        """Repeat the proof soon, if the networks or hosts have changed."""
        self._wake.set()

    async def refresh(self) -> None:
        """Repeat the proof if its result may have changed. For use while no programs are loaded."""
        kernel = self._cluster.kernel
        generation = await self._cluster.reconciler.in_kernel_thread(
            lambda: kernel.openings.firewalls().generation
        )
        self._rules_changed |= generation != self._generation or await self._has_eventless_change()
        self._generation = generation
        await self._prove(None)

    async def follow(
        self, datapath: Datapath, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Keep a data path's approval current until cancelled. Raises KernelError."""
        with events.subscribe_nftables() as changes:
            self._rules_changed = True
            await self._prove(datapath)
            task_status.started()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch_rules, changes)
                nursery.start_soon(self._poll, datapath)
                while True:
                    await self._wake.wait()
                    self._wake = trio.Event()
                    await self._prove(datapath)

    async def _watch_rules(self, changes: socket.socket) -> None:
        while True:
            await events.wait_for_foreign_rules(changes)
            self._rules_changed = True
            self._wake.set()

    async def _poll(self, datapath: Datapath) -> None:
        def read() -> tuple[object, bool]:
            return proof.eventless_state(self._scope), datapath.attachments.has_new_tcx_program()

        while True:
            await trio.sleep_until(wakeups.aligned_deadline_after(POLL_S))
            eventless, has_new_program = await trio.to_thread.run_sync(read)
            if eventless != self._eventless:
                self._rules_changed = True
                self._wake.set()
            if has_new_program:
                async with promptly(datapath):
                    await self._cluster.reconciler.in_kernel_thread(datapath.review_devices)

    async def _has_eventless_change(self) -> bool:
        return await trio.to_thread.run_sync(proof.eventless_state, self._scope) != self._eventless

    async def _prove(self, datapath: Datapath | None) -> None:
        networks = self._local_networks()
        scope = self._scope_of(networks)
        is_due = (
            self.objections or self.approval.tunnel_objection
        ) and trio.current_time() >= self._repeat_at
        if scope == self._scope and not (self._rules_changed or is_due):
            return
        self._repeat_at = trio.current_time() + REPEAT_S
        self._rules_changed = False
        self._eventless, found = await trio.to_thread.run_sync(
            lambda: (proof.eventless_state(scope), proof.find_objections(scope))
        )
        self._scope = scope
        before = self.approval
        objections = {id_: why for id_ in networks if (why := found.bridges[names.bridge(id_)])}
        spaces = frozenset((id_, each.subnets) for id_, each in networks.items() if id_ not in objections)
        self.approval = Approval(spaces, scope.tunnel, found.tunnel)
        stopped = self.untracked & objections.keys()
        for id_ in stopped:
            log.info("a network is no longer accelerated", network=networks[id_].name, why=objections[id_])
        self.objections = objections
        self.untracked -= stopped
        if datapath is None:
            await self._add_conntrack_entries(stopped, None)
            return
        self.untracked |= networks.keys() - objections.keys()
        with ExitStack() as holds:
            if found.tunnel and not before.tunnel_objection:
                holds.enter_context(datapath.holding_encapsulation())
            async with promptly(datapath, is_urgent=bool(stopped)):
                await self._add_conntrack_entries(stopped, datapath)
                await self._cluster.reconciler.in_kernel_thread(datapath.approve, self.approval)

    def _local_networks(self) -> dict[NetworkId, Network]:
        """Return the networks that have endpoints here, and that the records allow to be accelerated."""
        cluster = self._cluster
        return {
            id_: network
            for id_ in cluster.endpoints.networks_of(cluster.me)
            if (network := cluster.networks.get(id_)) and not eligible.network_exclusion_reason(network)
        }

    def _scope_of(self, networks: Mapping[NetworkId, Network]) -> proof.Scope:
        cluster = self._cluster
        bridges = {
            names.bridge(id_): tuple(ip_network(each.cidr) for each in network.subnets)
            for id_, network in networks.items()
        }
        me = cluster.hosts.get(cluster.me)
        if me is None or len(me.vtep) != 4:
            return proof.Scope(bridges, None)
        others = (host.vtep for id_, host in cluster.hosts.items() if id_ != cluster.me)
        peers = frozenset(vtep for vtep in others if len(vtep) == 4)
        return proof.Scope(bridges, proof.Tunnel(me.nic, me.vtep, peers, cluster.settings.vxlan.port))

    async def _add_conntrack_entries(
        self, networks: Collection[NetworkId], datapath: Datapath | None
    ) -> None:
        def add(ends: Mapping[bytes, adoption.LocalEnd]) -> None:
            adoption.add_conntrack_entries(ends, datapath.young.read() if datapath else {}, self._copy)

        # Without br_netfilter, conntrack would not have seen the flows either.
        if networks and brnetfilter.is_loaded():
            try:
                await trio.to_thread.run_sync(add, dict(self._local_ends(networks)))
            except KernelError as error:
                log.warning("a stateful firewall may interrupt open connections", error=error.what)

    def _local_ends(self, networks: Iterable[NetworkId]) -> Iterable[tuple[bytes, adoption.LocalEnd]]:
        endpoints = self._cluster.endpoints
        for network in networks:
            peers = {ip for id_ in endpoints.on(network) for ip in endpoints[id_].ips}
            for id_ in endpoints.at(network, self._cluster.me):
                yield pack_port_name(names.veth(id_)), adoption.LocalEnd(endpoints[id_].ips, peers)


@asynccontextmanager
async def promptly(datapath: Datapath, *, is_urgent: bool = True) -> AsyncIterator[None]:
    """Pause the programs if an urgent change takes longer than GRACE_S, until it is done.

    They are not paused at once, because conntrack would then keep all networks' busy flows on the bridge.
    """

    async def pause_when_due() -> None:
        await trio.sleep(GRACE_S)
        with suppress(KernelError), datapath.paused():
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        if is_urgent:
            nursery.start_soon(pause_when_due)
        yield
        nursery.cancel_scope.cancel()
