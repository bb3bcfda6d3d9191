"""Finds out whether the host has a firewall for incoming packets. Any doubtful rule counts as one."""

from meshd.system.kernel.firewall import legacy, rawrules
from meshd.system.kernel.netlink import netlink

_DSTNAT = -100  # prerouting chains before this priority see a published port as they see any other port
_LOGGING_TARGETS = ("xt_LOG", "xt_NFLOG")
_HARMLESS = {*rawrules.FIELDS, "counter", "log", "limit", "quota"} - {"objref"}


def can_drop_incoming() -> bool:
    """Return whether other programs' rules might refuse a packet for this host. Raises KernelError."""
    with netlink.connect("reading the host's firewalls", netlink.NETLINK_NETFILTER) as link:
        for family in ("inet", "ip", "ip6"):
            for chain in filter(_is_skipped_by_dnat, rawrules.foreign_base_chains(link, family)):
                table = rawrules.NftTable(link, family, chain.table)
                if chain.policy == rawrules.DROP or _may_refuse(table, chain.name):
                    return True
    return any(
        _may_refuse(rawrules.LegacyTable(family, name), "INPUT")
        for name in ("filter", "mangle", "security")
        for family in ("ip", "ip6")
    )


def _is_skipped_by_dnat(chain: rawrules.BaseChain) -> bool:
    """Return whether a chain sees the host's own ports, but not the published ones."""
    if chain.hook == rawrules.NF_INET_PRE_ROUTING:
        return chain.type == "filter" and chain.priority >= _DSTNAT
    return chain.hook == legacy.NF_INET_LOCAL_IN


def _may_refuse(table: rawrules.Table, base: str) -> bool:
    """Return whether a chain, or one that it calls, has anything but tests, counters, logging and accepts."""
    chains = [base]
    for chain in chains:  # the list grows meanwhile
        for part in (part for rule in table.rules(chain) for part in rule):
            if isinstance(part, rawrules.Expression):
                if not _is_harmless(part):
                    return True
            elif part.code == rawrules.DROP:
                return True
            elif part.chain and part.chain not in chains:
                chains.append(part.chain)
    return False


def _is_harmless(part: rawrules.Expression) -> bool:
    if part.name.startswith("xt_"):  # the names of iptables' targets are in capitals, unlike its matches'
        return part.name.islower() or part.name in _LOGGING_TARGETS
    is_verdict_map = part.name == "lookup" and part.fields.get("dreg") == bytes(4)
    return part.name in _HARMLESS and not is_verdict_map
