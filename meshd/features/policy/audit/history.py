"""One host's record of denied flows, with both ends as they were at the time. No I/O."""

import heapq
from collections.abc import Hashable, Iterable
from typing import Literal

import msgspec

from meshd.features.policy.audit.suggest import workload_labels
from meshd.features.policy.model.peers import FlowPeer, PeerRole
from meshd.model import NetworkId, PackedIp

FLOWS_MAX = 10_000
BYTES_MAX = 8 << 20  # limit on the encoded flows, which matters only if labels are very long
KEPT_S = 35 * 24 * 3600  # how long a flow is kept after its last packet; an audit can cover monthly jobs
ENDED_MAX = 1000  # limit on the ended endpoints that are remembered, not counting replicas
RECENT_S = 180  # the period for which `meshctl flows` counts denied packets
BUCKET_S = 5  # the resolution of those counts
TRIMMED = 0.9  # a full history is cut to this share of the limits, so that it is not cut again at once


class End(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """One end of a denied flow."""

    name: str  # the name of an endpoint or a service, "host", or an address
    role: PeerRole
    ip: PackedIp | None = None
    names: tuple[str, ...] = ()
    labels: tuple[str, ...] = ()
    pending: bool = False  # its container runtime never reported its names and labels
    domains: tuple[str, ...] = ()

    @classmethod
    def of(cls, name: str, peer: FlowPeer) -> "End":
        """Record one end of a flow."""
        return cls(name, peer.role, peer.ip or None, peer.names, peer.labels, peer.pending, peer.domains)

    def peer(self) -> FlowPeer:
        """Describe this end in the terms that selectors match."""
        return FlowPeer(
            self.role, self.ip or b"", self.names, self.labels, self.pending, domains=self.domains
        )


class DeniedFlowKey(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """What was denied."""

    network: NetworkId
    direction: Literal["ingress", "egress"]
    audit: bool
    source: End
    destination: End  # the endpoint, service or address that was called; for multicast, the receiver
    protocol: str
    port: int  # the port that was called
    target: int  # the port that a rule must allow: for a call to a service, the backends' port
    group: PackedIp | None = None  # the multicast or broadcast address to which the packets were sent
    # The Kubernetes NetworkPolicy objects that denied the flow, or None if meshd's own policy did.
    network_policies: tuple[str, ...] | None = None


class Seen(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How often and when a flow was denied. Times are Unix seconds."""

    packets: int
    first: float
    last: float

    def merged_with(self, other: "Seen | None") -> "Seen":
        """Combine two observations of a flow."""
        if other is None:
            return self
        return Seen(self.packets + other.packets, min(self.first, other.first), max(self.last, other.last))


class SavedHistory(msgspec.Struct, frozen=True):
    """A history as it is stored."""

    version: Literal[1]
    flows: list[tuple[DeniedFlowKey, Seen]]
    gaps: dict[NetworkId, float]
    ended: list[tuple[NetworkId, End, float]]


class DeniedFlowHistory:
    """The denied flows of one host."""

    def __init__(self) -> None:
        self.flows: dict[DeniedFlowKey, Seen] = {}
        self.gaps: dict[NetworkId, float] = {}  # for each network, when a flow was last lost for lack of room
        # The endpoints of any host that have ended, oldest first. They may run again, so a suggested rule
        # must not cover them by accident.
        self.ended: dict[Hashable, tuple[NetworkId, End, float]] = {}
        self._recent: dict[DeniedFlowKey, list[Seen]] = {}  # the last RECENT_S of each flow; not stored
        self._bytes = 0

    def add_ended_endpoint(self, network: NetworkId, end: End, now: float) -> None:
        """Remember the names and labels of an endpoint that has ended."""
        key = network, workload_labels(end.labels) or (end.names, end.labels)
        self.ended.pop(key, None)
        self.ended[key] = network, end, now
        if len(self.ended) > ENDED_MAX:
            del self.ended[next(iter(self.ended))]

    def add(self, flow: DeniedFlowKey, seen: Seen) -> bool:
        """Count packets of a flow, and return whether the flow is new."""
        before = self.flows.get(flow)
        self.flows[flow] = seen.merged_with(before)
        if before is None:
            self._bytes += _stored_flow_bytes(flow)
        return before is None

    def add_reading(self, flow: DeniedFlowKey, seen: Seen) -> bool:
        """Like ``add``, for packets that the kernel has just counted."""
        buckets = [each for each in self._recent.get(flow, ()) if seen.last - each.last <= RECENT_S]
        is_same_bucket = bool(buckets) and seen.last - buckets[-1].first < BUCKET_S
        buckets.append(seen.merged_with(buckets.pop() if is_same_bucket else None))
        self._recent[flow] = buckets
        return self.add(flow, seen)

    def recent_packets(self, flow: DeniedFlowKey, seen: Seen, now: float) -> int:
        """Return how many of the packets ``seen`` were denied in the last RECENT_S."""
        if now - seen.first <= RECENT_S:
            return seen.packets
        counted = sum(each.packets for each in self._recent.get(flow, ()) if now - each.last <= RECENT_S)
        # After a restart, only the time of the last packet is known.
        return counted or int(now - seen.last <= RECENT_S)

    def remove(self, flows: Iterable[DeniedFlowKey]) -> None:
        """Forget flows."""
        for flow in flows:
            del self.flows[flow]
            self._recent.pop(flow, None)
            self._bytes -= _stored_flow_bytes(flow)

    def expire(self, now: float) -> None:
        """Forget everything that is older than KEPT_S."""
        self.remove([flow for flow, seen in self.flows.items() if now - seen.last > KEPT_S])
        self._recent = {flow: each for flow, each in self._recent.items() if now - each[-1].last <= RECENT_S}
        self.gaps = {network: at for network, at in self.gaps.items() if now - at <= KEPT_S}
        self.ended = {key: each for key, each in self.ended.items() if now - each[2] <= KEPT_S}

    def exceeds_share_of_limit(self, share: float = 1.0) -> bool:
        """Return whether the flows exceed ``share`` of a limit."""
        return len(self.flows) > FLOWS_MAX * share or self._bytes > BYTES_MAX * share

    def trim(self, now: float) -> None:
        """Make room, at first without losing a suggestion.

        If that is not enough, the pairs of workloads with the most flows lose their oldest. So a port scan
        displaces only its own flows.
        """
        self._merge_replica_flows()
        pairs: dict[Hashable, list[DeniedFlowKey]] = {}
        for flow in sorted(self.flows, key=lambda each: -self.flows[each].last):
            pairs.setdefault(
                (flow.network, _quota_key(flow.source), _quota_key(flow.destination)), []
            ).append(flow)
        lists = [*pairs.values()]
        largest = [(-len(flows), -number) for number, flows in enumerate(lists)]
        heapq.heapify(largest)
        while self.exceeds_share_of_limit(TRIMMED):
            count, number = largest[0]
            heapq.heapreplace(largest, (count + 1, number))
            self.remove([flow := lists[-number].pop()])
            self.gaps[flow.network] = now

    def _merge_replica_flows(self) -> None:
        """Fold each flow into the latest one between the same workloads, such as the last run of a job."""
        latest: dict[Hashable, DeniedFlowKey] = {}
        for flow in sorted(self.flows, key=lambda each: -self.flows[each].last):
            ends = (workload_labels(end.labels) or end for end in (flow.source, flow.destination))
            key = (flow.network, flow.direction, flow.audit, flow.protocol, flow.port, flow.group, *ends)
            if (
                kept := latest.setdefault((*key, flow.destination.role, flow.network_policies), flow)
            ) is not flow:
                self.add(kept, self.flows[flow])
                self.remove([flow])

    def saved(self) -> SavedHistory:
        """Return a copy for storage."""
        return SavedHistory(1, [*self.flows.items()], dict(self.gaps), [*self.ended.values()])

    def restore(self, saved: SavedHistory) -> None:
        """Add a stored history."""
        for flow, seen in saved.flows:
            self.add(flow, seen)
        self.gaps |= saved.gaps
        for each in saved.ended:
            self.add_ended_endpoint(*each)


def _stored_flow_bytes(flow: DeniedFlowKey) -> int:
    return len(msgspec.json.encode(flow)) + 64  # and its Seen


def _quota_key(end: End) -> Hashable:
    """Return what an end's flows are charged to. All plain addresses of one kind share their room."""
    return (workload_labels(end.labels) or end.labels or end.name) if end.names or end.labels else end.role
