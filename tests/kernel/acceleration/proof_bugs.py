"""Bugs to seed into the proof. Each replaces one piece of its source, and makes it allow too much."""

from typing import NamedTuple


class Bug(NamedTuple):
    right: str
    wrong: str


BUGS = {
    # Control flow
    "a policy never drops": Bug("base.policy != rawrules.ACCEPT", "False"),
    "a jump never returns": Bug("packets |= self.chain(to, subset)", "self.chain(to, subset)"),
    "a goto never returns": Bug("returning |= self.chain(to, subset)", "self.chain(to, subset)"),
    "a goto is a jump": Bug("returning |= self.chain(to, subset)", "packets |= self.chain(to, subset)"),
    "return accepts": Bug("returning |= subset", "pass"),
    "an unknown condition holds": Bug("[registers, _NEXT] if holds is None", "[registers] if holds is None"),
    "an unknown condition fails": Bug("[registers, _NEXT] if holds is None", "[_NEXT] if holds is None"),
    "an unknown load cannot end its rule": Bug("if value is None:\n", "if False:\n"),
    # Effects
    "an unknown expression is harmless": Bug(
        "        return [_EFFECT]\n\n", "        return [registers]\n\n"
    ),
    "targets and writes are harmless": Bug("yield _EFFECT, everything", "yield registers, everything"),
    "each named object is a counter": Bug(' and part.number("type") == NFT_OBJECT_COUNTER', ""),
    "recent keeps no state": Bug('"iprange", "length"', '"iprange", "length", "recent"'),
    # Sets
    "named sets never change": Bug(
        "if not (flags & NFT_SET_ANONYMOUS and flags & NFT_SET_CONSTANT)", "if False"
    ),
    "a named verdict map is a test": Bug("[_EFFECT] if has_verdicts else _given", "_given"),
    "a verdict map always has the key": Bug("([] if found else [_NEXT])", "([] if hits else [_NEXT])"),
    "a lookup is never inverted": Bug('_invert(found, part.number("flags"))', "found"),
    "intervals are single values": Bug("if not is_interval:", "if True:"),
    "an interval includes its end": Bug("(end - 1).to_bytes", "min(end, ends[-1] - 1).to_bytes"),
    "concatenated ranges match nothing": Bug("[(each, None) for each", "[(each, False) for each"),
    # Values
    "only the lowest value is compared": Bug("lowest if lowest == highest else None", "lowest"),
    "a range is never inverted": Bug('part.value("last")), operator)', 'part.value("last")), 0)'),
    "overlapping a range is being in it": Bug(
        "True if first <= self.low and self.high <= last else None", "True"
    ),
    "a mask makes bits known": Bug("unknown = (low ^ high) & kept", "unknown = 0"),
    "addrtype is never inverted": Bug("holds != bool(flags)", "holds"),
    "ports are never inverted": Bug(" != inverted, subset", ", subset"),
    "fib confuses the addresses": Bug("classes.by(_FIB_FIELDS[flags])", 'classes.by("to_host")'),
    # The classes of packets
    "no packet is invalid": Bug("for state in STATES:", 'for state in STATES.keys() - {"invalid"}:'),
    "no packet is untracked": Bug("for state in STATES:", 'for state in STATES.keys() - {"untracked"}:'),
    "conntrack precedes all chains": Bug("priority <= NF_IP_PRI_CONNTRACK", "False"),
    "there are no ICMP errors": Bug(", IPPROTO_ICMP if len(source.low) == 4 else IPPROTO_ICMPV6)", ")"),
    "frames have no mark": Bug("*devices[hook], None,", "*devices[hook], host_order(0),"),
    "a subnet is its first address": Bug("each.broadcast_address.packed", "each.network_address.packed"),
    "prerouting knows the output device": Bug("PREROUTING: (seen, _NO_DEVICE)", "PREROUTING: (seen, seen)"),
    "frames skip postrouting": Bug(", POSTROUTING: (Device(), seen)", ""),
    "VXLAN packets skip output": Bug("hook in (OUTPUT, POSTROUTING)", "hook == POSTROUTING"),
    "one peer stands for all": Bug("exactly, tunnel.peers)", "exactly, [max(tunnel.peers)])"),
    # The chains
    "inet has no IPv6": Bug('6: ("ip6", "inet")', '6: ("ip6",)'),
    "bridge chains are skipped": Bug('(*families, "bridge") if filtered else ("bridge",)', "families"),
    "inet has no ingress": Bug('("netdev", "inet")', '("netdev",)'),
    "ports have no chains": Bug("_PORTS = (names.VETH, names.VXLAN)", "_PORTS = (names.VXLAN,)"),
}
