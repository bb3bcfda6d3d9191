"""Decides whether another program's firewall restricts the host's own outgoing traffic.

A VPN's kill switch and ``ufw default deny outgoing`` do. meshd then leaves the default drop of that table's
forward chain in force for containers' connections to the outside.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from meshd.core.plan import names
from meshd.core.plan.host import defaultdrop, verdicts
from meshd.core.plan.host.defaultdrop import Rules
from meshd.core.plan.host.traffic import RequiredTraffic
from meshd.core.plan.host.verdicts import Part, Rule

INTERNET = {4: "11.22.33.44", 6: "2a0f:1122::3344"}
"""Stand-ins for any server. Nothing is sent to them. Reserved addresses would be on ban lists."""
ORDINARY: verdicts.Packet = {"meta mark": 0, "meta skuid": -1, "fib daddr type": "unicast"}
"""The fields of a packet that no kill switch exempts."""
_PORT = 1021  # reserved for experiments, so no rule is meant for it
_ANY_DEVICE = "?"  # an interface that no rule names


def restricted_versions(bases: Iterable[Mapping[str, Any]], rules: Rules) -> set[int]:
    """Return the IP versions in which a table refuses an arbitrary connection of the host on some interface.

    The result depends only on the rules, so it does not change when a tunnel goes up or down.
    """
    found = set()
    for base in (each for each in bases if each["hook"] == "output"):
        chains = {
            chain: [*map(_without_allow_lists, rules.get(chain, ()))]
            for chain in defaultdrop.reachable_chains(rules, base["name"])
        }
        for version, packet in _connections({_ANY_DEVICE, *_named_devices(chains)}):
            if not verdicts.predict_verdict(chains.__getitem__, base, packet, skip_undecidable=True).accepted:
                found.add(version)
    return found


def _connections(devices: Iterable[str]) -> Iterator[tuple[int, verdicts.Packet]]:
    for device in devices:
        fields = {**ORDINARY, "meta oif": device, "meta oifname": device}
        for version, server in INTERNET.items():
            for protocol in ("tcp", "udp"):
                call = RequiredTraffic("output", version, protocol, _PORT, destination=server)
                yield version, {**call.packets()[0], **fields}


def _named_devices(rules: Rules) -> Iterator[str]:
    """Yield the outgoing interfaces that the rules name, except loopback and meshd's bridges."""
    for part in (part for own in rules.values() for rule in own for part in rule["expr"]):
        if verdicts.matched_packet_field(part) in ("meta oif", "meta oifname"):
            named = part["match"]["right"]
            for name in map(str, named.get("set", ()) if isinstance(named, dict) else [named]):
                if name not in ("lo", f"{names.BRIDGE}*") and not names.looks_like_meshd_device(name):
                    yield name


def _without_allow_lists(rule: Rule) -> Rule:
    """Remove conditions such as ``ip daddr != @allowed``, which an arbitrary connection satisfies."""

    def is_allow_list(part: Part) -> bool:
        return "match" in part and part["match"]["op"] == "!=" and str(part["match"]["right"])[:1] == "@"

    return {**rule, "expr": [part for part in rule["expr"] if not is_allow_list(part)]}
