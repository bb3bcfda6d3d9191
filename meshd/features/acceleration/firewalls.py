"""Finds other programs' firewall rules that break accelerated connections by testing their state.

Only nftables and iptables-nft are read, and a rule counts only if it certainly drops the packet.
"""

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_address
from itertools import product

from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan import names
from meshd.core.plan.host.traffic import RequiredTraffic
from meshd.core.plan.host.verdicts import TCP_FLAGS
from meshd.system.kernel.firewall import checker, foreign
from meshd.system.kernel.host import brnetfilter

STATEFUL = AlarmKind("acceleration-firewall", check="acceleration")

_CLIENT_PORT = 40_001  # an arbitrary ephemeral port
_HOOKS = ("prerouting", "forward")
_LATER = "once they return to the ordinary path"
# The packets that only acceleration causes: hooks, conntrack's state, TCP's flag beside ACK (none for UDP),
# and the consequence.
_TCP_SAMPLE = (_HOOKS, "untracked", "syn", "untracked replies, so accelerated connections fail")
_UDP_SAMPLE = (_HOOKS, "untracked", "", "untracked replies, so accelerated UDP flows lose packets")
# rules.ConnectionCloseRules keeps invalid segments from the forward chains.
_RETURNING = (
    (_HOOKS, "new", "ack", f"new connections without a SYN, so accelerated ones hang {_LATER}"),
    (("prerouting",), "invalid", "fin", f"invalid packets, so accelerated connections cannot close {_LATER}"),
)


def conflicting_rule_alarm(
    firewalls: foreign.ForeignTablesSnapshot, bridges: Mapping[str, Sequence[bytes]], *, samples_tcp: bool
) -> Alarm | None:
    """Return an alarm about the first such rule. ``bridges`` has one endpoint's addresses for each bridge.

    Blocks, and raises KernelError.
    """
    replies = [
        _server_reply_traffic(bridge, ip)
        for bridge, ips in bridges.items()
        for ip in ips
        if brnetfilter.filters_all_bridges(ip_address(ip).version)
    ]
    conflicts = _describe_conflicting_rules(firewalls, replies, samples_tcp=samples_tcp)
    if not replies or (summary := next(conflicts, None)) is None:
        return None
    exempt = f"exempt the packets between meshd's containers (interfaces {names.BRIDGE}*) from it"
    return STATEFUL(summary, f"{exempt} and restrict them with `meshctl policy`, or turn acceleration off")


def _describe_conflicting_rules(
    firewalls: foreign.ForeignTablesSnapshot, replies: Sequence[RequiredTraffic], *, samples_tcp: bool
) -> Iterator[str]:
    sample = _TCP_SAMPLE if samples_tcp else _UDP_SAMPLE
    for hooks, state, flag, consequence in (sample, *_RETURNING):
        flags = {"tcp flags": TCP_FLAGS["ack"] | TCP_FLAGS[flag]} if flag else {}
        packets = [
            reply._replace(hook=hook, protocol="tcp" if flag else "udp", state=state, other_fields=flags)
            for hook, reply in product(hooks, replies)
        ]
        for blocker in checker.find_blocking_chains(firewalls, packets):
            if _blocks_without_acceleration(blocker):
                continue
            if rule := blocker.rule:
                chain = f"{blocker.chain.family} {blocker.chain.table} {rule['chain']}"
                yield f"the rule with handle {rule['handle']} in chain {chain} drops {consequence}"
            else:
                yield f"the policy of chain {blocker.chain} drops {consequence}"


def _blocks_without_acceleration(blocker: checker.TrafficBlockingChain) -> bool:
    ordinary = blocker.traffic._replace(
        state="established", other_fields={"tcp flags": TCP_FLAGS["ack"]}, skip_undecidable=True
    )
    return checker.blocker_for_chain(blocker.table, blocker.base, ordinary) is not None


def _server_reply_traffic(bridge: str, ip: bytes) -> RequiredTraffic:
    """Describe a server's segment within one network."""
    address = ip_address(ip)
    return RequiredTraffic(
        "forward",
        address.version,
        "tcp",
        _CLIENT_PORT,
        in_devices=[bridge],
        out_devices=[bridge],
        source=str(address),
        destination=str(address),
    )
