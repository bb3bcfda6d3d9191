"""The daemon's interface to the kernel state of one network namespace.

All methods block (deleting a device takes 20-40 ms), so a single worker thread calls them. The sockets stay
in the namespace in which the object was created.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from typing import Self

import msgspec

from meshd.config import VXLAN_PORT
from meshd.core.plan import names
from meshd.core.plan.changes.ops import Op
from meshd.core.plan.changes.stale_flows import ConntrackEntry, FlowInvalidatingChanges, TcpConnection
from meshd.core.plan.elements import Elements
from meshd.core.plan.host.forwarding import ForwardingSettings
from meshd.core.plan.host.ownaddress import AddressCriteria
from meshd.core.plan.objects import ContainerInterface, Finding, KernelDump, KernelObjects, Link, Route
from meshd.core.plan.rulesets import Ruleset
from meshd.core.state import kubeservices
from meshd.core.state.addresses.layout import Prefix
from meshd.model import NetworkId
from meshd.system.kernel import actual, failures
from meshd.system.kernel.apply import Failures, KernelOpApplier
from meshd.system.kernel.devices import linkdump, peer_device, supported, vxlans
from meshd.system.kernel.devices.bridging import LanBridgeManager
from meshd.system.kernel.devices.containers import ContainerDevices
from meshd.system.kernel.devices.lan import LanDevices
from meshd.system.kernel.devices.links import Links, VethPeerSpec
from meshd.system.kernel.devices.taps import Taps
from meshd.system.kernel.devices.vxlans import ForeignVxlan
from meshd.system.kernel.firewall import incoming, kubeproxy, nfttool, secondpass
from meshd.system.kernel.firewall.accept_rules import AcceptRuleManager
from meshd.system.kernel.firewall.barrier import BarrierFilterManager
from meshd.system.kernel.firewall.conntrack import Conntrack
from meshd.system.kernel.firewall.nameserver import NameServerAccess
from meshd.system.kernel.firewall.nft import NftTableManager, OtherClusterPort
from meshd.system.kernel.firewall.packetwatch import PacketTracer
from meshd.system.kernel.firewall.reinjection import Reinjection
from meshd.system.kernel.firewall.rulesets import RulesetTables
from meshd.system.kernel.host import buildconfig, forwarding, neighlimits, offload, sockets, underlay, uplinks
from meshd.system.kernel.host.diversions import Diversion, find_diversions
from meshd.system.kernel.host.lanaddresses import LanAddresses
from meshd.system.kernel.host.transit import ForwardingSysctls
from meshd.system.kernel.host.underlay import DefaultRoute, HostRoute, Underlay
from meshd.system.kernel.netlink import netlink
from meshd.system.kernel.netlink.own_events import OwnEvents
from meshd.system.kernel.netlink.watch import KernelEventStream
from meshd.system.kernel.rtnetlink import addresses, subnetroutes
from meshd.system.kernel.rtnetlink.prefetch import BackgroundFdbDump
from meshd.system.kernel.rtnetlink.routing import Routing
from meshd.system.kernel.rtnetlink.tunnelroutes import TunnelRoutes
from meshd.system.kernel.wireguard.tunnel import Wireguard


class Namespace:
    """Reads and changes the kernel objects of one cluster in the current network namespace.

    ``vxlan_port`` is the cluster's VXLAN port. It distinguishes this cluster's kernel objects from those of
    another cluster on this host.
    """

    def __init__(self, vxlan_port: int = VXLAN_PORT) -> None:
        self._vxlan_port = vxlan_port
        with failures.as_kernel_error("opening a netlink socket"):
            self._netlink = netlink.Netlink()
        self._own_events = OwnEvents()
        self._own_events.port(self._netlink.port_id)
        self._container_devices = ContainerDevices(self._netlink)
        self._links = Links(self._netlink, self._own_events, self._container_devices)
        self.lan = LanDevices(
            self._netlink, self._container_devices
        )  # the devices of macvlan and ipvlan networks
        self.bridging = LanBridgeManager(self._netlink)  # moves the host's NICs into and out of bridges
        self.lan_addresses = LanAddresses(self._netlink)  # services' addresses on the host's NICs
        self.taps = Taps(self._netlink)  # connects guests' taps
        self._table = names.nft_table_name(vxlan_port)
        self._firewall = NftTableManager(self._own_events, self._table)
        self._conntrack = Conntrack()
        self._applier = KernelOpApplier(
            self._netlink, self._links, self._firewall, self._own_events, self._conntrack
        )
        # meshd's rules in other programs' firewalls
        self.openings = AcceptRuleManager(
            self._own_events, self._firewall.socket.foreign_generation, self._table
        )
        self.transit = ForwardingSysctls(self._netlink, self._firewall)  # IP forwarding
        self.barrier = BarrierFilterManager(self._netlink)  # the tc filters behind network policy
        self.reinjection = Reinjection(self._netlink)  # the tc filters of the published ports' gate
        self.routing = Routing(self._netlink)  # the features' routing rules and routes
        self.tunnel_routes = TunnelRoutes(self._netlink, vxlan_port)  # the MTUs of tunnels on narrow paths
        self.names = NameServerAccess(self.openings, self._netlink)
        self.packets = PacketTracer(self._firewall, self._own_events, self._table)
        self._wireguard: Wireguard | None = None
        self._prefetch: BackgroundFdbDump | None = None

    def close(self) -> None:
        """Close the sockets. Kernel objects are left in place."""
        self._netlink.close()
        self._firewall.close()
        self._conntrack.close()
        if self._wireguard is not None:
            self._wireguard.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def dump(
        self, cluster_mark: str, firewall: str = "", *, expected: Iterable[KernelObjects] = ()
    ) -> KernelDump:
        """Read our kernel objects, and report other programs' objects on our devices. Raises KernelError.

        ``cluster_mark`` identifies this cluster in device aliases. ``firewall`` is the ruleset text that our
        tables should have been created from.

        If an FDB or neighbour entry in the kernel matches ``expected``, it is removed from ``expected`` and
        omitted from the result. So entries are compared while the kernel is still dumping, and only the
        differences take memory.
        """
        ahead, self._prefetch = self._prefetch or BackgroundFdbDump(), None
        return actual.dump_kernel_objects(
            self._netlink, self._firewall, cluster_mark, firewall,
            self._container_devices, self._vxlan_port, ahead.chunks(), expected,
        )  # fmt: skip

    def own_links(self, cluster_mark: str) -> dict[str, Link]:
        """Read only our devices. That is fast, because their FDB entries are not read. Raises KernelError."""
        return actual.read_own_devices(self._netlink, cluster_mark, self._container_devices)

    def held_elements(self) -> Elements:
        """Read our nftables set elements, even if another meshd version created the sets.

        Raises KernelError.
        """
        return self._firewall.read_elements()

    def follow_tables(self) -> None:
        """Load or remove the nftables rules that depend on a feature's tables. Raises KernelError."""
        self._firewall.follow_tables()

    def prune_rules(self) -> None:
        """Like ``follow_tables``, but also remove the rules that are no longer used. Raises KernelError."""
        self._firewall.prune()

    def tables_of(self, ruleset: Ruleset) -> RulesetTables:
        """Create the manager of a feature's nftables tables. This does not block."""
        return RulesetTables(ruleset, self._firewall)

    def read_ahead(self) -> None:
        """Start reading the FDB on another thread, for the next call of ``dump``.

        Subscribe to kernel events (``watch``) first, so that no change is missed.
        """
        self._prefetch = BackgroundFdbDump()

    def apply(self, ops: Sequence[Op], peers: Mapping[str, VethPeerSpec] | None = None) -> Failures:
        """Apply ops in order, and return those that failed.

        ``peers`` describes the container ends of veth pairs that may be created, keyed by the host end's
        name. Raises KernelError if the kernel cannot be queried at all.
        """
        return self._applier.apply(ops, peers)

    def delete_link(self, name: str) -> None:
        """Delete one of our devices, if it still exists. Raises KernelError."""
        if error := failures.first_error(self._links.delete([name])):
            raise error

    def ends_at(self, pid: int, ifname: str, cluster_mark: str) -> list[str]:
        """Find the veth ``ifname`` in the namespace of process ``pid``, and return the name of its host end.

        The result is a list, which is empty if this cluster has no such veth. Raises KernelError.
        """
        return self._container_devices.ends_at(pid, ifname, names.alias_prefix(cluster_mark))

    def kube_proxy(
        self, source: bytes, destination: bytes, protocol: int, port: int
    ) -> kubeservices.KubeProxyForwarding:
        """Say what kube-proxy's rules do with a call. Any thread may ask. Raises KernelError."""
        return kubeproxy.read_service_forwarding(source, destination, protocol, port)

    def vxlan_source_ports(self, name: str) -> range:
        """Return a VXLAN device's source ports. Raises KernelError, also if the device is missing.

        The range is empty if the device uses the ephemeral ports, as those of 0.2.1807 do.
        """
        device = linkdump.read_device(self._netlink, name)
        if device is None or device.kind != "vxlan":
            raise failures.no_device_error(name)
        return range(*linkdump.PORT_RANGE.unpack(device.data[linkdump.IFLA_VXLAN_PORT_RANGE]))

    def links_exist(self, names: Iterable[str]) -> set[str]:
        """Return those of ``names`` that are devices in this namespace. Raises KernelError."""
        return set(self._links.indices([*names]))

    def ended(self, ends: Mapping[str, int]) -> set[str]:
        """Return the endpoint devices whose container is gone. Raises KernelError.

        Each key of ``ends`` is a device name. The value is the parent's ifindex for a macvlan or ipvlan, and
        0 for the host end of a veth.
        """
        return self._container_devices.ended(ends)

    def far_end(self, device: str) -> ContainerInterface | None:
        """Read an endpoint's interface inside its container, or return None if it is not found.

        ``device`` is the host end of the endpoint's veth pair, or the name of its macvlan or ipvlan device.
        Raises KernelError.
        """
        if not device.startswith(names.CONTAINER_DEVICE):
            return peer_device.read_veth_container_end(self._netlink, device)
        where = self._container_devices.last_known_location(device)
        return None if where is None else peer_device.read_device_in_namespace(self._netlink, *where)

    def passes(self, port: str, bridge: str) -> bool:
        """Return whether a bridge and its port are ready to forward frames. Raises KernelError."""
        return self._links.passes(port, bridge)

    def lost_carrier(self, ports: Sequence[str]) -> dict[str, bool]:
        """Return whether each of these devices has lost its carrier, if it exists. Raises KernelError."""
        return self._links.lost_carrier(ports)

    def foreign_vxlans(self, cluster_mark: str) -> list[ForeignVxlan]:
        """List VXLAN devices that are not this cluster's. Raises KernelError."""
        return vxlans.read_foreign_vxlans(self._netlink, cluster_mark)

    def local_addresses(self) -> set[bytes]:
        """Return every address of this namespace, packed. Raises KernelError."""
        return addresses.read_local_ips(self._netlink)

    def restore_subnet_routes(self, routes: Iterable[Route]) -> list[Route]:
        """Add a dump's ``lost_routes``, and return those that the kernel accepts. Raises KernelError."""
        return subnetroutes.restore(self._netlink, routes)

    def has_other_cluster(self) -> bool:
        """Return whether another cluster's daemon has nftables tables on this host. Raises KernelError."""
        tables = (name for name, _ in self._firewall.socket.tables() if names.is_our_table(name))
        return any(name.partition("_")[0] != self._table for name in tables)

    def second_pass(self, wanted: Set[NetworkId], ours: Iterable[NetworkId]) -> None:
        """Give these networks the tc filters for narrow paths. The rest of ``ours`` lose them."""
        secondpass.sync_redirect_filters(self._netlink, wanted, ours)

    def missing_second_pass(self, wanted: Set[NetworkId]) -> list[Finding]:
        """List the tc filters for narrow paths that these networks lack. Raises KernelError."""
        return secondpass.missing_filters(self._netlink, wanted)

    def forget_connections(self, changed: FlowInvalidatingChanges) -> None:
        """Delete the conntrack entries that ``changed`` has made stale."""
        self._conntrack.forget(changed, self.local_addresses)

    def forget_udp_flows(
        self, ports: Set[int], is_stale: Callable[[ConntrackEntry, Set[bytes]], bool]
    ) -> None:
        """Delete the conntrack entries of UDP flows to ``ports`` for which ``is_stale`` returns True.

        ``is_stale`` is called with the entry and this host's packed addresses.
        """
        local = self.local_addresses()
        self._conntrack.delete_stale_udp_flows(ports, lambda flow: is_stale(flow, local))

    def redirected_tcp(self, ips: Set[bytes]) -> list[TcpConnection]:
        """Return the TCP connections that DNAT has directed to these addresses. Raises KernelError."""
        return self._conntrack.redirected_tcp(ips)

    def forget_tcp(self, connections: Iterable[TcpConnection]) -> None:
        """Delete the conntrack entries of these connections. Raises KernelError."""
        self._conntrack.forget_tcp(connections)

    def published_elsewhere(self) -> list[OtherClusterPort]:
        """Return the ports that other clusters' daemons publish on this host. Raises KernelError."""
        return self._firewall.ports_of_other_clusters()

    def listeners(self) -> list[sockets.Listener]:
        """Return the listening sockets of this namespace. Raises KernelError."""
        return sockets.listeners()

    def underlay(self, wanted: AddressCriteria, cluster_mark: str) -> Underlay:
        """Find the underlay address and interface, ignoring the routes of this cluster's devices.

        Raises KernelError, or ConfigError if this host has no usable address.
        """
        return underlay.read_underlay(self._netlink, wanted, cluster_mark)

    def can_drop_incoming(self) -> bool:
        """Return whether other programs' rules might refuse a packet for this host. Raises KernelError."""
        return incoming.can_drop_incoming()

    def public_interfaces(self) -> frozenset[str]:
        """Return the names of the interfaces that face the internet. Raises KernelError."""
        return uplinks.public_interfaces(self._netlink)

    def routes(self, cluster_mark: str) -> list[HostRoute]:
        """Return the host's routes, except those of this cluster's networks. Raises KernelError."""
        return underlay.read_routes(self._netlink, cluster_mark)

    def diversions(self, ips: Iterable[bytes]) -> dict[Prefix, Diversion]:
        """Return the subnets of those containers that a routing rule cuts off. Raises KernelError."""
        return find_diversions(self._netlink, ips)

    def default_routes(self) -> list[DefaultRoute]:
        """Return the next hops of the host's default routes, the preferred one first. Raises KernelError."""
        return underlay.read_default_routes(self._netlink)

    def lacking(self) -> dict[str, str]:
        """Map each device kind or option that this kernel lacks to its feature. Raises KernelError."""
        options = [*self._firewall.socket.options.all_missing(), *buildconfig.missing_kernel_options()]
        return supported.unsupported_device_kinds(self._netlink) | {
            f"CONFIG_{each.name}": each.needed_for for each in options
        }

    def ruleset(self) -> str:
        """Return the whole nftables ruleset, including other programs' tables. Raises KernelError."""
        return nfttool.list_ruleset(self._own_events)

    def forwarding(self) -> ForwardingSettings:
        """Read the IP forwarding and router advertisement settings. Raises KernelError."""
        found = forwarding.read_forwarding(self._netlink)
        return msgspec.structs.replace(found, limited=frozenset(self.transit.limited))

    def offload(self, names: Iterable[str]) -> list[offload.Device]:
        """Read the checksum offload features of these devices, omitting any without ethtool support."""
        return offload.read(self._netlink.fileno(), names)

    def neighbour_limits(self) -> dict[int, neighlimits.NeighLimit]:
        """Return the neighbour table's size limit for each address family. Raises KernelError."""
        return neighlimits.read()

    def wireguard(self, secret: bytes) -> Wireguard:
        """Create the manager of the WireGuard tunnel. ``secret`` is this host's private WireGuard key."""
        self._wireguard = Wireguard(self._netlink, secret)
        return self._wireguard

    def watch(self, *, own: bool = False) -> KernelEventStream:
        """Subscribe to the kernel's change events.

        Events that meshd caused are included only if ``own`` is true.

        Use the returned KernelEventStream on the event loop's thread, and keep only one open at a time.
        Raises KernelError.
        """
        return KernelEventStream(self._own_events, own=own, port_id=self._netlink.port_id, table=self._table)
