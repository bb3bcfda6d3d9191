"""The commands that let containers through a firewall that meshd cannot or may not change."""

import shlex
from collections.abc import Collection, Iterable

from meshd import shell
from meshd.core.plan.host.verdicts import Rule
from meshd.core.plan.names import BRIDGE, NAME_PORT, NAME_SERVERS
from meshd.core.plan.objects import Chain

FIREWALLD = "firewalld"  # the name of firewalld's nftables table
RELOAD_FIREWALLD = "firewall-cmd --reload"
TRUST_BRIDGES = f"firewall-cmd --permanent --zone=trusted --add-interface={BRIDGE}+"
FIREWALLD_TO_BRIDGES = " && ".join(
    f"firewall-cmd --permanent {options}"
    for options in (
        "--new-policy=meshd",
        "--policy=meshd --add-ingress-zone=HOST",
        "--policy=meshd --add-egress-zone=trusted",
        "--policy=meshd --set-priority=-32000",
        "--policy=meshd --set-target=ACCEPT",
    )
)
"""The commands for a firewalld policy that lets the host itself send to the trusted zone."""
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
    return f"{first} && {TRUST_BRIDGES} && {RELOAD_FIREWALLD}"


def is_strict_forwarding(rule: Rule) -> bool:
    """Return whether a refusal of firewalld's comes from its setting StrictForwardPorts=yes."""
    return rule.get("chain") in ("filter_FORWARD_dnat", "filter_INPUT_dnat")


def allow_translated(ports: str, protocol: str, *, local: bool = False) -> str:
    """Return the command that exempts ports from StrictForwardPorts. ``local`` is for redirects to the host.

    firewalld accepts DNAT only for ports that it has a forward-port rule for. This rule never translates
    anything itself, because no packet arrives from the loopback address.
    """
    to = f"to-port={NAME_PORT}" if local else "to-addr=127.0.0.1"
    rule = f"rule family=ipv4 source address=127.0.0.1 forward-port port={ports} protocol={protocol} {to}"
    return shell.command("firewall-cmd", "--permanent", "--add-rich-rule", rule)


def is_ufw(chains: Iterable[str]) -> bool:
    """Return whether ufw manages the nftables table that has these chains."""
    return any(name.startswith("ufw") for name in chains)


def accept_queries(chain: Chain, family: str, neighbours: Collection[str], rule: Rule | None = None) -> str:
    """Return the command that makes an input chain accept containers' DNS queries of one family (ip or ip6).

    ``neighbours`` names the chains in the same nftables table as ``chain``. Their names reveal whether ufw
    manages the table. ``rule`` is the rule that drops the queries, or None for the chain's policy.
    """
    if chain.table == FIREWALLD and is_strict_forwarding(rule or {}):
        return f"{allow_translated('53', 'udp', local=True)} && {RELOAD_FIREWALLD}"
    if chain.table == FIREWALLD:
        return trust_bridges()
    if is_ufw(neighbours):
        return f"ufw {'prepend ' if rule else ''}allow in on {BRIDGE}+ to {SERVERS[family]}"
    if (chain.family, chain.table, chain.chain) == (family, "filter", "INPUT"):
        return iptables_accept_queries(f"{family}tables")
    accept = f'insert rule {chain} iifname "{BRIDGE}*" {family} daddr {SERVERS[family]} accept'
    return shell.command("nft", accept)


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
