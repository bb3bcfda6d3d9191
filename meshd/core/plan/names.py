"""The names, MACs and ownership marks of meshd's devices.

All of them are derived from ids, so the daemon finds its devices again after a restart.
"""

import hashlib
from collections.abc import Callable, Iterable

from meshd.config import VXLAN_PORT
from meshd.model import ID_BYTES, EndpointId, HostId, NetworkId

MARK = "meshd"
NAME_HEX = 8
"""How many hex digits of an id go into a device name. IFNAMSIZ allows 15 characters; fewer read better."""

NAME_SERVERS = ("169.254.53.53", "fd53::53")
"""The addresses at which containers reach their host's name server.

They are the same on every host, and neither is routed on the site's network.
"""

NAME_PORT = 7953
"""The name server's port, to which the firewall redirects port 53.

An unprivileged process cannot listen on port 53. While the daemon is down, the site's resolvers answer
instead.
"""

FEED_PORT = 7954
"""The TCP port of the feeds for Traefik and Prometheus, at the name server's addresses."""

DOCKER_RESOLVER = "127.0.0.11"
"""The address of Docker's embedded DNS server in each container."""


BRIDGE = "mo"
ANY_BRIDGE = BRIDGE + "?" * NAME_HEX
"""A made-up bridge name, to test whether other firewalls' rules would match a future bridge of ours."""
HOST = BRIDGE + "x"
"""The name prefix of --host-access devices. Other firewalls' accept rules for "mo*" cover them too."""
VXLAN, VETH, PEER, CONTAINER_DEVICE, SHIM, TUNNEL = "mv", "mh", "mp", "mu", "ms", "mw"
SINK = "md"
GUEST = "mg"  # not in PREFIXES, because the reconciler manages only the other end of that veth pair
RESOLVED = "moresolved"  # the device on which `meshctl dns host` configures systemd-resolved
RESOLVED_PEER = "mpresolved"
PREFIXES = (HOST, BRIDGE, VXLAN, VETH, PEER, CONTAINER_DEVICE, SHIM, TUNNEL, SINK)

MAC_FOLLOWS = b"itsmac"  # in the id of an adopted endpoint, separates the lost id's first bytes from the MAC
LAN_TAIL = "lan"  # ends the alias of a LAN bridge
CONTAINER_ALIAS_COLONS = 3


def nft_table_name(vxlan_port: int) -> str:
    """Return the name of the nftables tables of the cluster that uses this VXLAN port.

    Two clusters on one host use different ports, and so get separate tables.
    """
    return MARK if vxlan_port == VXLAN_PORT else f"{MARK}-{vxlan_port}"


def is_our_table(name: str) -> bool:
    """Return whether an nftables table belongs to any meshd cluster on this host, judging by its name."""
    return name.partition("_")[0].partition("-")[0] == MARK


def vxlan_port_of_table(table_name: str) -> int:
    """Return the VXLAN port that belongs to a table name. This reverses ``nft_table_name``."""
    return int(table_name.partition("-")[2] or VXLAN_PORT)


def _device_namer(prefix: str) -> Callable[[bytes], str]:
    """Return a function that names a device with ``prefix`` and the first digits of an id."""
    return lambda id_: prefix + id_.hex()[:NAME_HEX]


vxlan = _device_namer(VXLAN)  # the VXLAN device of an overlay network
bridge = _device_namer(BRIDGE)  # the bridge of an overlay or ``bridge`` network
veth = _device_namer(VETH)  # the end of an endpoint's veth pair that stays in the host's namespace
peer = _device_namer(
    PEER
)  # the container end of an endpoint's veth pair, until the caller moves and renames it
guest = _device_namer(GUEST)  # the same end of a guest's veth pair, which stays on the host
host = _device_namer(HOST)  # the device that connects the host itself to an overlay network (--host-access)
shim = _device_namer(SHIM)
"""Names the device that connects the host itself to a macvlan or ipvlan network (--host-access).

It lacks the bridges' prefix because it leads to the LAN, so other firewalls need no accept rule for it.
"""
container_device = _device_namer(CONTAINER_DEVICE)
"""Names an endpoint's macvlan or ipvlan device.

meshd refers to the device by this name even if the container renames it.
"""

tunnel = _device_namer(TUNNEL)
"""Names the WireGuard device of encrypted networks, from the host's id.

wireguard-go names its socket after the device, so the name must be unique across a machine's network
namespaces.
"""
# The device that drops encrypted networks' packets while WireGuard is down, named from the host's id.
sink = _device_namer(SINK)


def blackhole_veth_peer(host_id: bytes) -> str:
    """Name the veth peer of the device that drops the tunnel's packets while WireGuard is down."""
    return sink(bytes(byte ^ 0xFF for byte in host_id))


def looks_like_meshd_device(name: str) -> bool:
    """Return whether a name has the form of meshd's device names. Only the alias proves ownership."""
    hex_part = name.removeprefix(next((prefix for prefix in PREFIXES if name.startswith(prefix)), name))
    return len(hex_part) == NAME_HEX and not hex_part.strip("0123456789abcdef")


def similar_foreign_names(devices: Iterable[str]) -> list[str]:
    """Return the names that start like those of meshd's bridges, but belong to other programs' devices."""
    return sorted(
        name
        for name in devices
        if name.startswith(BRIDGE) and not looks_like_meshd_device(name) and name != RESOLVED
    )


def _mac_from_seed(seed: bytes) -> bytes:
    """Return a locally administered unicast MAC: 02, followed by 40 bits of the seed's BLAKE2b hash.

    The seed is never an IP address, because addresses are reused and MACs must not be.
    """
    return b"\x02" + hashlib.blake2b(seed, digest_size=5).digest()


def endpoint_mac(endpoint: EndpointId) -> bytes:
    """Return the 6-byte MAC of an endpoint that did not request a specific one."""
    return mac_in_id(endpoint) or _mac_from_seed(endpoint)


def id_with_mac(beginning: bytes, mac: bytes) -> EndpointId:
    """Build an id for an endpoint whose record was lost. The id yields the same device names and MAC."""
    return beginning + MAC_FOLLOWS + mac


def mac_in_id(endpoint: EndpointId) -> bytes:
    """Return the MAC embedded in the id of an endpoint whose record was rebuilt, or b"" for other ids."""
    rest = endpoint[NAME_HEX // 2 :]
    return rest.removeprefix(MAC_FOLLOWS) if rest.startswith(MAC_FOLLOWS) else b""


def gateway_mac(network: NetworkId) -> bytes:
    """Return the 6-byte MAC of a network's bridge.

    It is the same on every host, so an endpoint's neighbour entry for the gateway stays valid when the
    endpoint moves.
    """
    return _mac_from_seed(b"gateway" + network)


def vtep_mac(network: NetworkId, host: HostId) -> bytes:
    """Return the 6-byte MAC of a host's VXLAN device in a network."""
    return _mac_from_seed(b"vtep" + network + host)


def cluster_alias_mark(cluster: bytes) -> str:
    """Return the 8 hex digits that identify a cluster in device aliases."""
    return cluster.hex()[:NAME_HEX]


def ownership_alias(mark: str, network: NetworkId, endpoint: EndpointId = b"") -> str:
    """Return the IFLA_IFALIAS that marks a device as meshd's.

    ``mark`` comes from ``cluster_alias_mark``. For a veth, pass its ``endpoint``, so that the device is
    recognised even if it is renamed.
    """
    whose = f":{endpoint.hex()[:NAME_HEX]}" if endpoint else ""
    return alias_prefix(mark) + network.hex() + whose


def container_device_alias(mark: str, network: NetworkId, endpoint: EndpointId) -> str:
    """Return the IFLA_IFALIAS of a device that moves into a container, which may rename it freely."""
    return f"{ownership_alias(mark, network)}:{endpoint.hex()}"


def lan_bridge_alias(mark: str, bridge: bytes) -> str:
    """Return the IFLA_IFALIAS of a LAN bridge. meshd owns the bridge, but not the host's addresses on it."""
    return f"{ownership_alias(mark, bridge)}:{LAN_TAIL}"


def is_lan_bridge(text: str) -> bool:
    """Return whether an alias belongs to a LAN bridge of any cluster."""
    return text.startswith(f"{MARK}:") and text.endswith(f":{LAN_TAIL}")


def lan_bridge_mac(bridge: bytes) -> bytes:
    """Return the 6-byte MAC that a LAN bridge has while it has no ports. ``bridge`` is its random id."""
    return _mac_from_seed(b"lan" + bridge)


def alias_prefix(mark: str) -> str:
    """Return the prefix shared by the aliases of all of a cluster's devices."""
    return f"{MARK}:{mark}:"


def network_id_from_alias(text: str, mark: str) -> NetworkId | None:
    """Return the network id in an alias, or None if the alias does not have this cluster's mark."""
    head = alias_prefix(mark)
    if not text.startswith(head):
        return None
    try:
        return bytes.fromhex(text[len(head) :].partition(":")[0])
    except ValueError:
        return None


def endpoint_id_from_alias(text: str, mark: str) -> EndpointId | None:
    """Return the endpoint id in a container device's alias, or None if it is not from this cluster."""
    found = b"" if network_id_from_alias(text, mark) is None else endpoint_in_alias(text)
    return found if len(found) == ID_BYTES else None  # a veth's alias has only the start of the id


def endpoint_in_alias(text: str) -> bytes:
    """Return the full or partial endpoint id in one of meshd's aliases, or b"" if it has none."""
    try:
        return bytes.fromhex(text.rpartition(":")[2]) if text.count(":") == CONTAINER_ALIAS_COLONS else b""
    except ValueError:
        return b""
