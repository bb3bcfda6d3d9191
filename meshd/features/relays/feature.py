"""Hosts behind NAT, and relays: puts the paths that the gossip core has chosen (node/routes.py) to use."""

from collections.abc import Iterator
from functools import partial

from meshd.core.node import RouteChanged, TopologyChanged
from meshd.core.plan.service_devices import ServiceIndex
from meshd.core.state.networks.encrypted import ENDING
from meshd.core.state.store import Change
from meshd.core.swim.events import LinkCut
from meshd.features.base import Feature
from meshd.features.hosts.reload import Reloaded
from meshd.features.relays.blockedport import BlockedPortCheck
from meshd.features.relays.direct import ENDPOINTS, DirectPathKeeper, nat_endpoints
from meshd.features.relays.firewalls import RelayFirewallCheck
from meshd.features.relays.reachability import PeerPathAlarms
from meshd.features.relays.rules import RelayRules
from meshd.features.relays.upkeep import TunnelMaintainer
from meshd.model import Kind, Network
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks, PeriodicJob


class RelaysFeature(Feature):
    """Reaches hosts behind NAT and relayed hosts through the tunnel, and relays for other hosts."""

    def __init__(self, cluster: Cluster, served: ServiceIndex) -> None:
        self.cluster = cluster
        self._served = served
        self._upkeep = TunnelMaintainer(cluster)
        self._rules = RelayRules()
        self._direct = DirectPathKeeper(cluster)
        self._firewalls = RelayFirewallCheck(cluster)
        self._update_rules()

    def hooks(self) -> Iterator[Hooks]:
        """Follow the topology and the settings in [wireguard], and report the paths that do not work."""
        cluster = self.cluster
        routes = self.cluster.node.routes
        path_watch = PeerPathAlarms(cluster, self._served)

        def network_changed(change: Change) -> None:
            if isinstance(change.body, Network) and change.body.clear_text == ENDING:
                path_watch.check()  # its alarm must end with the command that encrypts the network

        yield Hooks(
            on_record={Kind.NETWORK: network_changed},
            on_event={
                TopologyChanged: self._topology_changed,
                RouteChanged: path_watch.route_changed,
                LinkCut: self._upkeep.report_tunnel_state,
                Reloaded: self._reloaded,
            },
            tasks=[self._upkeep.run],
            jobs=[
                PeriodicJob(path_watch.check, polls=lambda: routes.topology.needs_tunnel),
                PeriodicJob(self._check_relaying, polls=lambda: routes.topology.relays or routes.punched),
                PeriodicJob(self._upkeep.report_tunnel_state, polls=lambda: routes.topology.needs_tunnel),
                PeriodicJob(BlockedPortCheck(cluster).check),
            ],
            rulesets=[self._rules, self._direct.rules],
            queries=[ENDPOINTS.make_handler(partial(nat_endpoints, cluster))],
            on_stop=[self._direct.stop],
        )

    async def _check_relaying(self) -> None:
        await self._direct.run_round()
        await self._firewalls.check()

    def _update_rules(self) -> None:
        cluster = self.cluster
        ports = cluster.settings.vxlan.port, cluster.settings.wireguard.port
        self._rules.follow(cluster.me, cluster.node.routes.topology, *ports)
        self._direct.update_rules()

    def _topology_changed(self, _: TopologyChanged) -> None:
        self._update_rules()
        self.cluster.reprogram(None)
        self._upkeep.changed()

    def _reloaded(self, _: Reloaded) -> None:
        cluster = self.cluster
        settings = cluster.settings.wireguard
        facts = cluster.members[cluster.me].facts
        if facts.no_relay == settings.relay:
            cluster.node.offer_relay(settings.relay, cluster.clock.now())
            cluster.gossip.pump()
        if facts.no_direct == settings.direct:
            cluster.node.allow_direct_paths(settings.direct, cluster.clock.now())
            cluster.gossip.pump()
