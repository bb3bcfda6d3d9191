"""The kernel of one network namespace, as the daemon sees it.

All methods block (deleting a device takes 20-40 ms), so one worker thread calls them. The sockets stay in the namespace
in which the object was made."""

from collections.abc import Iterable, Mapping, Sequence, Set
from typing import Self

from meshd.config import VXLAN_PORT
from meshd.errors import KernelError
from meshd.kernel import actual
from meshd.kernel.apply import Applier, Failures
from meshd.kernel.devices import farend, supported, vxlans
from meshd.kernel.devices.bridging import Bridging
from meshd.kernel.devices.containers import ContainerDevices
from meshd.kernel.devices.lan import Lan
from meshd.kernel.devices.links import Links, PeerSpec
from meshd.kernel.devices.vxlans import ForeignVxlan
from meshd.kernel.firewall import nfttool
from meshd.kernel.firewall.forwardaccepts import ForwardAccepts
from meshd.kernel.firewall.nameredirect import NameRedirect
from meshd.kernel.firewall.nft import Elsewhere, Firewall
from meshd.kernel.firewall.packetwatch import PacketWatch
from meshd.kernel.host import forwarding, neighlimits, offload, sockets, underlay
from meshd.kernel.host.underlay import Underlay
from meshd.kernel.netlink import netlink
from meshd.kernel.netlink.echoes import Echoes
from meshd.kernel.netlink.watch import Watch
from meshd.kernel.rows import addresses
from meshd.kernel.rows.ahead import Ahead
from meshd.kernel.wireguard.tunnel import Wireguard
from meshd.plan import names
from meshd.plan.changes.ops import Op
from meshd.plan.elements import Elements
from meshd.plan.host.forwarding import Forwarding
from meshd.plan.host.ownaddress import Wanted
from meshd.plan.objects import Dump, FarEnd, Kernel, Link


class Namespace:
    """``vxlan_port``: the cluster's, which tells its objects from another cluster's on this host. ``port_id``: the
    netlink port that notifications of our own changes carry. ``lan``: macvlan and ipvlan networks' devices;
    ``bridging``: operators' bridges."""

    def __init__(self, vxlan_port: int = VXLAN_PORT) -> None:
        self._vxlan_port = vxlan_port
        try:
            self._netlink = netlink.Netlink()
        except OSError as error:
            raise KernelError(
                "opening a netlink socket", errno=error.errno or 0, words=error.strerror or str(error)
            ) from None
        self.port_id = self._netlink.port_id
        self._echoes = Echoes()
        self._echoes.port(self.port_id)
        self._container_devices = ContainerDevices(self._netlink)
        self._links = Links(self._netlink, self._echoes, self._container_devices)
        self.lan = Lan(self._netlink, self._container_devices)
        self.bridging = Bridging(self._netlink)
        self._table = names.table(vxlan_port)
        self._firewall = Firewall(self._echoes, self._table)
        self._forward_accepts = ForwardAccepts(self._echoes, self._firewall.generation, self._table)
        self._applier = Applier(
            self._netlink, self._links, self._firewall, self._forward_accepts, self._echoes
        )
        self.names = NameRedirect(self._firewall, self._echoes, self._netlink, self._table)
        self.packets = PacketWatch(self._firewall, self._echoes, self._table)
        self._wireguard: Wireguard | None = None
        self._ahead: Ahead | None = None

    def close(self) -> None:
        """Close the sockets; the kernel keeps what was programmed."""
        self._netlink.close()
        self._firewall.close()
        self._applier.close()
        if self._wireguard is not None:
            self._wireguard.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def dump(self, cluster_mark: str, firewall: str = "", *, expected: Iterable[Kernel] = ()) -> Dump:
        """Read what is ours and what is foreign. ``cluster_mark``: names.cluster_mark; ``firewall``: the text that
        our tables should have been made from. Raises KernelError.

        A row that is as ``expected`` is taken out of there and left out of the dump. So rows are compared while the
        kernel still lists others, and only differences take memory."""
        ahead, self._ahead = self._ahead or Ahead(), None
        return actual.dump(
            self._netlink, self._firewall, self._forward_accepts, cluster_mark, firewall, self._container_devices, self._vxlan_port,
            ahead.chunks(), expected,
        )  # fmt: skip

    def own_links(self, cluster_mark: str) -> dict[str, Link]:
        """Read our devices alone, which takes no longer for all the rows on them. Raises KernelError."""
        return actual.links(self._netlink, cluster_mark, self._container_devices)

    def held_elements(self) -> Elements:
        """Read what our sets hold, also in tables that another version made. Raises KernelError."""
        return self._firewall.held()

    def read_ahead(self, by_mac: Set[str] = frozenset()) -> None:
        """Begin to read what takes longest of the next dump, on another thread. Call after ``watch``. ``by_mac``: VXLAN
        devices of which only those rows are read whose MACs the bridge leads there."""
        self._ahead = Ahead(by_mac)

    def apply(self, ops: Sequence[Op], peers: Mapping[str, PeerSpec] | None = None) -> Failures:
        """Carry out ops in order; return those that failed. ``peers``: the other ends of veth pairs that may be
        made, by the host end's name. Raises KernelError if nothing can be asked."""
        return self._applier.apply(ops, peers)

    def delete_link(self, name: str) -> None:
        """Delete a device of ours; one that is gone is a success. Raises KernelError."""
        (error,) = self._links.delete([name])
        if error is not None:
            raise error

    def ends_at(self, pid: int, ifname: str, cluster_mark: str) -> list[str]:
        """Return the host's ends of this cluster's veth pairs whose other end is ``ifname`` in a process's
        namespace. Raises KernelError."""
        return self._container_devices.ends_at(pid, ifname, names.alias_head(cluster_mark))

    def links_exist(self, names: Iterable[str]) -> set[str]:
        """Return those of ``names`` that are devices in this namespace. Raises KernelError."""
        return set(self._links.indices([*names]))

    def ended(self, ends: Mapping[str, int]) -> set[str]:
        """Return those of endpoints' devices whose container is gone: see ContainerDevices.ended. Raises KernelError."""
        return self._container_devices.ended(ends)

    def far_end(self, device: str) -> FarEnd | None:
        """Return an endpoint's interface in its container, by the host's end of its veth pair or by the name of its container
        device. None where it is not found. Raises KernelError."""
        if not device.startswith(names.CONTAINER_DEVICE):
            return farend.read(self._netlink, device)
        where = self._container_devices.where(device)
        return None if where is None else farend.read_at(self._netlink, *where)

    def passes(self, port: str, bridge: str) -> bool:
        """Tell whether a bridge's port takes frames by now, and the bridge sends them. Raises KernelError."""
        return self._links.passes(port, bridge)

    def foreign_vxlans(self, cluster_mark: str) -> list[ForeignVxlan]:
        """List VXLAN devices that are not this cluster's. Raises KernelError."""
        return vxlans.foreign(self._netlink, cluster_mark)

    def local_addresses(self) -> set[bytes]:
        """Return every address of this namespace, packed. Raises KernelError."""
        return {seen.ip for seen in addresses.read(self._netlink)}

    def published_elsewhere(self) -> list[Elsewhere]:
        """Return which ports other clusters' daemons publish on this host. Raises KernelError."""
        return self._firewall.elsewhere()

    def listeners(self) -> list[sockets.Listener]:
        """Return which ports sockets of this namespace have. Raises KernelError."""
        return sockets.listeners()

    def underlay(self, wanted: Wanted, cluster_mark: str) -> Underlay:
        """Find what carries the overlay, without what ``cluster_mark``'s devices route. Raises KernelError, and
        ConfigError where this host has no usable address."""
        return underlay.read_underlay(self._netlink, wanted, cluster_mark)

    def lacking(self) -> dict[str, str]:
        """Return the kinds of devices that this kernel cannot make, and what needs each. Raises KernelError."""
        return supported.lacking(self._netlink)

    def ruleset(self) -> str:
        """Return all tables of nftables in this namespace, others' too. Raises KernelError."""
        return nfttool.run(self._echoes, ["list", "ruleset"], about="the firewall cannot be listed")

    def forwarding(self) -> Forwarding:
        """Read what is forwarded, and which devices learn routes by advertisement. Raises KernelError."""
        return forwarding.read_forwarding(self._netlink)

    def offload(self, names: Iterable[str]) -> list[offload.Device]:
        """Read which checksums these devices are left to compute; what ethtool knows nothing of is left out."""
        return offload.read(self._netlink.fileno(), names)

    def neighbour_limits(self) -> dict[int, neighlimits.NeighLimit]:
        """Return how many neighbours the kernel learns, by address family. Raises KernelError."""
        return neighlimits.read()

    def wireguard(self, secret: bytes) -> Wireguard:
        """Return what keeps the tunnel of encrypted networks. ``secret``: this host's private WireGuard key."""
        self._wireguard = Wireguard(self._netlink, secret)
        return self._wireguard

    def watch(self, *, own: bool = False) -> Watch:
        """Start to collect events of what others change, with ``own`` of everything. To be used on the loop's
        thread, one at a time. Raises KernelError."""
        return Watch(self._echoes, own=own, port_id=self.port_id, table=self._table)
