"""Turns the watcher's entries and the pods' addresses into nftables set elements. No I/O."""

from collections.abc import Iterable, Iterator, Mapping

import msgspec

from meshd.core.plan import names
from meshd.core.plan.elements import SetElementKey, set_name_for_ip
from meshd.core.plan.rulesets import OnAttach, Ruleset
from meshd.model import Mac, NetworkId, PackedIp
from meshd.runtimes.kubernetes.chains import CHAINS, SETS, WAYS
from meshd.runtimes.kubernetes.permissions import PodAllowElements
from meshd.runtimes.kubernetes.rules import DIRECTIONS, Direction, NodePolicyState


class PodInterface(msgspec.Struct, frozen=True):
    """A local pod's interface on a pod network."""

    pod: str  # the pod's key
    uid: str  # empty if an earlier version attached the pod
    network: NetworkId
    mac: Mac
    ips: tuple[PackedIp, ...]


class PodPolicyNftTables(Ruleset):
    """The nftables tables ``meshd_podpolicy``, which exist while a pod on this node is isolated."""

    def __init__(self, on_attach: OnAttach | None = None) -> None:
        super().__init__("podpolicy", SETS, CHAINS, on_attach=on_attach, from_records=False)
        self.isolated: dict[str, PodInterface] = {}  # by bridge port
        self._node_ports: tuple[str, ...] = ()
        self.permissions = PodAllowElements(self)

    def set_node_bridge_ports(self, ports: Iterable[str]) -> None:
        """Set the bridge ports through which the node itself sends to pods."""
        self._node_ports = tuple(ports)
        wanted = (self.key("node", port) for port in self._node_ports if self.isolated)
        self.put("node", dict.fromkeys(wanted, b""))

    def enforce_on_interfaces(
        self, interfaces: Mapping[str, PodInterface | None], rules: NodePolicyState
    ) -> None:
        """Enforce local pods' rules on their bridge ports, and nothing where the interface is None.

        A pod with unknown rules is isolated in both directions.
        """
        pods = {}
        for port, interface in interfaces.items():
            pod = rules.pod(interface.pod, interface.uid) if interface else None
            directions = [each for each in DIRECTIONS if pod is None or rules.isolating_policies(pod, each)]
            wanted: list[SetElementKey] = []
            self.isolated.pop(port, None)
            if interface and directions:
                self.isolated[port] = interface
                wanted += self._isolation_elements(port, interface, directions)
            self.put(port, dict.fromkeys(wanted, b""))
            pods[port] = interface.ips if interface else (), pod
        self.permissions.update_local_pods(pods, rules)
        self.set_node_bridge_ports(self._node_ports)

    def _isolation_elements(
        self, port: str, interface: PodInterface, directions: list[Direction]
    ) -> Iterator[SetElementKey]:
        for way in (WAYS[each] for each in directions):
            yield self.key(f"closed_{way}", port)
            yield from (self.key(set_name_for_ip(f"isolated_{way}", ip), ip) for ip in interface.ips)
        for ip in interface.ips:
            yield self.key(set_name_for_ip("isolated", ip), ip)
            yield self.key(set_name_for_ip("selves", ip), ip, ip)
        if "ingress" in directions:
            yield self.key("pods_barred_in", port)
        if "egress" in directions:
            yield self.key("pods_barred_out", port, names.bridge(interface.network), interface.mac)
