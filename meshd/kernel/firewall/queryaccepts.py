"""Has other firewalls take what containers ask this host's name server.

An input chain of somebody else's that would drop the queries (by its policy, or by its last rule) gets our accept at its
head, written as iptables-nft writes it. That names the server's address and no port, since our own table lets nothing else
through to it (plan/firewall.py). Blocking."""

import errno
from collections.abc import Iterator
from typing import Any

from meshd.errors import KernelError
from meshd.kernel.firewall import legacy, nfttool
from meshd.kernel.firewall.forwardaccepts import FAMILIES, OWNED, ends_all, list_others
from meshd.kernel.netlink.echoes import Echoes
from meshd.plan.names import BRIDGE, MARK, NAME_SERVERS

COMMENT = f"{MARK}: queries"
SERVERS = dict(zip(("ip", "ip6"), NAME_SERVERS, strict=True))
BY_HAND = (
    f"iptables -I INPUT -i {BRIDGE}+ -d {NAME_SERVERS[0]} -j ACCEPT, or the same in your firewall's own words"
)


def allow(echoes: Echoes, *, write: bool) -> None:
    """Have queries taken. ``write``: our accepts may go into others' chains; otherwise those that are there are taken out.
    Raises KernelError, also naming who drops the queries all the same."""
    dropped = legacy.closed_input()
    for chain, families, table in _shut(echoes):
        ours = [rule for rule in table if rule.get("comment") == COMMENT]
        others = [rule for rule in table if rule not in ours]
        missing = [family for family in families if SERVERS[family] not in str(table if write else others)]
        if write:
            _change(
                echoes,
                chain,
                [
                    f'insert rule {chain} iifname "{BRIDGE}*" {family} daddr {SERVERS[family]} counter accept comment "{COMMENT}"'
                    for family in missing
                ],
            )
        else:
            _change(echoes, chain, [f"delete rule {chain} handle {rule['handle']}" for rule in ours])
            dropped = f"chain {chain}" if missing else dropped
    if dropped:
        raise KernelError(f"{dropped} drops what containers ask this host", BY_HAND)


def _shut(echoes: Echoes) -> Iterator[tuple[str, tuple[str, ...], list[dict[str, Any]]]]:
    """Yield others' input chains that drop what they do not know: each with the families that pass it, and the rules of its
    table, without our accepts in other chains. Where these name our server, they are taken to accept the queries."""
    for chain in [item["chain"] for item in list_others(echoes, ["chains"]) if "chain" in item]:
        family, table, name = chain["family"], chain["table"], chain["name"]
        if chain.get("hook") != "input" or family not in FAMILIES or table.startswith(MARK):
            continue
        rules = [item["rule"] for item in list_others(echoes, ["table", family, table]) if "rule" in item]
        own = [rule for rule in rules if rule["chain"] == name]
        if chain.get("policy") == "drop" or (own and ends_all(own[-1])):
            rules = [rule for rule in rules if rule["chain"] == name or rule.get("comment") != COMMENT]
            yield f"{family} {table} {name}", tuple(SERVERS) if family == "inet" else (family,), rules


def _change(echoes: Echoes, chain: str, lines: list[str]) -> None:
    if not lines:
        return
    about = f"chain {chain} drops what containers ask this host"
    try:
        nfttool.run(echoes, ["-f", "-"], "\n".join(lines) + "\n", about=about)
    except KernelError as error:
        words = OWNED if error.errno == errno.EPERM else error.words
        raise KernelError(about, BY_HAND, errno=error.errno, words=words) from None
