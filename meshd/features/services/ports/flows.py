"""Describes the traffic that a host's ports need, as other firewalls see it. No I/O."""

from collections.abc import Iterator, Sequence
from enum import Enum
from ipaddress import ip_address
from typing import NamedTuple

from meshd.core.plan.host.verdicts import Packet
from meshd.core.state.addresses.layout import Prefix
from meshd.system.kernel.host.uplinks import Uplink

CLIENT_PORT = 49152  # stands for a client's source port
DSTNAT = -100  # the priority at which DNAT happens
FIREWALLD_PREROUTING = 10  # the priority that the table ``uplinks`` takes care of (rules.py)


class TrafficKind(Enum):
    """How traffic reaches a port. The value describes the traffic in a message."""

    PUBLISHED = "published port {port} of {owner}"
    CALLED = "containers' connections to port {port} of {owner}"
    FORWARDED = "the clients that other hosts forward to {owner}"
    CHECKED = "the health checks of {owner}"
    # These two concern only networks with host access, and only reverse-path rules (hostaccess.py).
    SENT = "containers' packets from {owner}"
    FROM_HOST = "this host's own packets into {owner}"


class Flow(NamedTuple):
    """One kind of traffic that must pass this host's firewalls."""

    way: TrafficKind
    owner: str  # such as "service web"
    bridge: str
    version: int  # the IP version
    protocol: str
    ports: range = range(0)  # the ports that the client calls
    target: int = 0  # the first port in the container, or 0 if that is unknown
    within: Prefix | None = None  # the host addresses that a published port is limited to
    marked: bool = False  # for Way.SENT: the packets have their bridge's mark in the prerouting hook

    @property
    def text(self) -> str:
        """Describe the traffic for the operator."""
        return self.way.value.format(owner=self.owner, port=f"{span(self.ports, '-')}/{self.protocol}")

    @property
    def targets(self) -> range:
        """The ports in the container."""
        return range(self.target, self.target + max(len(self.ports), 1))

    def is_on(self, uplink: Uplink) -> bool:
        """Return whether this is a published port that is open on an interface's address."""
        ip = ip_address(uplink.ip)
        is_open = ip.version == self.version and (self.within is None or ip in self.within)
        return self.way is TrafficKind.PUBLISHED and is_open


class Probe(NamedTuple):
    """A flow's packets at one hook. The flow is blocked if a chain refuses all of them."""

    hook: str
    packets: Sequence[Packet]
    uplink: str = ""  # set if only the clients on this second uplink are concerned


def span(ports: range, separator: str) -> str:
    """Format one port, or the first and the last of several."""
    return separator.join(map(str, dict.fromkeys([*ports[:1], *ports[-1:]])))


def probes(flow: Flow, uplinks: Sequence[Uplink]) -> Iterator[Probe]:
    """Yield the packets that stand for a flow."""
    packet: Packet = {
        "meta nfproto": f"ipv{flow.version}",
        "meta l4proto": flow.protocol,
        "ip protocol" if flow.version == 4 else "ip6 nexthdr": flow.protocol,
        "ct state": "new",
        "ct status": "dnat" if flow.way in (TrafficKind.PUBLISHED, TrafficKind.CALLED) else "",
        "meta oifname": flow.bridge,
    }
    request = {
        **packet,
        **({f"{flow.protocol} dport": flow.target, "th dport": flow.target} if flow.target else {}),
    }
    request |= {"ct original proto-dst": flow.ports[0]} if packet["ct status"] else {}
    match flow.way:
        case TrafficKind.PUBLISHED:
            open_on = [each for each in uplinks if flow.is_on(each)]
            if open_on:
                yield Probe("forward", [_arriving(request, each.device) for each in open_on])
            for each in (each for each in open_on if each.is_second):
                astray = _arriving(request, each.device, strict=False, marked=False)
                yield from (Probe(hook, [astray], each.device) for hook in ("prerouting", "forward"))
        case TrafficKind.CALLED:
            yield Probe("forward", [_arriving(request, flow.bridge)])
        case TrafficKind.FORWARDED:
            forwarded = _arriving(request, flow.bridge, strict=False)
            yield from (Probe(hook, [forwarded]) for hook in ("prerouting", "forward"))
            to_client = dict.fromkeys((f"{flow.protocol} dport", "th dport"), CLIENT_PORT)
            yield Probe("output", [{**packet, **to_client, "ct state": "untracked"}])
        case TrafficKind.CHECKED:
            yield Probe("output", [request])
        case TrafficKind.SENT:
            for hook, marked in (("prerouting", flow.marked), ("forward", False)):
                yield Probe(hook, [_arriving(_anywhere(packet), flow.bridge, strict=False, marked=marked)])
        # Even a loose check fails, because the source is one of the host's addresses.
        case TrafficKind.FROM_HOST:
            own = {**packet, "ct state": "untracked", "fib saddr": False, "fib saddr . mark": False}
            for hook in ("prerouting", "forward"):
                yield Probe(hook, [_arriving(own, flow.bridge, strict=False, marked=False)])


def sees_container_address(flow: Flow, priority: int) -> bool:
    """Return whether a prerouting chain sees a second uplink's requests with the container's address."""
    return priority > DSTNAT and (flow.version, priority) != (6, FIREWALLD_PREROUTING)


def _anywhere(packet: Packet) -> Packet:
    return {field: value for field, value in packet.items() if field != "meta oifname"}


def _arriving(packet: Packet, device: str, *, strict: bool = True, marked: bool = True) -> Packet:
    """Add the input interface, and whether a strict reverse-path check passes without and with the mark."""
    return {**packet, "meta iifname": device, "fib saddr . iif": strict, "fib saddr . mark . iif": marked}
