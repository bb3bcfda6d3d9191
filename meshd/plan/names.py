"""Names of kernel objects: devices, MACs and the ownership mark. All follow from ids, so a daemon finds its
objects again after a restart."""

import hashlib
from collections.abc import Callable

from meshd.config import VXLAN_PORT
from meshd.model import ID_BYTES, EndpointId, HostId, NetworkId

MARK = "meshd"
NAME_HEX = 8
"""Hex digits of an id in a device name: IFNAMSIZ leaves 15 characters, people leave fewer."""

NAME_SERVERS = ("169.254.53.53", "fd53::53")
"""Where every container finds its host's name server: the same addresses on all hosts. The site routes neither."""

NAME_PORT = 7953
"""The firewall leads port 53 here. An unprivileged process cannot listen on 53, and while the daemon is away the
site's resolvers answer."""

NAME_TABLE = 7953
"""The host's routing table for its name server's answers alone: the ways into internal networks, which the main table
does not have."""

FORWARDED_QUERY = "0:35"
"""The packet priority that labels a DNS query which a container forwards for another machine. The name server
knows its clients by source address, so such a query is not redirected to it. A packet mark could collide with
the marks of other programs."""

BRIDGE = "mo"
HOST = BRIDGE + "x"
"""Bridges and the host's own devices begin alike, so one pair of rules in somebody else's chain covers them all."""
VXLAN, VETH, PEER, CONTAINER_DEVICE, SHIM, TUNNEL = "mv", "mh", "mp", "mu", "ms", "mw"
SINK = "md"
PREFIXES = (HOST, BRIDGE, VXLAN, VETH, PEER, CONTAINER_DEVICE, SHIM, TUNNEL, SINK)


def table(vxlan_port: int) -> str:
    """Name the nftables tables of the cluster on a VXLAN port. Two clusters on one host have different ports, and
    so different tables."""
    return MARK if vxlan_port == VXLAN_PORT else f"{MARK}-{vxlan_port}"


def vxlan_port(table_name: str) -> int:
    """Return the VXLAN port of the cluster whose tables are called so."""
    return int(table_name.partition("-")[2] or VXLAN_PORT)


def _by_id(prefix: str) -> Callable[[bytes], str]:
    """Return what names devices by the beginning of their network's or endpoint's id."""
    return lambda id_: prefix + id_.hex()[:NAME_HEX]


vxlan = _by_id(VXLAN)
"""Names the VXLAN device of an overlay network."""
bridge = _by_id(BRIDGE)
"""Names the bridge of an overlay or ``bridge`` network."""
veth = _by_id(VETH)
"""Names the end of an endpoint's veth pair that stays in the host's namespace."""
peer = _by_id(PEER)
"""Names the end of an endpoint's veth pair that the caller moves away, until it is renamed there."""
host = _by_id(HOST)
"""Names the device by which the host itself is on an overlay network (--host-access)."""
shim = _by_id(SHIM)
"""Names the host's own device on a macvlan network (--host-access). It is not named like a bridge: it leads to the
LAN, and no other firewall need let it through."""
container_device = _by_id(CONTAINER_DEVICE)
"""Names an endpoint's macvlan or ipvlan device. The caller renames it in the container; plans keep this name."""

tunnel = _by_id(TUNNEL)
"""Names the device of the tunnel of encrypted networks, by the id of the host. wireguard-go files its socket under that
name, for all network namespaces of a machine."""
sink = _by_id(SINK)
"""Names the device that drops the tunnel's packets while WireGuard is down, by the id of the host."""


def sink_peer(host_id: bytes) -> str:
    """Name the other end of the sink's veth pair."""
    return sink(bytes(byte ^ 0xFF for byte in host_id))


def is_ours(name: str) -> bool:
    """Tell whether a device is named as ours are; only the alias proves that it is ours."""
    hex_part = name.removeprefix(next((prefix for prefix in PREFIXES if name.startswith(prefix)), name))
    return len(hex_part) == NAME_HEX and not hex_part.strip("0123456789abcdef")


def _local_mac(seed: bytes) -> bytes:
    """Make a locally administered unicast MAC: 02 and 40 bits of BLAKE2b. It never comes from an address:
    addresses are used again, MACs must not be (moby #52661)."""
    return b"\x02" + hashlib.blake2b(seed, digest_size=5).digest()


def endpoint_mac(endpoint: EndpointId) -> bytes:
    """Return the 6-byte MAC of an endpoint that asked for none."""
    return mac_in(endpoint) or _local_mac(endpoint)


MAC_FOLLOWS = b"itsmac"


def id_with_mac(beginning: bytes, mac: bytes) -> EndpointId:
    """Make an id for an endpoint of which only devices are left: it gives the same device names and the same MAC."""
    return beginning + MAC_FOLLOWS + mac


def mac_in(endpoint: EndpointId) -> bytes:
    """Return the MAC in an id that ``id_with_mac`` made, b"" for any other id."""
    rest = endpoint[NAME_HEX // 2 :]
    return rest.removeprefix(MAC_FOLLOWS) if rest.startswith(MAC_FOLLOWS) else b""


def gateway_mac(network: NetworkId) -> bytes:
    """Return the 6-byte MAC of a network's bridge. It is the same on every host: an endpoint that moves keeps its
    neighbour entry."""
    return _local_mac(b"gateway" + network)


def vtep_mac(network: NetworkId, host: HostId) -> bytes:
    """Return the 6-byte MAC of a host's VXLAN device in a network."""
    return _local_mac(b"vtep" + network + host)


def cluster_mark(cluster: bytes) -> str:
    """Return the 8 hex digits that stand for a cluster in every mark."""
    return cluster.hex()[:NAME_HEX]


def alias(mark: str, network: NetworkId, endpoint: EndpointId = b"") -> str:
    """Return the IFLA_IFALIAS of every device of ours. ``mark``: from ``cluster_mark``. ``endpoint``: whose veth
    it is, so that it is recognised under another name."""
    whose = f":{endpoint.hex()[:NAME_HEX]}" if endpoint else ""
    return f"{MARK}:{mark}:{network.hex()}{whose}"


def container_device_alias(mark: str, network: NetworkId, endpoint: EndpointId) -> str:
    """Return the IFLA_IFALIAS of a device that goes into a container, where its name is the container's business."""
    return f"{alias(mark, network)}:{endpoint.hex()}"


def lan_bridge_alias(mark: str, bridge: bytes) -> str:
    """Return the IFLA_IFALIAS of an operator's bridge. It carries the host's own addresses: only the bridge itself
    is ours."""
    return f"{alias(mark, bridge)}:{LAN_TAIL}"


LAN_TAIL = "lan"


def is_lan_bridge(text: str) -> bool:
    """Tell whether an alias is that of a bridge that an operator made, of whichever cluster."""
    return text.startswith(f"{MARK}:") and text.endswith(f":{LAN_TAIL}")


def lan_bridge_mac(bridge: bytes) -> bytes:
    """Return the 6-byte MAC that an operator's bridge has while it has no port. ``bridge``: its random id."""
    return _local_mac(b"lan" + bridge)


def alias_head(mark: str) -> str:
    """Return what every alias of a cluster's devices begins with."""
    return f"{MARK}:{mark}:"


def alias_network(text: str, mark: str) -> NetworkId | None:
    """Return the network that an alias names, or None if it is not this cluster's mark."""
    head = alias_head(mark)
    if not text.startswith(head):
        return None
    try:
        return bytes.fromhex(text[len(head) :].partition(":")[0])
    except ValueError:
        return None


def alias_endpoint(text: str, mark: str) -> EndpointId | None:
    """Return the endpoint that a container device's alias names, or None if it is not one of this cluster."""
    found = b"" if alias_network(text, mark) is None else alias_whose(text)
    return found if len(found) == ID_BYTES else None  # a veth's names the id's beginning only


def alias_whose(text: str) -> bytes:
    """Return as much of an endpoint's id as an alias of ours has; b"" where it is no endpoint's."""
    try:
        return bytes.fromhex(text.rpartition(":")[2]) if text.count(":") == CONTAINER_ALIAS_COLONS else b""
    except ValueError:
        return b""


CONTAINER_ALIAS_COLONS = 3
