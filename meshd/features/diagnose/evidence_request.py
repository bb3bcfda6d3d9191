"""The request for evidence about a path, and the devices and ports that the path uses on this host."""

from collections.abc import Mapping
from ipaddress import ip_address
from typing import Annotated

import msgspec

from meshd.core.plan import names
from meshd.core.plan.desired import BRIDGED_DRIVERS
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


def gossip_and_wireguard_ports(cluster: Cluster, asked: EvidenceRequest) -> dict[str, tuple[str, int, int]]:
    """Return (other host's address, local port, remote port) for gossip and, if used, for WireGuard.

    The keys are "gossip" and "sealed". The result is empty if the path involves no other known host.
    """
    other = bytes.fromhex(asked.other(cluster.me).host)
    address = cluster.node.address_of(other)
    if address is None or other == cluster.me:
        return {}
    found = {"gossip": (address.host, cluster.members[cluster.me].address.port, address.port)}
    network = cluster.networks.get(bytes.fromhex(asked.network))
    mine = cluster.hosts.get(cluster.me)
    theirs = cluster.hosts.get(other)
    if network is not None and is_encrypted(network) and mine is not None and theirs is not None:
        outer = address.host if other in cluster.node.routes.topology.indirect else text_ip(theirs.vtep)
        found["sealed"] = (outer, mine.tunnel_port, theirs.tunnel_port)
    return found


def with_observed_fwmarks(asked: EvidenceRequest, host: str, seen: Mapping[str, Seen]) -> EvidenceRequest:
    """Return ``asked`` with the fwmarks that the probes had on ``host``, as routing may depend on them."""
    word = "out" if host == asked.ends[0].host else "back"
    flows = {
        "tunnel": (f"sealed_{word}", word),
        "control": ("control_out",),
        "out": ("out_bare",),
        "back": ("back_bare",),
    }
    marks = {}
    for traffic, candidates in flows.items():
        by_stage = next((seen[name].marks for name in candidates if name in seen), {})
        marks[traffic] = by_stage.get("leaves") or by_stage.get("routed", 0)
    return msgspec.structs.replace(asked, marks=marks)


def path_devices_by_role(tables: Tables, asked: EvidenceRequest) -> dict[str, str]:
    """Return the names of this host's devices on the path, by role ("bridge", "underlay" and so on)."""
    network_id = bytes.fromhex(asked.network)
    network = tables.networks.get(network_id)
    mine = tables.hosts.get(tables.me)
    found = {"underlay": mine.nic if mine is not None else ""}
    if network is not None and network.driver in BRIDGED_DRIVERS:
        found |= {"bridge": names.bridge(network_id), "vxlan": names.vxlan(network_id)}
    if network is not None and is_encrypted(network):
        found["tunnel"] = names.tunnel(tables.me)
    for each in asked.ends:
        at = tables.attachments.get(bytes.fromhex(each.id))
        if at is not None and at.host_if.startswith(names.VETH):
            found[f"port {each.id}"] = at.host_if
    return found


def is_local_bridged_container(tables: Tables, end: End) -> bool:
    """Return whether an end of the path is a container on one of this host's bridges."""
    id_ = bytes.fromhex(end.id)
    endpoint = tables.endpoints.get(id_)
    at = tables.attachments.get(id_)
    if endpoint is None or at is None or not end.ip or not at.host_if.startswith(names.VETH):
        return False
    return ip_address(end.ip).packed in endpoint.ips


def validate_request(asked: EvidenceRequest) -> EvidenceRequest:
    """Return another host's request if its addresses, which end up in nft rules, are valid.

    Raises BadRequest.
    """
    try:
        for end in asked.ends:
            ip_address(end.ip or "::")
        for address in (*(each for each, _ in asked.translated), *asked.upstream):
            ip_address(address)
    except ValueError:
        raise BadRequest("the question is not understood") from None
    return asked
