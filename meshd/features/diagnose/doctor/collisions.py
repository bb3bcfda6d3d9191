"""doctor's check for other programs' rules that use meshd's mark bits or routing tables."""

import contextlib
import socket
from collections.abc import Iterator

from meshd import shell
from meshd.core.plan import inventory, marks
from meshd.core.plan.names import NAME_SERVERS
from meshd.errors import KernelError
from meshd.model import NAMED_MAX, text_ip
from meshd.system.agent.hooks import WARN, Finding
from meshd.system.kernel import failures
from meshd.system.kernel.firewall import markrules
from meshd.system.kernel.firewall.markrules import WHOLE, MarkAssignment, MarkComparison, Use
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink import hostroutes, routing, rules

MARKS, TABLES = "packet marks", "routing tables"

# In nftables mode, Tailscale had the bytes of its mask swapped until May 2026. It clears the masked
# bits when it sets this value, so meshd's bit never changes the outcome.
_TAILSCALE_SWAPPED = MarkComparison(0xFF00, 0x0400, 0x0400)
# The marks that the tc filters accept, unless RETURN is set too.
_LABELS = (marks.GUARDED, marks.SECOND_PASS, marks.JUDGED_IN, marks.JUDGED_OUT, marks.POD_IN, marks.POD_OUT)


def find_rule_collisions() -> list[Finding]:
    """Read the host's firewall and routing rules, and return a warning for each collision. It blocks."""
    try:
        found = list(dict.fromkeys([*_routing_rule_collisions(), *_firewall_rule_collisions()]))
    except KernelError as error:
        return [Finding(MARKS, WARN, f"other programs' rules were not checked: {error}")]
    if len(found) > NAMED_MAX + 1:
        detail = f"{len(found) - NAMED_MAX} more rules use meshd's mark bits or routing tables"
        found[NAMED_MAX:] = [Finding(MARKS, WARN, detail)]
    return found


def _colliding_mark_bits(use: Use) -> int:
    """Return meshd's labels that a rule imitates, or the bits that can decide its comparison.

    A comparison of the whole mark counts only if meshd's bits alone can produce such a value.
    """
    if use == _TAILSCALE_SWAPPED:
        return 0
    if isinstance(use, MarkAssignment):
        return sum(label for label in _LABELS if use.bits & (label | marks.RETURN) == label)
    mask, low, high = use
    if mask != WHOLE or low == 0:
        return mask & marks.ALL
    bits = 0
    subset = marks.ALL
    while subset:
        if low <= subset <= high:
            bits |= subset
        subset = (subset - 1) & marks.ALL
    return bits


def _firewall_rule_collisions() -> Iterator[Finding]:
    for family, table, chain, number, use, only_bridges in markrules.read_foreign_mark_rules():
        if (
            only_bridges and isinstance(use, MarkComparison) and use.mask == marks.RETURN
        ):  # as `status` advises
            continue
        if family.endswith("-legacy"):
            rule = f"rule {number} of chain {chain} in table {table} of {family}"
            yield from _mark_collision_warning(
                rule, use, shell.quote_command(family, "-t", table, "-S", chain, number)
            )
        else:
            rule = f"the rule with handle {number} of chain {chain} in table {family} {table}"
            yield from _mark_collision_warning(
                rule, use, shell.quote_command("nft", "-a", "list", "chain", family, table, chain)
            )


def _routing_rule_collisions() -> Iterator[Finding]:
    with failures.as_kernel_error("reading the routing rules"), contextlib.closing(netlink.Netlink()) as link:
        found = list(rules.read(link))
    keys = (rules.FRA_PRIORITY, rules.FRA_TABLE, rules.FRA_PROTOCOL, routing.FRA_FWMARK, routing.FRA_FWMASK)
    for (family, *_), attributes in found:
        priority, table, protocol, mark, mask = (frames.parse_uint(attributes.get(key)) for key in keys)
        source = text_ip(attributes.get(rules.FRA_SRC, bytes(4)))
        version = 6 if family == socket.AF_INET6 else 4
        rule = f"the IPv{version} routing rule with priority {priority}"
        show = shell.quote_command("ip", f"-{version}", "rule", "show", "priority", priority)
        if not inventory.is_claimed(inventory.ResourceKind.ROUTING_TABLE, table):
            yield from _mark_collision_warning(rule, MarkComparison(mask, mark, mark), show)
        elif protocol != hostroutes.RTPROT_KERNEL and source not in NAME_SERVERS:  # meshd's rules have either
            detail = f"{rule} uses table {table}, whose routes meshd may use or delete"
            yield Finding(TABLES, WARN, f"{detail}; give that rule and its routes another table", show)


def _mark_collision_warning(rule: str, use: Use, show: str) -> Iterator[Finding]:
    if bits := _colliding_mark_bits(use):
        if isinstance(use, MarkAssignment):
            detail = (
                f"{rule} sets the mark bits {bits:#x}, with which meshd labels the packets that it has "
                "checked, so the marked packets pass unchecked while meshd's nftables rules are missing; "
                "reload your firewall without `flush ruleset`"
            )
        else:
            detail = (
                f"{rule} tests the mark bits {bits:#x}, which meshd sets on some containers' packets, so the "
                "rule may match them by mistake; if a connection fails, `meshctl trace` finds the cause"
            )
        yield Finding(MARKS, WARN, detail, show)
