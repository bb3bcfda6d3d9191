"""The commands that let containers through a firewall that meshd cannot or may not change."""

import shlex
from collections.abc import Collection, Iterable

from meshd import shell
from meshd.plan.names import BRIDGE, NAME_SERVERS
from meshd.plan.objects import Chain

FIREWALLD = "firewalld"  # the name of firewalld's nftables table
SERVERS = dict(zip(("ip", "ip6"), NAME_SERVERS, strict=True))
"""The name server's address by nft family."""


def trust_bridges(*, outranked: bool = False) -> str:
    """Return the commands that put meshd's bridges into firewalld's trusted zone, now and permanently.

    ``outranked`` means that another firewalld zone matches the containers by source address, which takes
    precedence.
    """
    add = f"--zone=trusted --add-interface={BRIDGE}+"
    if not outranked:
        return f"firewall-cmd --permanent {add} && firewall-cmd {add}"
    first = "firewall-cmd --permanent --zone=trusted --set-priority=-1"
    return f"{first} && firewall-cmd --permanent {add} && firewall-cmd --reload"


def accept_queries(chain: Chain, family: str, neighbours: Collection[str], *, by_rule: bool = False) -> str:
    """Return the command that makes an input chain accept containers' DNS queries of one family (ip or ip6).

    ``neighbours`` names the chains in the same nftables table as ``chain``. Their names reveal whether ufw
    manages the table. ``by_rule`` says that a rule drops the queries, not the chain's policy.
    """
    if chain.table == FIREWALLD:
        return trust_bridges()
    if any(name.startswith("ufw") for name in neighbours):
        return f"ufw {'prepend ' if by_rule else ''}allow in on {BRIDGE}+ to {SERVERS[family]}"
    if (chain.family, chain.table, chain.chain) == (family, "filter", "INPUT"):
        return iptables_accept_queries(f"{family}tables")
    rule = f'insert rule {chain} iifname "{BRIDGE}*" {family} daddr {SERVERS[family]} accept'
    return shell.command("nft", rule)


def iptables_accept_forwarded(program: str, number: int, docker_bridges: Iterable[str]) -> str:
    """Return the commands that accept containers' packets before rule ``number`` of a FORWARD chain.

    Packets to ``docker_bridges`` stay dropped, unless one of Docker's earlier rules accepts them.
    """
    rules = [f"-i {BRIDGE}+ -o {shlex.quote(bridge)} -j DROP" for bridge in docker_bridges]
    rules += [f"{way} {BRIDGE}+ -j ACCEPT" for way in ("-i", "-o")]
    return "; ".join(f"{program} -I FORWARD {at} {rule}" for at, rule in enumerate(rules, start=number))


def iptables_accept_queries(program: str) -> str:
    """Return the command that accepts containers' DNS queries in iptables, ip6tables or a legacy variant."""
    server = SERVERS["ip6" if program.startswith("ip6") else "ip"]
    return f"{program} -I INPUT -i {BRIDGE}+ -d {server} -j ACCEPT"
