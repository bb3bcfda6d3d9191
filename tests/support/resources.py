"""Reads the resources that a network namespace has in use, with nft and iproute2, to compare them with the inventory."""

import json
import re
import subprocess

from meshctl.lab import wires
from meshd.core.plan import names
from meshd.core.plan.inventory import ResourceKind, is_claimed, parse_packet_priority

WHOLE = 0xFFFF_FFFF
NOT_MESHDS = {
    ResourceKind.DEVICE: {"lo", "eth0"},
    ResourceKind.ROUTING_TABLE: {253, 254, 255},
    ResourceKind.RULE_PRIORITY: {0, 32766, 32767},
    ResourceKind.PROTOCOL: {2, 3},
    ResourceKind.METRIC: {0, 256, 1024},
    ResourceKind.ZONE: {0},
    ResourceKind.PORT: range(32768, 61000),  # chosen by the kernel
    ResourceKind.TTL: {64, 255},
}
"""The kernel's defaults, and what a lab's host has without meshd."""

WHOLE_MARK_MAPS = re.compile(
    r"m_scopes|m_claimants|m_claimed|m_marked|m_entry_marks[46]|m_marks"
)  # see marks.py
ACCEPT_RULE = re.compile(r'meta mark & \w+ == (\w+)(?=.* comment "meshd: services")')  # its mask is wider

NUMBERS = {
    ResourceKind.ZONE: r"ct (?:original |reply )?zone (?:set |!= )?(\d+)",
    ResourceKind.LABEL: r"ct label (?:set |! )?(\d+)",
    ResourceKind.LOG_GROUP: r"\blog .*?group (\d+)",
    ResourceKind.TTL: r"(?:ttl|hoplimit) set (\d+)",
}


def in_use(ns):
    """Return the pairs of a space and a value that a namespace uses. Each mark bit is a pair of its own."""

    def run(*command, stdin=""):
        argv = [*wires.netns_prefix(ns), *command]
        return subprocess.run(argv, input=stdin, capture_output=True, text=True, check=True).stdout

    found = set()
    for space, value in (*_nftables(run("nft", "list", "ruleset")), *_routing(run), *_devices(run)):
        if space is ResourceKind.MARK_BITS:
            found |= {(space, 1 << bit) for bit in range(32) if value >> bit & 1}
        elif value not in NOT_MESHDS.get(space, ()):
            found.add((space, value))
    return found


def unlisted(used):
    return {each for each in used if not is_claimed(*each)}


def _nftables(listing):
    for table, body in re.findall(r"^table \w+ (\S+) \{(.*?)^\}", listing, re.DOTALL | re.MULTILINE):
        yield ResourceKind.NFT_TABLE, table
        for space, pattern in NUMBERS.items():
            yield from ((space, int(number)) for number in re.findall(pattern, body))
        for label in re.findall(r"meta priority set (\w+:\w+)", body):
            yield ResourceKind.PACKET_PRIORITY, parse_packet_priority(label)
        if not table.endswith("_gate"):  # it has whole marks
            yield from ((ResourceKind.MARK_BITS, bits) for bits in _mark_bits(body))
        if "ct mark" in body:
            yield ResourceKind.LABEL, "the conntrack mark"
        for name, kind, rest in re.findall(r"\t(?:set|map) (\w+) \{\s+(type.*)([^}]*)", body):
            if "mark" in kind and not WHOLE_MARK_MAPS.fullmatch(name):
                yield from (
                    (ResourceKind.MARK_BITS, int(each, 16)) for each in re.findall(r"0x\w{8}\b", rest)
                )
            if re.search(r": ct (original )?zone", kind):
                yield from ((ResourceKind.ZONE, int(each)) for each in re.findall(r" : (\d+)", rest))


def _mark_bits(rules):
    """Yield the bits that rules set, clear or test."""
    expression = r"meta mark (set )?(?:meta mark )?((?:(?:[&|^{}]|[!=]=|0x[\w/,-]+) ?)+)"
    for is_set, rest in re.findall(expression, ACCEPT_RULE.sub(r"meta mark \1", rules)):
        for is_mask, number, prefix in re.findall(r"(& )?(0x\w+)(?:/(\d+))?", rest):
            yield int(number, 16) ^ (WHOLE if is_set and is_mask else 0)
            yield WHOLE ^ WHOLE >> int(prefix or 0)


def _routing(run):
    for family in ("-4", "-6"):
        for rule in json.loads(run("ip", "-j", "-N", family, "rule")):
            yield ResourceKind.RULE_PRIORITY, rule["priority"]
            yield ResourceKind.ROUTING_TABLE, int(rule.get("table", 254))
            yield ResourceKind.MARK_BITS, int(rule.get("fwmask", rule.get("fwmark", "0")), 16)
        for route in json.loads(run("ip", "-j", "-N", "-d", family, "route", "show", "table", "all")):
            yield ResourceKind.ROUTING_TABLE, int(route["table"])
            yield ResourceKind.PROTOCOL, int(route["protocol"])
            yield ResourceKind.METRIC, route.get("metric", 0)
    for line in run("ss", "-Hlntu").splitlines():
        yield ResourceKind.PORT, int(line.split()[4].rpartition(":")[2])


def _devices(run):
    links = json.loads(run("ip", "-j", "-N", "link"))
    for link in links:
        # Tunnel drivers put a device into every namespace.
        if link.get("link", "") is not None and not names.is_lan_bridge(link.get("ifalias", "")):
            yield ResourceKind.DEVICE, link["ifname"]
    shown = (f"filter show dev {link['ifname']} {hook}\n" for link in links for hook in ("ingress", "egress"))
    filters = run("tc", "-batch", "-", stdin="".join(shown))
    yield from ((ResourceKind.TC_PREFERENCE, int(each)) for each in re.findall(r"\bpref (\d+)", filters))
    # In classic BPF, the instruction after the load of the mark has the mask as its operand.
    for mask in re.findall(r"32 0 0 4294963220,\d+ \d+ \d+ (\d+)", filters):
        if int(mask) != WHOLE:  # the gate's filters compare whole marks
            yield ResourceKind.MARK_BITS, int(mask)
