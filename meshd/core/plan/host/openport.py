"""The commands that open a port in a firewall's input rules."""

import re
from ipaddress import ip_address
from typing import NamedTuple

from meshd.core.plan.host.remedies import FIREWALLD, format_port_range
from meshd.core.plan.objects import ForeignChain
from meshd.shell import quote_command

_UFW_USER_CHAINS = {"ufw-user-input", "ufw6-user-input"}
_FIREWALLD_ZONE = re.compile(r"filter_IN_(?!policy_)(.+)")


class Refusal(NamedTuple):
    """How an input chain refuses an ordinary client."""

    chain: ForeignChain  # the base chain; for iptables-legacy, ``family`` is the command
    position: int | None  # the index of the base chain's rule that leads to the refusal; None for its policy
    visited: tuple[str, ...]  # the chains that the packet enters, in that order
    trail: tuple[str, ...]  # the chains that lead to the refusing rule
    admits_some: bool  # whether the rules may accept other clients


def commands(refusal: Refusal, protocol: str, ports: range, address: str = "") -> list[str]:
    """Return the commands that open ports, on one address if it is given.

    The new rule comes as late as the firewall allows, so that bans still apply.
    """
    chain = refusal.chain
    zones = [found[1] for found in map(_FIREWALLD_ZONE.fullmatch, refusal.visited) if found]
    if chain.table == FIREWALLD and zones:
        option = _firewalld_option(refusal, zones[0], protocol, format_port_range(ports, "-"), address)
        return [
            quote_command("firewall-cmd", *when, f"--zone={zones[0]}", *option)
            for when in (["--permanent"], [])
        ]
    numbers = format_port_range(ports, ":")
    if _UFW_USER_CHAINS.intersection(refusal.visited) and protocol != "sctp":
        rule = (
            f"allow proto {protocol} to {address} port {numbers}"
            if address
            else f"allow {numbers}/{protocol}"
        )
        # ufw prepends no rule for the same packets as a refusal. It replaces that refusal when it appends.
        prepend = [f"ufw prepend {rule}"] if _UFW_USER_CHAINS.intersection(refusal.trail) else []
        return [*prepend, f"ufw {rule}"]
    if chain.family != "inet" and (chain.table, chain.chain) == ("filter", "INPUT"):
        program = f"{chain.family}tables" if chain.family in ("ip", "ip6") else chain.family
        place = "-A INPUT" if refusal.position is None else f"-I INPUT {refusal.position + 1}"
        destination = f" -d {address}" if address else ""
        return [f"{program} {place}{destination} -p {protocol} --dport {numbers} -j ACCEPT"]
    place = (
        f"add rule {chain}" if refusal.position is None else f"insert rule {chain} index {refusal.position}"
    )
    destination = f" {'ip6' if ':' in address else 'ip'} daddr {address}" if address else ""
    return [
        quote_command("nft", f"{place}{destination} {protocol} dport {format_port_range(ports, '-')} accept")
    ]


def _firewalld_option(refusal: Refusal, zone: str, protocol: str, ports: str, address: str) -> list[str]:
    is_denied = not {f"filter_IN_{zone}_pre", f"filter_IN_{zone}_deny"}.isdisjoint(refusal.trail)
    if not (address or is_denied):
        return [f"--add-port={ports}/{protocol}"]
    priority = " priority=-32768" if is_denied else ""
    destination = f" family=ipv{ip_address(address).version} destination address={address}" if address else ""
    return ["--add-rich-rule", f"rule{priority}{destination} port port={ports} protocol={protocol} accept"]
