"""Finds the host's firewalls that block a port, and the commands that open it.

meshd lifts default drops itself (plan/host/accept_rules.py). Any other refusal is the operator's decision, so
it is only reported. The functions block, because they read the rules.
"""

from collections.abc import Iterator, Sequence, Set
from typing import NamedTuple

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan import marks, names
from meshd.core.plan.host import refusals, remedies, verdicts
from meshd.core.plan.objects import Chain
from meshd.features.services.ports import flows
from meshd.features.services.ports.flows import Flow, Probe, TrafficKind
from meshd.system.kernel.firewall import foreign
from meshd.system.kernel.host.uplinks import Uplink

BLOCKED = AlarmKind("port-blocked", check="other firewalls")
COMMANDS_MAX = 8  # if more are needed, the alarm shows the next ones once these have been run

_IPTABLES = {"ip": "iptables", "ip6": "ip6tables"}
_RPFILTER = "firewalld (IPv6_rpfilter)"
_SET_RPFILTER = {  # from the strictest value to the loosest
    value: shell.command(
        "sed", "-i", f"s/^IPv6_rpfilter=.*/IPv6_rpfilter={value}/", "/etc/firewalld/firewalld.conf"
    )
    for value in ("strict", "loose", "no")
}
_HOST_ACCESS = {
    TrafficKind.SENT: "loose",
    TrafficKind.FROM_HOST: "no",
}  # the IPv6_rpfilter that each of these flows needs


class _Block(NamedTuple):
    firewall: str  # the name by which the operator knows it
    traffic: str
    commands: Sequence[str]


def alarms(
    wanted: Sequence[Flow], uplinks: Sequence[Uplink], firewalls: foreign.Firewalls, reported: Set[Chain]
) -> list[Alarm]:
    """Return one alarm for each firewall that blocks some of the flows. Raises KernelError.

    ``reported`` holds the chains whose default drop already has an alarm.
    """
    by_firewall: dict[str, list[_Block]] = {}
    for flow in wanted:
        for block in (*_by_rules(flow, uplinks, firewalls, reported), *_by_kernel(flow, uplinks)):
            by_firewall.setdefault(block.firewall, []).append(block)
    return [_alarm(firewall, blocks) for firewall, blocks in by_firewall.items()]


def _alarm(firewall: str, blocks: Sequence[_Block]) -> Alarm:
    first, *others = dict.fromkeys(block.traffic for block in blocks)
    commands = [*dict.fromkeys(command for block in blocks for command in block.commands)][:COMMANDS_MAX]
    if firewall == _RPFILTER:  # one setting must suit all flows
        commands = [max(commands, key=[*_SET_RPFILTER.values()].index)]
    if firewall.startswith(remedies.FIREWALLD):
        commands.append(remedies.RELOAD_FIREWALLD)
    more = f", and {len(others)} more" if others else ""
    summary = f"{firewall} blocks {first}{more}"
    return BLOCKED(summary, "to allow that, run", remedy=" && ".join(commands), subject=firewall)


def _by_kernel(flow: Flow, uplinks: Sequence[Uplink]) -> Iterator[_Block]:
    """Find strict rp_filter on a second uplink, which the kernel applies after DNAT."""
    for each in uplinks:
        if each.is_strict and flow.is_on(each):
            loosen = shell.command("sysctl", "-w", f"net/ipv4/conf/{each.device}/rp_filter=2")
            yield _Block(
                "the strict reverse-path filter (rp_filter)", f"{flow.text} on {each.device}", [loosen]
            )


def _by_rules(
    flow: Flow, uplinks: Sequence[Uplink], firewalls: foreign.Firewalls, reported: Set[Chain]
) -> Iterator[_Block]:
    for probe in flows.probes(flow, uplinks):
        for table, bases in firewalls.on(probe.hook).items():
            for base in bases:
                if base["family"] not in ("inet", "ip" if flow.version == 4 else "ip6"):
                    continue
                found = [refusals.certain_refusal(table.rules, base, packet) for packet in probe.packets]
                if not all(found) or found[0] is None:
                    continue
                chain, rule = foreign.chain_of(base), found[0].rule or {}
                if any(
                    verdicts.tested_field(part).startswith("fib ")
                    for part in verdicts.significant_parts(rule)
                ):
                    early = probe.hook == "prerouting" and not flows.sees_container_address(
                        flow, base["prio"]
                    )
                    if not (probe.uplink and early):
                        yield _reverse_path(flow, probe, chain)
                elif flow.way in _HOST_ACCESS:
                    continue
                elif chain.table == remedies.FIREWALLD and remedies.is_strict_forwarding(rule):
                    allow = remedies.allow_translated(flows.span(flow.ports, "-"), flow.protocol)
                    yield _Block("firewalld (StrictForwardPorts)", flow.text, [allow])
                elif not probe.uplink and probe.hook != "prerouting" and chain not in reported:
                    yield _filter(flow, probe, chain, table.names)


def _reverse_path(flow: Flow, probe: Probe, chain: Chain) -> _Block:
    traffic = f"{flow.text} on {probe.uplink}" if probe.uplink else flow.text
    if chain.table == remedies.FIREWALLD:
        return _Block(_RPFILTER, traffic, [_SET_RPFILTER[_HOST_ACCESS.get(flow.way, "strict")]])
    if flow.way in _HOST_ACCESS:
        command = _accept(chain, ["-i", flow.bridge], f'iifname "{flow.bridge}"')
    elif probe.uplink:
        listed = ["-i", probe.uplink, "-m", "conntrack", "--ctstate", "DNAT"]
        command = _accept(chain, listed, f'iifname "{probe.uplink}" ct status dnat')
    else:
        bit = f"{marks.RETURN:#x}"
        listed = ["-i", f"{names.BRIDGE}+", "-m", "mark", "--mark", f"{bit}/{bit}"]
        command = _accept(chain, listed, f'iifname "{names.BRIDGE}*" meta mark & {bit} != 0')
    return _Block(f"the reverse-path filter in chain {chain}", traffic, [command])


def _filter(flow: Flow, probe: Probe, chain: Chain, neighbours: Sequence[str]) -> _Block:
    """Describe a refusal in a forward or output chain. ``neighbours`` names the chains of its table."""
    bridges, is_output = f"{names.BRIDGE}+", probe.hook == "output"
    if chain.table == remedies.FIREWALLD:
        commands = [remedies.TRUST_BRIDGES, *([remedies.FIREWALLD_TO_BRIDGES] if is_output else [])]
        return _Block(remedies.FIREWALLD, flow.text, commands)
    ports = flows.span(flow.targets, ":")
    if remedies.is_ufw(neighbours):
        port = f"proto {flow.protocol} to any port {ports}"
        command = (
            f"ufw prepend allow out on {bridges}"
            if is_output
            else f"ufw route prepend allow out on {bridges} {port}"
        )
        return _Block("ufw", flow.text, [command])
    listed, text = ["-o", bridges], f'oifname "{names.BRIDGE}*"'
    if not is_output:
        listed += ["-p", flow.protocol, "--dport", ports]
        text += f" {flow.protocol} dport {flows.span(flow.targets, '-')}"
    return _Block(f"chain {chain}", flow.text, [_accept(chain, listed, text)])


def _accept(chain: Chain, iptables_matches: Sequence[str], nft_matches: str) -> str:
    """Return the command that inserts an accept rule, for the program that manages the chain."""
    if chain.family in _IPTABLES and chain.table in ("filter", "raw", "mangle") and chain.chain.isupper():
        program = _IPTABLES[chain.family]
        return shell.command(program, "-t", chain.table, "-I", chain.chain, *iptables_matches, "-j", "ACCEPT")
    return shell.command("nft", f"insert rule {chain} {nft_matches} accept")
