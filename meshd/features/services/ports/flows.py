"""Describes the traffic that a host's ports need, as other firewalls see it. No I/O."""

from collections.abc import Iterator, Sequence
from enum import Enum
from ipaddress import ip_address
from typing import NamedTuple

from meshd.core.plan.host.remedies import format_port_range
from meshd.core.plan.host.traffic import RequiredTraffic
from meshd.core.state.addresses.layout import Prefix
from meshd.system.kernel.host.uplinks import UplinkAddress

CLIENT_PORT = 49152  # stands for a client's source port
DSTNAT = -100  # the priority at which DNAT happens
FIREWALLD_PREROUTING = 10  # the priority that the table ``uplinks`` takes care of (rules.py)
_ROUTING_HOOKS = ("prerouting", "forward")


class TrafficKind(Enum):
    """How traffic reaches a port. The value describes the traffic in a message."""

    PUBLISHED = "published port {port} of {owner}"
    CALLED = "containers' connections to port {port} of {owner}"
    FORWARDED = "the clients that other hosts forward to {owner}"
    CHECKED = "the health checks of {owner}"
    ADMITTED = "the packets on lo that admit clients to published ports"  # gaterules.py
    # These two concern only networks with host access, and only reverse-path rules (hostaccess.py).
    SENT = "containers' packets from {owner}"
    FROM_HOST = "this host's own packets into {owner}"


class RequiredFlow(NamedTuple):
    """One kind of traffic that must pass this host's firewalls."""

    way: TrafficKind
    owner: str  # such as "service web"
    bridge: str
    version: int  # the IP version
    protocol: str
    ports: range = range(0)  # the ports that the client calls
    target: int = 0  # the first port in the container, or 0 if that is unknown
    within: Prefix | None = None  # the host addresses that a published port is limited to
    marked: bool = False  # for TrafficKind.SENT: the packets have their bridge's mark in the prerouting hook

    @property
    def text(self) -> str:
        """Describe the traffic for the operator."""
        return self.way.value.format(
            owner=self.owner, port=f"{format_port_range(self.ports, '-')}/{self.protocol}"
        )

    @property
    def targets(self) -> range:
        """The ports in the container."""
        return range(self.target, self.target + max(len(self.ports), 1))

    def is_on(self, uplink: UplinkAddress) -> bool:
        """Return whether this is a published port that is open on an interface's address."""
        ip = ip_address(uplink.ip)
        is_open = ip.version == self.version and (self.within is None or ip in self.within)
        return self.way is TrafficKind.PUBLISHED and is_open


def packets_at_each_hook(flow: RequiredFlow, uplinks: Sequence[UplinkAddress]) -> Iterator[RequiredTraffic]:
    """Yield a flow's packets at each hook that they pass."""
    request = _request_traffic(flow)
    match flow.way:
        case TrafficKind.PUBLISHED:
            if devices := [each.device for each in uplinks if flow.is_on(each)]:
                yield request._replace(
                    in_devices=devices, other_fields=_reverse_path_results(strict=True, marked=True)
                )
        case TrafficKind.CALLED:
            yield request._replace(other_fields=_reverse_path_results(strict=True, marked=True))
        case TrafficKind.FORWARDED:
            for hook in _ROUTING_HOOKS:
                yield request._replace(hook=hook, other_fields=_reverse_path_results(marked=True))
            yield request._replace(hook="output", in_devices=(), port=CLIENT_PORT, state="untracked")
        case TrafficKind.CHECKED:
            yield request._replace(hook="output", in_devices=())
        case TrafficKind.ADMITTED:
            yield request._replace(
                hook="output", in_devices=(), state="untracked", other_fields={"meta oif": "lo"}
            )
        case TrafficKind.SENT:
            for hook, marked in (("prerouting", flow.marked), ("forward", False)):
                yield request._replace(
                    hook=hook, out_devices=(), other_fields=_reverse_path_results(marked=marked)
                )
        case TrafficKind.FROM_HOST:
            # Even a loose check fails, because the source is one of the host's addresses.
            lookups = _reverse_path_results() | {"fib saddr": False, "fib saddr . mark": False}
            for hook in _ROUTING_HOOKS:
                yield request._replace(hook=hook, state="untracked", other_fields=lookups)


def second_uplink_traffic(flow: RequiredFlow, device: str) -> list[RequiredTraffic]:
    """Return a published port's requests on a second uplink, where they fail a strict reverse-path check."""
    request = _request_traffic(flow)._replace(in_devices=[device], other_fields=_reverse_path_results())
    return [request._replace(hook=hook) for hook in _ROUTING_HOOKS]


def sees_container_address(flow: RequiredFlow, priority: int) -> bool:
    """Return whether a prerouting chain sees a second uplink's requests with the container's address."""
    return priority > DSTNAT and (flow.version, priority) != (6, FIREWALLD_PREROUTING)


def _request_traffic(flow: RequiredFlow) -> RequiredTraffic:
    is_translated = flow.way in (TrafficKind.PUBLISHED, TrafficKind.CALLED)
    return RequiredTraffic(
        "forward",
        flow.version,
        flow.protocol,
        flow.target,
        in_devices=[flow.bridge],
        out_devices=[flow.bridge],
        original_port=flow.ports[0] if is_translated else 0,
    )


def _reverse_path_results(*, strict: bool = False, marked: bool = False) -> dict[str, bool]:
    """Describe whether a strict reverse-path check passes without the packet's mark, and with it."""
    return {"fib saddr . iif": strict, "fib saddr . mark . iif": marked}
