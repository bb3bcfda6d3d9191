"""The request for evidence about a path, and the devices and ports that the path uses on this host."""

from collections.abc import Mapping
from ipaddress import ip_address
from typing import Annotated

import msgspec

from meshd.core.plan import names
from meshd.core.plan.desired import BRIDGED_DRIVERS
from meshd.core.plan.marks import GUARDED
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.errors import BadRequest
from meshd.features.diagnose.facts import End, HexId, Seen
from meshd.model import HostId, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

TRANSLATED_MAX = 16

Mark = Annotated[int, msgspec.Meta(ge=0, lt=2**32)]
WatchName = Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{8})?$")]


class EvidenceRequest(msgspec.Struct, frozen=True):
    """Describes the path that a host is asked to examine."""

    ends: tuple[End, End]  # the source and the target
    network: HexId  # the network's id; "" if the hosts share no network
    watch: WatchName = ""  # a random id for this run of packet tracing; "" if packets are not traced
    port: int = 0  # TCP or UDP port, or 0 for any
    internal: bool = False  # the network has no gateway, so the target's host cannot probe the target
    marks: dict[str, Mark] = {}  # the fwmark for each route look-up, by the keys of Survey.routes
    udp: bool = False
    # The (address, port) pairs to which the source's host DNATs the probes.
    translated: Annotated[tuple[tuple[str, int], ...], msgspec.Meta(max_length=TRANSLATED_MAX)] = ()
    # For DNS probes: the resolvers to which the source's host relays the queries.
    upstream: Annotated[tuple[str, ...], msgspec.Meta(max_length=TRANSLATED_MAX)] = ()
    handshake: bool = False  # also trace the source's TCP acknowledgements, as the flow "acknowledged"

    def other(self, me: HostId) -> End:
        """Return the end of the path that is not on this host, or the source if both ends are here."""
        return next((end for end in self.ends if end.host != me.hex()), self.ends[0])


def gossip_and_wireguard_ports(cluster: Cluster, request: EvidenceRequest) -> dict[str, tuple[str, int, int]]:
    """Return (other host's address, local port, remote port) for gossip and, if used, for WireGuard.

    The keys are "gossip" and "sealed". The result is empty if the path involves no other known host.
    """
    other = bytes.fromhex(request.other(cluster.me).host)
    address = cluster.node.address_of(other)
    if address is None or other == cluster.me:
        return {}
    ports = {"gossip": (address.host, cluster.members[cluster.me].address.port, address.port)}
    network = cluster.networks.get(bytes.fromhex(request.network))
    own_host = cluster.hosts.get(cluster.me)
    peer_host = cluster.hosts.get(other)
    if network is not None and is_encrypted(network) and own_host is not None and peer_host is not None:
        outer = address.host if other in cluster.node.routes.topology.indirect else text_ip(peer_host.vtep)
        ports["sealed"] = (outer, own_host.tunnel_port, peer_host.tunnel_port)
    return ports


def with_observed_fwmarks(request: EvidenceRequest, host: str, seen: Mapping[str, Seen]) -> EvidenceRequest:
    """Return ``request`` with the fwmarks that the probes had on ``host``, as routing may use them."""
    direction = "out" if host == request.ends[0].host else "back"
    flows = {
        "tunnel": (f"sealed_{direction}", direction),
        "control": ("control_out",),
        "out": ("out_bare",),
        "back": ("back_bare",),
    }
    marks = {}
    for traffic, candidates in flows.items():
        by_stage = next((seen[name].marks for name in candidates if name in seen), {})
        marks[traffic] = by_stage.get("leaves", 0) & ~GUARDED or by_stage.get("routed", 0)
    return msgspec.structs.replace(request, marks=marks)


def path_devices_by_role(tables: Tables, request: EvidenceRequest) -> dict[str, str]:
    """Return the names of this host's devices on the path, by role ("bridge", "underlay" and so on)."""
    network_id = bytes.fromhex(request.network)
    network = tables.networks.get(network_id)
    own_host = tables.hosts.get(tables.me)
    devices = {"underlay": own_host.nic if own_host is not None else ""}
    if network is not None and network.driver in BRIDGED_DRIVERS:
        devices |= {"bridge": names.bridge(network_id), "vxlan": names.vxlan(network_id)}
    if network is not None and is_encrypted(network):
        devices["tunnel"] = names.tunnel(tables.me)
    for end in request.ends:
        attachment = tables.attachments.get(bytes.fromhex(end.id))
        if attachment is not None and attachment.host_if.startswith(names.VETH):
            devices[f"port {end.id}"] = attachment.host_if
    return devices


def is_local_bridged_container(tables: Tables, end: End) -> bool:
    """Return whether an end of the path is a container on one of this host's bridges."""
    id_ = bytes.fromhex(end.id)
    endpoint = tables.endpoints.get(id_)
    attachment = tables.attachments.get(id_)
    if endpoint is None or attachment is None or not end.ip or not attachment.host_if.startswith(names.VETH):
        return False
    return ip_address(end.ip).packed in endpoint.ips


def validate_request(request: EvidenceRequest) -> EvidenceRequest:
    """Return another host's request if its addresses, which end up in nft rules, are valid.

    Raises BadRequest.
    """
    try:
        for end in request.ends:
            ip_address(end.ip or "::")
        for address in (*(each for each, _ in request.translated), *request.upstream):
            ip_address(address)
    except ValueError:
        raise BadRequest("the question is not understood") from None
    return request
