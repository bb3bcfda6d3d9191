"""Joins the watcher's entries with the endpoint records, and keeps the nftables sets up to date. No I/O."""

from collections.abc import Callable, Iterable, Set

import msgspec

from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state import pods
from meshd.features.policy.nftables.classes import SetMultimap
from meshd.model import Endpoint, EndpointId, HostId
from meshd.runtimes.kubernetes.protocol import LocalPod, Update
from meshd.runtimes.kubernetes.rules import NodePolicyState, RemotePeer
from meshd.runtimes.kubernetes.tables import PodInterface, PodPolicyNftTables


class PodPolicyState:
    """The endpoints of the pod networks, and the rules for this node's pods."""

    def __init__(self, tables: PodPolicyNftTables) -> None:
        self.rules: NodePolicyState | None = None
        """None until the first full update. The kernel is left alone meanwhile."""
        self.interfaces: dict[str, PodInterface] = {}
        """The local pods' interfaces by bridge port. One without addresses is being deleted."""
        self.on_interface: Callable[[str], None] = lambda _: None
        """Is called with each bridge port whose entry in ``interfaces`` has changed."""
        self._tables = tables
        self._endpoints: dict[EndpointId, Endpoint] = {}
        self._named: SetMultimap[str, EndpointId] = SetMultimap()
        self._holders: SetMultimap[bytes, EndpointId] = SetMultimap()
        self._ports: dict[EndpointId, str] = {}  # of the local endpoints
        self._port_at: dict[bytes, str] = {}  # the bridge port in ``interfaces`` that has each address
        self._node: set[str] = set()
        self._of_nodes: SetMultimap[HostId, EndpointId] = (
            SetMultimap()
        )  # the endpoints of the nodes themselves
        self._nics: dict[HostId, tuple[bytes, ...]] = {}

    def local(self) -> set[str]:
        """Return the keys of the pods that run on this node."""
        return {each.pod for each in self.interfaces.values() if each.ips}

    def local_endpoints(self, key: str) -> list[EndpointId]:
        """Return a pod's endpoints on this node."""
        return [id_ for id_ in self._named[key] if id_ in self._ports]

    def entry(self, interface: PodInterface) -> LocalPod | None:
        """Return the watcher's entry for a local pod, or None if its rules are unknown."""
        return self.rules.pod(interface.pod, interface.uid) if self.rules else None

    def bridge_port_for_ip(self, ip: bytes) -> str:
        """Return the bridge port of the local pod that has an address, or ""."""
        return self._port_at.get(ip, "")

    def name_at(self, ip: bytes) -> str:
        """Return the name of the endpoint that has an address, or ""."""
        return next((self._endpoints[id_].name for id_ in self._holders[ip]), "")

    def is_own_node_address(self, ip: bytes) -> bool:
        """Return whether an address is this node's own on a pod network."""
        return any(self._ports.get(id_) in self._node for id_ in self._holders[ip])

    def other_node_addresses(self) -> list[bytes]:
        """Return the pod network addresses of the other nodes that ipBlocks can admit by their own."""
        ids = (id_ for host in self._nics for id_ in self._of_nodes[host] if id_ not in self._ports)
        return [ip for id_ in ids for ip in self._endpoints[id_].ips]

    def unrecorded_bridge_ports(self) -> Set[str]:
        """Return the bridge ports in ``interfaces`` that stay there only as long as their device exists."""
        return self.interfaces.keys() - self._ports.values()

    def others(self) -> list[EndpointId]:
        """Return the local endpoints that are neither known pods nor the node's own."""
        return [
            id_ for id_, port in self._ports.items() if port not in self.interfaces and port not in self._node
        ]

    def remote(self, ip: bytes) -> RemotePeer:
        """Identify the owner of an address. An address that two records claim gets neither pod's rights."""
        if self.rules is None or len(self._holders[ip]) != 1:
            return RemotePeer(ip)
        (id_,) = self._holders[ip]
        endpoint = self._endpoints[id_]
        if id_ in self._of_nodes[endpoint.host] and id_ not in self._ports:
            own = self._nics.get(endpoint.host, ())
            return RemotePeer(ip, node=tuple(each for each in own if len(each) == len(ip)))
        return RemotePeer(
            ip, self.rules.peer(endpoint.name, endpoint.pod_uid) if pods.is_pod(endpoint) else None
        )

    def apply(self, update: Update) -> set[str]:
        """Enforce an update, and return the keys of the local pods that it has changed."""
        first = self.rules is None
        self.rules = self.rules or NodePolicyState()
        changed = self.rules.apply(update)
        self._update_remote_peers(
            ip for key in changed.peers for id_ in self._named[key] for ip in self._endpoints[id_].ips
        )
        if first or changed.pods:
            interfaces = {
                port: each for port, each in self.interfaces.items() if first or each.pod in changed.pods
            }
            self._tables.enforce_on_interfaces(interfaces, self.rules)
        if first:
            self._tables.set_node_bridge_ports(self._node)
            for host, own in self._nics.items():
                self.set_node_addresses(host, own)
        return changed.pods

    def set_node_addresses(self, host: HostId, own: tuple[bytes, ...]) -> None:
        """Set the addresses by which ipBlocks match a node, in addition to those on the pod network."""
        if own:
            self._nics[host] = own
        else:
            self._nics.pop(host, None)
        self._update_remote_peers(ip for id_ in self._of_nodes[host] for ip in self._endpoints[id_].ips)

    def put_endpoint(self, id_: EndpointId, endpoint: Endpoint | None, port: str = "") -> None:
        """Add, change or remove an endpoint of a pod network. ``port`` is its bridge port, if it is local."""
        before = self._endpoints.pop(id_, None)
        former_port = self._ports.pop(id_, "")
        if before is not None:
            self._named.remove([before.name], id_)
            self._holders.remove(before.ips, id_)
            self._of_nodes.remove([before.host] * _is_node_endpoint(before), id_)
        if former_port and former_port != port:
            self._on_port_detached(former_port)
        if endpoint is not None:
            self._endpoints[id_] = endpoint
            self._named.add([endpoint.name], id_)
            self._holders.add(endpoint.ips, id_)
            self._of_nodes.add([endpoint.host] * _is_node_endpoint(endpoint), id_)
            if port:
                self._ports[id_] = port
                self._on_port_attached(port, endpoint)
            for other in {self._port_at.get(ip, port) for ip in endpoint.ips} - {port}:
                if other not in self._ports.values():
                    self._on_port_detached(other)
        self._update_remote_peers(ip for each in (before, endpoint) if each for ip in each.ips)

    def set_pod_on_bridge_port(self, port: str, interface: PodInterface | None) -> None:
        """Set or remove the pod on a bridge port."""
        if interface == (before := self.interfaces.get(port)):
            return
        for ip in before.ips if before else ():
            if self._port_at.get(ip) == port:
                del self._port_at[ip]
        if interface is None:
            del self.interfaces[port]
        else:
            self.interfaces[port] = interface
            self._port_at |= dict.fromkeys(interface.ips, port)
        if self.rules is not None:
            self._tables.enforce_on_interfaces({port: interface}, self.rules)
        self.on_interface(port)

    def clear(self) -> None:
        """Remove all elements from the nftables sets. This object must not be used afterwards."""
        self._tables.enforce_on_interfaces(dict.fromkeys(self.interfaces), NodePolicyState())
        self._tables.permissions.update_remote_peers(
            RemotePeer(ip) for each in self._endpoints.values() for ip in each.ips
        )
        self._tables.set_node_bridge_ports(())

    def _on_port_attached(self, port: str, endpoint: Endpoint) -> None:
        if pods.is_pod(endpoint):
            self.set_pod_on_bridge_port(
                port,
                PodInterface(endpoint.name, endpoint.pod_uid, endpoint.network, endpoint.mac, endpoint.ips),
            )
            return
        # A record that was rebuilt from the kernel has no name, but the container is still the same pod.
        if port in self.interfaces and self.interfaces[port].ips != endpoint.ips:
            self.set_pod_on_bridge_port(port, None)
        if _is_node_endpoint(endpoint):
            self._node.add(port)
            self._update_node_bridge_ports()

    def _on_port_detached(self, port: str) -> None:
        """Take a bridge port's addresses from it. If it is isolated, that closes it completely."""
        if port in self._tables.isolated:
            self.set_pod_on_bridge_port(port, msgspec.structs.replace(self.interfaces[port], ips=()))
        else:
            self.set_pod_on_bridge_port(port, None)
        if port in self._node:
            self._node.remove(port)
            self._update_node_bridge_ports()

    def _update_node_bridge_ports(self) -> None:
        if self.rules is not None:
            self._tables.set_node_bridge_ports(self._node)

    def _update_remote_peers(self, ips: Iterable[bytes]) -> None:
        if self.rules is not None:
            self._tables.permissions.update_remote_peers(map(self.remote, {*ips}))


def _is_node_endpoint(endpoint: Endpoint) -> bool:
    return kind_of(endpoint) is EndpointKind.HOST and not pods.is_pod(endpoint)
