"""Finds other programs' firewall rules that break accelerated connections by testing their state.

Only nftables and iptables-nft are read, and a rule counts only if it certainly drops the packet.
"""

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_address
from itertools import product

from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan import names
from meshd.core.plan.host import refusals, verdicts
from meshd.core.plan.host.verdicts import TCP_FLAGS, Packet
from meshd.system.kernel.firewall import foreign
from meshd.system.kernel.host import brnetfilter

STATEFUL = AlarmKind("acceleration-firewall", check="acceleration")

_CLIENT_PORT = 40_001  # an arbitrary ephemeral port
_HOOKS = ("prerouting", "forward")
_LATER = "once they return to the ordinary path"
# The segments that only acceleration causes: hooks, conntrack's state, flag beside ACK, and the consequence.
# rules.Closing keeps invalid segments from the forward chains.
_SEGMENTS = (
    (_HOOKS, "untracked", "syn", "untracked replies, so accelerated connections fail"),
    (_HOOKS, "new", "ack", f"new connections without a SYN, so accelerated ones hang {_LATER}"),
    (("prerouting",), "invalid", "fin", f"invalid packets, so accelerated connections cannot close {_LATER}"),
)


def examine(firewalls: foreign.Firewalls, bridges: Mapping[str, Sequence[bytes]]) -> Alarm | None:
    """Return an alarm about the first such rule. ``bridges`` has one endpoint's addresses for each bridge.

    Blocks, and raises KernelError.
    """
    replies = [
        _reply(bridge, ip)
        for bridge, ips in bridges.items()
        for ip in ips
        if brnetfilter.is_on(ip_address(ip).version)
    ]
    if not replies or (summary := next(_conflicts(firewalls, replies), None)) is None:
        return None
    exempt = f"exempt the packets between meshd's containers (interfaces {names.BRIDGE}*) from it"
    return STATEFUL(summary, f"{exempt} and restrict them with `meshctl policy`, or turn acceleration off")


def _conflicts(firewalls: foreign.Firewalls, replies: Sequence[Packet]) -> Iterator[str]:
    for hooks, state, flag, consequence in _SEGMENTS:
        for table, bases in (each for hook in hooks for each in firewalls.on(hook).items()):
            for base, reply in product(bases, replies):
                if base["family"] != "inet" and f"{base['family']} saddr" not in reply:
                    continue
                segment = {**reply, "ct state": state, "tcp flags": TCP_FLAGS["ack"] | TCP_FLAGS[flag]}
                refusal = refusals.certain_refusal(table.rules, base, segment)
                if refusal and verdicts.judge(table.rules, base, reply).accepted:
                    rule = refusal.rule
                    chain = f"{base['family']} {base['table']} {rule['chain'] if rule else base['name']}"
                    what = f"the rule with handle {rule['handle']} in" if rule else "the policy of"
                    yield f"{what} chain {chain} drops {consequence}"


def _reply(bridge: str, ip: bytes) -> Packet:
    """Describe a server's segment within one network, as a chain sees it without acceleration."""
    address = ip_address(ip)
    sender = foreign.Sender(bridge, "ip" if address.version == 4 else "ip6", str(address))
    return {
        **sender.packet(oifname=bridge, l4proto="tcp"),
        f"{sender.family} daddr": sender.address,
        "ip protocol" if address.version == 4 else "ip6 nexthdr": "tcp",
        "ct state": "established",
        "ct status": "",
        "tcp flags": TCP_FLAGS["ack"],
        "tcp dport": _CLIENT_PORT,
        "th dport": _CLIENT_PORT,
    }
