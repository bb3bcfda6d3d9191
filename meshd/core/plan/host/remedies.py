"""The commands that let containers through a firewall that meshd cannot or may not change."""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from meshd import shell
from meshd.core.plan.host.verdicts import Rule, matched_packet_field
from meshd.core.plan.names import BRIDGE, NAME_PORT, NAME_SERVERS
from meshd.core.plan.objects import ForeignChain

FIREWALLD = "firewalld"  # the name of firewalld's nftables table
RELOAD_FIREWALLD = "firewall-cmd --reload"
_HOST_TO_TRUSTED = " && ".join(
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
IPTABLES_TABLES = ("filter", "raw", "mangle", "nat", "security")
SERVERS = dict(zip(("ip", "ip6"), NAME_SERVERS, strict=True))
"""The name server's address by nft family."""


class SuggestedAcceptRule(NamedTuple):
    """An accept rule to suggest, independent of any firewall's syntax. An empty field matches any packet."""

    in_device: str = ""  # a final "*" matches any suffix
    out_device: str = ""
    destination: str = ""
    protocol: str = ""
    ports: range | tuple[int, ...] = ()  # the destination ports
    # Only ``accept_rule_commands`` supports the next two, because ufw and firewalld have no such options.
    dnat: bool = False  # match only connections whose destination was translated
    mark: int = 0  # match only packets with this bit in their mark
    prepend: bool = True  # for ufw: put the rule before the operator's rules
    after: int = 0  # for iptables and nft: how many rules of the chain stay in front of this one


class FirewallFixCommands(NamedTuple):
    """The commands that open one firewall."""

    program: str  # firewalld, ufw, iptables, ip6tables or nft
    firewall: str  # the name by which the operator knows the firewall
    commands: list[str]

    @property
    def command(self) -> str:
        """All commands in one line."""
        return " && ".join(self.commands)


def is_iptables_table(
    family: str, name: str, bases: Sequence[Mapping[str, Any]], rules: Sequence[Rule]
) -> bool:
    """Return whether a table belongs to iptables-nft, ebtables-nft or arptables-nft.

    Those programs save a rule that nft has added without the conditions that they cannot parse. They use only
    fixed tables and base chains, but the other chains can have any name. A ruleset that was translated to nft
    keeps those names, and is known by statements for which iptables would use an extension.
    """
    if family not in ("ip", "ip6", "bridge", "arp") or name not in IPTABLES_TABLES:
        return False
    if any(base["name"] != base["hook"].upper() for base in bases):
        return False
    parts = [part for rule in rules for part in rule["expr"]]
    return any("xt" in part for part in parts) or not any(
        part.keys() & {"vmap", "reject", "log"} or matched_packet_field(part).startswith("ct ")
        for part in parts
    )


def remedy_for_chain(
    chain: ForeignChain, hook: str, allow: SuggestedAcceptRule, *, iptables: bool, ufw: bool
) -> FirewallFixCommands:
    """Return the commands for an accept rule, for the program that manages the chain."""
    if chain.table == FIREWALLD:
        return FirewallFixCommands(FIREWALLD, FIREWALLD, _firewalld_commands(hook, allow))
    if ufw:
        return FirewallFixCommands("ufw", "ufw", _ufw_commands(hook, allow))
    return accept_rule_commands(chain, allow, iptables=iptables)


def accept_rule_commands(
    chain: ForeignChain, allow: SuggestedAcceptRule, *, iptables: bool
) -> FirewallFixCommands:
    """Return the iptables or nft commands that insert an accept rule into a chain."""
    if iptables:
        program = f"{chain.family}tables"
        return FirewallFixCommands(program, f"chain {chain}", _iptables_commands(program, chain, allow))
    return FirewallFixCommands("nft", f"chain {chain}", [_nft_command(chain, allow)])


def insert_legacy_rule(chain: ForeignChain, allow: SuggestedAcceptRule) -> str:
    """Return the command for a chain whose ``family`` is iptables-legacy or ip6tables-legacy."""
    return " && ".join(_iptables_commands(chain.family, chain, allow))


def firewalld_trust_commands(*, outranked: bool = False) -> str:
    """Return the commands that put meshd's bridges into firewalld's trusted zone, now and permanently.

    ``outranked`` means that another firewalld zone matches the containers by source address, which takes
    precedence.
    """
    trust = _trusted_zone_options(f"{BRIDGE}*")
    if not outranked:
        return _runtime_and_permanent_command(trust)
    first = "firewall-cmd --permanent --zone=trusted --set-priority=-1"
    return f"{first} && firewall-cmd --permanent {trust} && {RELOAD_FIREWALLD}"


def is_strict_forwarding(chain: ForeignChain, rule: Rule | None) -> bool:
    """Return whether a blocking rule comes from firewalld's setting StrictForwardPorts=yes."""
    if chain.table != FIREWALLD or rule is None:
        return False
    return rule["chain"] in ("filter_FORWARD_dnat", "filter_INPUT_dnat")


def strict_forwarding_exemption(ports: str, protocol: str, *, local: bool = False) -> str:
    """Return the command that exempts ports from StrictForwardPorts. ``local`` is for redirects to the host.

    firewalld accepts DNAT only for ports that it has a forward-port rule for. This rule never translates
    anything itself, because no packet arrives from the loopback address.
    """
    to = f"to-port={NAME_PORT}" if local else "to-addr=127.0.0.1"
    rule = f"rule family=ipv4 source address=127.0.0.1 forward-port port={ports} protocol={protocol} {to}"
    return shell.quote_command("firewall-cmd", "--permanent", "--add-rich-rule", rule)


def iptables_accept_forwarded(program: str, number: int, docker_bridges: Iterable[str]) -> str:
    """Return the commands that accept containers' packets before rule ``number`` of a FORWARD chain.

    Packets to ``docker_bridges`` stay dropped, unless one of Docker's earlier rules accepts them.
    """
    rules = [f"-i {BRIDGE}+ -o {shlex.quote(bridge)} -j DROP" for bridge in docker_bridges]
    rules += [f"{way} {BRIDGE}+ -j ACCEPT" for way in ("-i", "-o")]
    return "; ".join(f"{program} -I FORWARD {at} {rule}" for at, rule in enumerate(rules, start=number))


def format_port_range(ports: range, separator: str) -> str:
    """Format one port, or the first and the last of several."""
    return separator.join(map(str, dict.fromkeys([*ports[:1], *ports[-1:]])))


def _firewalld_commands(hook: str, allow: SuggestedAcceptRule) -> list[str]:
    if allow.in_device:
        return [_runtime_and_permanent_command(_trusted_zone_options(allow.in_device))]
    if allow.out_device:
        commands = [f"firewall-cmd --permanent {_trusted_zone_options(allow.out_device)}"]
        if hook == "output":
            commands.append(_HOST_TO_TRUSTED)
        return [*commands, RELOAD_FIREWALLD]
    options = [f"--add-port={ports}/{allow.protocol}" for ports in _port_arguments(allow, "-")]
    return [_runtime_and_permanent_command(" ".join(options))]


def _trusted_zone_options(device: str) -> str:
    return f"--zone=trusted --add-interface={_iptables_device_pattern(device)}"


def _runtime_and_permanent_command(options: str) -> str:
    return f"firewall-cmd --permanent {options} && firewall-cmd {options}"


def _ufw_commands(hook: str, allow: SuggestedAcceptRule) -> list[str]:
    command = "ufw route" if hook == "forward" else "ufw"
    command += " prepend allow" if allow.prepend else " allow"
    arguments = _port_arguments(allow, ":")
    if not (allow.in_device or allow.out_device or allow.destination):
        return [f"{command} {ports}/{allow.protocol}" for ports in arguments]
    if allow.in_device:
        command += f" in on {_iptables_device_pattern(allow.in_device)}"
    if allow.out_device:
        command += f" out on {_iptables_device_pattern(allow.out_device)}"
    if arguments:
        command += f" proto {allow.protocol} to {allow.destination or 'any'}"
        return [f"{command} port {ports}" for ports in arguments]
    if allow.destination:
        command += f" to {allow.destination}"
    return [command]


def _iptables_commands(program: str, chain: ForeignChain, allow: SuggestedAcceptRule) -> list[str]:
    words = [program, "-t", chain.table] if chain.table != "filter" else [program]
    words += ["-I", chain.chain]
    if allow.after:
        words.append(str(allow.after + 1))
    if allow.in_device:
        words += ["-i", _iptables_device_pattern(allow.in_device)]
    if allow.out_device:
        words += ["-o", _iptables_device_pattern(allow.out_device)]
    if allow.destination:
        words += ["-d", allow.destination]
    if allow.dnat:
        words += ["-m", "conntrack", "--ctstate", "DNAT"]
    if allow.mark:
        words += ["-m", "mark", "--mark", f"{allow.mark:#x}/{allow.mark:#x}"]
    rules = [[*words, "-p", allow.protocol, "--dport", ports] for ports in _port_arguments(allow, ":")]
    return [shell.quote_command(*rule, "-j", "ACCEPT") for rule in rules or [words]]


def _nft_command(chain: ForeignChain, allow: SuggestedAcceptRule) -> str:
    rule = f"add rule {chain} index {allow.after - 1}" if allow.after else f"insert rule {chain}"
    if allow.in_device:
        rule += f' iifname "{allow.in_device}"'
    if allow.out_device:
        rule += f' oifname "{allow.out_device}"'
    if allow.destination:
        family = "ip6" if ":" in allow.destination else "ip"
        rule += f" {family} daddr {allow.destination}"
    if allow.dnat:
        rule += " ct status dnat"
    if allow.mark:
        rule += f" meta mark & {allow.mark:#x} != 0"
    if isinstance(allow.ports, range):
        rule += f" {allow.protocol} dport {format_port_range(allow.ports, '-')}"
    elif allow.ports:
        rule += f" {allow.protocol} dport {{ {', '.join(map(str, allow.ports))} }}"
    return shell.quote_command("nft", f"{rule} accept")


def _port_arguments(allow: SuggestedAcceptRule, separator: str) -> list[str]:
    if isinstance(allow.ports, range):
        return [format_port_range(allow.ports, separator)]
    return [str(port) for port in allow.ports]


def _iptables_device_pattern(device: str) -> str:
    """Write a device's name with the wildcard of iptables, which ufw and firewalld use too."""
    return f"{device[:-1]}+" if device.endswith("*") else device
