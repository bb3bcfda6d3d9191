"""Raises alarms about networks that share a VNI or addresses. state/networks/conflicts.py finds them."""

from collections.abc import Sequence

from meshd import shell
from meshd.alarms import AlarmKind
from meshd.core.state.networks.conflicts import NetworkConflict, find_conflicts, lan_conflicts
from meshd.model import Network, NetworkId, text_first
from meshd.system.agent.cluster import Cluster

RIVALS = AlarmKind("rival-networks", check="networks", conflict=True)
LAN_RIVALS = AlarmKind("rival-lan-networks", check="networks", conflict=True)


class ConflictWatch:
    """Compares the networks with each other whenever one has changed."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._compared: dict[NetworkId, Network] = {}

    def check(self) -> None:
        """Raise or clear the alarms about networks that share a VNI or addresses. Call periodically."""
        cluster = self._cluster
        if self._compared == cluster.networks:
            return
        self._compared = dict(cluster.networks)
        apart = self._describe(find_conflicts(cluster.networks))
        advice = shell.recreate_advice("NAME", "delete `subnets`, `gateways` and `vni`")
        hint = f"for one network of each pair, {advice}"
        alarm = RIVALS(f"conflicting networks that cannot be used on the same host: {apart}", hint)
        self._cluster.alarms.update(RIVALS, alarm if apart else None)
        twice = self._describe(lan_conflicts(cluster.networks))
        hint = (
            "two containers on one LAN may get the same address: move the containers of one network to the "
            "other, then remove the empty network"
        )
        alarm = LAN_RIVALS(f"networks that allocate the same addresses: {twice}", hint)
        self._cluster.alarms.update(LAN_RIVALS, alarm if twice else None)

    def _describe(self, found: Sequence[NetworkConflict]) -> str:
        shown = self._cluster.networks.display_name
        return text_first(
            found, show=lambda each: f"{shown(each.one)} and {shown(each.other)} ({each.shared})"
        )
