"""The objects that the parts of acceleration share."""

from dataclasses import dataclass, field
from typing import Literal

from meshd.features.acceleration import eligible
from meshd.features.acceleration.rules import ConnectionCloseRules, SampleNotrackRules
from meshd.features.policy.enforce.connections import Connections
from meshd.features.policy.nftables.tables import PolicyTables
from meshd.model import EndpointId, NetworkId
from meshd.system.agent.cluster import Cluster

Mode = Literal["off", "auto", "forced"]


@dataclass(frozen=True)
class AccelerationContext:
    """The cluster, the policy's record of connections, and acceleration's own nftables tables."""

    cluster: Cluster
    policy: PolicyTables
    connections: Connections
    rules: SampleNotrackRules = field(default_factory=SampleNotrackRules)
    closing: ConnectionCloseRules = field(default_factory=ConnectionCloseRules)

    @property
    def mode(self) -> Mode:
        """What the settings ask for."""
        settings = self.cluster.settings
        if settings.acceleration.enabled == "auto":
            # Without a record of the open connections, conntrack could not take them over for a new rule.
            return "auto" if settings.firewall.tracking == "all" else "off"
        return "forced" if settings.acceleration.enabled else "off"

    def can_gain(self, id_: EndpointId) -> bool:
        """Return whether a local endpoint can be accelerated, unless other programs are in the way."""
        endpoint = self.cluster.endpoints[id_]
        network = self.cluster.networks.get(endpoint.network)
        return id_ not in self.policy.ports and eligible.is_eligible(endpoint, network)

    def networks_that_can_gain(self) -> set[NetworkId]:
        """Return the networks that have such an endpoint."""
        endpoints = self.cluster.endpoints
        me = self.cluster.me
        return {id_ for id_ in endpoints.networks_of(me) if any(map(self.can_gain, endpoints.at(id_, me)))}
