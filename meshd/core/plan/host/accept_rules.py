"""The rules that meshd adds to other programs' firewalls, so that a default drop spares its networks.

An accept rule in meshd's own tables cannot help, because a drop in any chain on a hook is final. The rules
are in nft's JSON form. They use only what iptables-nft writes itself, because it shows a rule that it cannot
parse as accepting everything, and would restore it that way. The exception is ``REPLIES``, which the kernel
layer writes as an iptables extension there.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Any, Literal, NamedTuple

from meshd.core.plan import marks, names
from meshd.core.plan.host import defaultdrop, verdicts
from meshd.core.plan.host.defaultdrop import InsertionPoint, Rules
from meshd.core.plan.host.remedies import SERVERS
from meshd.core.plan.host.verdicts import Part, Rule

Hook = Literal["forward", "input", "output"]
"""On ``forward``, meshd accepts its bridges' packets. On ``input``, it accepts containers' DNS queries. On
``output``, it accepts the packets that the host sends for services (marks.OWN)."""

COMMENT = re.compile(rf"{names.MARK}(-\d+)?: (open_forward|queries|services)")
"""Matches the comments of the rules of all meshd clusters on this host."""

BRIDGES = f"{names.BRIDGE}*"  # also covers the devices of --host-access
REPLIES: Part = {"match": {"op": "==", "left": {"ct": {"key": "direction"}}, "right": "reply"}}
"""Matches replies. ``ct state established`` would also let their open calls past a kill switch."""
_DOCKER_BRIDGE = re.compile("docker0|docker_gwbridge|br-[0-9a-f]{12}")
_DOCKER_ISOLATION = "DOCKER-ISOLATION-STAGE-1"
_ACCEPT: Part = {"accept": None}
_DROP: Part = {"drop": None}
# The mask and value of marks.OWN. The wide mask keeps other programs' marks from matching. Some versions of
# nft list a mask of leading ones in another form, so it leaves out the first four bits.
_OWN_MARK = (0x0FFF_F000, marks.OWN)


class InsertedRule(NamedTuple):
    """One of meshd's rules, and its position in another program's table."""

    chain: str
    before: int | None  # the handle of the next rule that is not meshd's, or None at the end of the chain
    parts: Sequence[Part]  # the matches and the verdict


def ownership_comment(hook: Hook, table: str) -> str:
    """Return the comment that marks the rules of the cluster whose own tables are called ``table``.

    Only one cluster on a host can run the name server, so the rule for DNS queries names none.
    """
    if hook == "input":
        return f"{names.MARK}: queries"
    return f"{table}: {'open_forward' if hook == 'forward' else 'services'}"


def plan_accept_rules(
    base: Mapping[str, Any], rules: Rules, devices: Sequence[str], relay_device: str, restricted: Set[int]
) -> list[InsertedRule]:
    """Return the rules that lift a base chain's default drop.

    ``devices`` names the host's interfaces, and ``relay_device`` the tunnel if this host relays for others.
    Containers do not get out in the ``restricted`` IP versions (outbound.py).
    """
    theirs = without_meshd_rules(rules)
    places = defaultdrop.insertion_points(base, theirs)
    if base["hook"] == "input":
        exceptions = []
        accepts = list(_dns_accept_rules(base["family"]))
    elif base["hook"] == "output":
        exceptions = [
            [_interface_match("oifname", name), _DROP] for name in names.similar_foreign_names(devices)
        ]
        accepts = [_accept_own_packets()]
    else:
        exceptions = [
            *_docker_bridge_exceptions(theirs.get(base["name"], ()), devices),
            *_similar_device_exceptions(devices),
        ]
        closed = restricted & {"ip": {4}, "ip6": {6}}.get(base["family"], {4, 6})
        from_bridges = _interface_match("iifname", BRIDGES)
        accepts = [] if closed else [[from_bridges, _ACCEPT]]
        accepts.append([_interface_match("oifname", BRIDGES), _ACCEPT])
        if relay_device and base["family"] != "ip":
            accepts.append(
                [*(_interface_match(way, relay_device) for way in ("iifname", "oifname")), _ACCEPT]
            )
        if len(closed) == 1 and base["family"] == "inet":
            other = _match_expression({"meta": {"key": "nfproto"}}, "ipv6" if 4 in closed else "ipv4")
            accepts.append([from_bridges, other, _ACCEPT])
        if closed:
            accepts.append([from_bridges, REPLIES, _ACCEPT])
    if base["hook"] != "input":
        places = [place for place in places if not place.shared]
    return [each for place in places for each in _rules_to_insert_at(place, exceptions, accepts)]


def without_meshd_rules(rules: Rules) -> Rules:
    """Return the rules of a table that no meshd cluster has added."""
    return {chain: [rule for rule in own if not is_meshd_rule(rule)] for chain, own in rules.items()}


def installed_rules(rules: Rules, mark: str) -> dict[int, InsertedRule]:
    """Return the rules of a table that have the comment ``mark``, by handle, in their order in each chain."""
    found = {}
    for chain, own in rules.items():
        for index, rule in enumerate(own):
            if rule.get("comment") == mark:
                before = next((each["handle"] for each in own[index:] if not is_meshd_rule(each)), None)
                found[rule["handle"]] = InsertedRule(chain, before, verdicts.significant_rule_parts(rule))
    return found


def docker_internal_bridges(rules: Rules) -> set[str]:
    """Return the bridges of the ``--internal`` networks that Docker isolates in a table."""
    dropped = (
        parts
        for parts in map(verdicts.significant_rule_parts, rules.get(_DOCKER_ISOLATION, ()))
        if _DROP in parts
    )
    return {
        part["match"]["right"]
        for parts in dropped
        for part in parts
        if verdicts.matched_packet_field(part) == "meta oifname"
    }


def needs_device_exception(device: str) -> bool:
    """Return whether meshd's rules have to name another program's device."""
    return bool(_DOCKER_BRIDGE.fullmatch(device) or names.similar_foreign_names([device]))


def is_meshd_rule(rule: Rule) -> bool:
    """Return whether any meshd cluster on this host has added a rule."""
    return COMMENT.fullmatch(rule.get("comment", "")) is not None


def operator_admits_containers(base: Mapping[str, Any], rules: Rules, packet: verdicts.Packet) -> bool:
    """Return whether a rule for the packet's bridge or subnet accepts some traffic, or leads to a chain."""
    for chain in defaultdrop.reachable_chains(rules, base["name"]):
        for parts in map(verdicts.significant_rule_parts, rules.get(chain, ())):
            if any(part.keys() & {"accept", "jump", "goto"} for part in parts) and any(
                verdicts.matched_packet_field(part) in ("meta iifname", "ip saddr", "ip6 saddr")
                and part["match"]["op"] == "=="
                and verdicts.certainly_matches(part["match"], packet)
                for part in parts
            ):
                return True
    return False


def _rules_to_insert_at(
    place: InsertionPoint, exceptions: list[list[Part]], accepts: list[list[Part]]
) -> list[InsertedRule]:
    only = [] if place.only is None else [place.only]
    for part in only:
        if (name := str(part["match"]["right"])) == BRIDGES or names.looks_like_meshd_device(name):
            return []  # the operator has put meshd's bridges into this zone
        accepts = [
            parts
            for parts in accepts
            if verdicts.matched_packet_field(parts[0]) != verdicts.matched_packet_field(part)
        ]
    wanted = (*exceptions, *accepts) if accepts else ()
    return [InsertedRule(place.chain, place.before, [*only, *parts]) for parts in wanted]


def _dns_accept_rules(table_family: str) -> Iterator[list[Part]]:
    """Yield the accept rules for DNS queries.

    They name no port, because meshd's own table lets nothing else through to the name server's address.
    """
    for family, server in SERVERS.items():
        if table_family in ("inet", family):
            destination = _match_expression({"payload": {"protocol": family, "field": "daddr"}}, server)
            yield [_interface_match("iifname", BRIDGES), destination, _ACCEPT]


def _accept_own_packets() -> list[Part]:
    """Return the accept rule for health checks, and for replies to clients that another host forwards."""
    mask, value = _OWN_MARK
    marked = _match_expression({"&": [{"meta": {"key": "mark"}}, mask]}, value)
    return [_interface_match("oifname", BRIDGES), marked, _ACCEPT]


def _docker_bridge_exceptions(forward: Sequence[Rule], devices: Iterable[str]) -> list[list[Part]]:
    """Keep the default drop for packets to Docker's bridges.

    Up to Docker 27, nothing else protects the ports that its containers do not publish, and IPv6 has no rules
    of Docker's at all. A bridge with a name of the operator's choice is known by ``-o BRIDGE -j DOCKER``.
    """
    bridges = set(filter(_DOCKER_BRIDGE.fullmatch, devices))
    for parts in map(verdicts.significant_rule_parts, forward):
        if (
            parts[1:] == [{"jump": {"target": "DOCKER"}}]
            and verdicts.matched_packet_field(parts[0]) == "meta oifname"
        ):
            bridges.add(str(parts[0]["match"]["right"]))
    return [
        [_interface_match("iifname", BRIDGES), _interface_match("oifname", name), _DROP]
        for name in sorted(bridges)
    ]


def _similar_device_exceptions(devices: Iterable[str]) -> Iterator[list[Part]]:
    """Keep the default drop for other programs' devices whose names start like meshd's, such as modem0."""
    for name in names.similar_foreign_names(devices):
        yield [_interface_match("iifname", name), _interface_match("oifname", BRIDGES, "!="), _DROP]
        yield [_interface_match("iifname", BRIDGES, "!="), _interface_match("oifname", name), _DROP]


def _interface_match(way: str, name: str, op: str = "==") -> Part:
    return _match_expression({"meta": {"key": way}}, name, op)


def _match_expression(left: Part, right: str | int, op: str = "==") -> Part:
    return {"match": {"op": op, "left": left, "right": right}}
