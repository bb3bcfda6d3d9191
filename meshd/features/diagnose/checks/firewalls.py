"""Describes a firewall rule that stops the probes, with a command that lets them pass. No I/O."""

from collections.abc import Iterable, Iterator

from meshd import shell
from meshd.core.plan.host import remedies
from meshd.core.state import kubeservices
from meshd.features.diagnose.checks import ownrules
from meshd.features.diagnose.checks.legs import LegEvidence, TrafficToAccept
from meshd.features.diagnose.facts import Rule, Seen
from meshd.features.diagnose.faults import Cause, Fault, FaultLocation

_HOOKS = ("prerouting", "input", "forward", "output", "postrouting")


def dropping_rule_faults(
    place: FaultLocation, seen: Seen, what: str, traffic: TrafficToAccept, hint: str = ""
) -> Iterator[Fault]:
    """Name the nftables rule that dropped a probe, if any."""
    rule = seen.dropped_by
    if rule is not None and ownrules.is_meshd_rule(rule):
        if not ownrules.is_routine_drop(rule, seen.dropped):
            why, remedy = ownrules.explain_drop(rule, seen.dropped)
            detail = f"meshd on {place} drops {what}: {why} ({seen.dropped})"
            yield place.fault(Cause.FIREWALL, detail, hint=remedy)
    elif _is_kube_proxy(rule):
        yield _kube_proxy_fault(place, f"drops {what}: {seen.dropped}")
    elif seen.dropped:
        if rule is not None and not rule.handle:
            hint = f"accept {traffic.label}{' and DNS' * traffic.with_dns} in that chain"
        hint = hint or f"delete that rule, or accept {traffic.label} before it"
        detail = f"{place} drops {what}: {seen.dropped}"
        yield place.fault_with_shell_remedy(
            Cause.FIREWALL, detail, _accept_rule_command(seen.dropped_by, traffic), hint
        )


def rewriting_rule_fault(leg: LegEvidence, traffic: TrafficToAccept) -> Fault:
    """Report the other program's rule that rewrote or diverted the probes."""
    if _is_kube_proxy(leg.seen.changed_by):
        return _kube_proxy_fault(
            leg.place, f"forwards {leg.what}, and they fail further on: {leg.seen.changed}"
        )
    detail = f"{leg.place} rewrites or diverts {leg.what}: {leg.seen.changed}"
    hint = f"delete that rule, or exempt {traffic.label} from it"
    # New connections reuse a tunnel's few conntrack entries, which keep their translation.
    if leg.tunnel and leg.seen.change in ("dnat", "redirect", "snat", "masquerade"):
        hint += " (afterwards, delete the entries that it left in conntrack)"
    return leg.place.fault_with_shell_remedy(
        Cause.FIREWALL, detail, _accept_rule_command(leg.seen.changed_by, traffic), hint
    )


def untraced_nat_fault(leg: LegEvidence, change: str, detail: str = "") -> Fault:
    """Report NAT whose rule the packet trace did not show. Either argument says what the NAT does."""
    ipv6 = any(":" in source for source, _, _ in leg.seen.headers.values())
    hint = (
        f"delete the NAT rule (`ip{'6' * ipv6}tables-legacy -t nat -S` lists legacy rules, and "
        "`nft list ruleset` all others); then, or if it is already gone, "
        "delete the entries that it left in conntrack"
    )
    return leg.place.fault(Cause.NAT, detail or f"{leg.place} rewrites {leg.what} (NAT): {change}", hint=hint)


def stale_source_nat(leg: LegEvidence) -> Iterator[Fault]:
    """Report that unanswered probes leave a host from an address that it does not have."""
    place = leg.place
    seen = leg.seen
    own = leg.survey.addresses
    before = seen.headers.get("arrives")
    after = seen.headers.get("leaves")
    if before and after and own and after[0] not in (before[0], *own):
        detail = f"{place} rewrites the source of {leg.what} to {after[0]} (SNAT), and no answer comes back; "
        detail += f"the likely cause is that {place} does not have that address"
        if seen.changed:
            command = _accept_rule_command(
                seen.changed_by, TrafficToAccept.of("from", leg.way.path.subnet or before[0])
            )
            hint = "correct or delete that rule, or exempt the network from it"
            yield place.fault_with_shell_remedy(Cause.NAT, f"{detail}: {seen.changed}", command, hint)
        else:
            yield untraced_nat_fault(leg, "", detail)


def iptables_legacy_faults(
    leg: LegEvidence, rules: Iterable[Rule], traffic: TrafficToAccept, hint: str
) -> Iterator[Fault]:
    """Report those of the iptables-legacy ``rules``, whose drop counters rose, that lie on a leg."""
    for rule in (rule for rule in rules if rule.chain not in leg.span.bypassed):
        which = f"rule {rule.handle}" if rule.handle else "the policy"
        drops = (
            f"drops {leg.packets}: {which} of chain {rule.chain} in table {rule.table} of "
            f"{rule.family} is the likely cause, because its counter rose while the probes were sent"
        )
        if _is_kube_proxy(rule):
            yield _kube_proxy_fault(leg.place, drops)
        else:
            yield leg.place.fault_with_shell_remedy(
                Cause.FIREWALL, f"{leg.place} {drops}", _accept_rule_command(rule, traffic), hint
            )


def _is_kube_proxy(rule: Rule | None) -> bool:
    return rule is not None and (
        rule.table == kubeservices.TABLE or bool(kubeservices.CHAIN.match(rule.chain))
    )


def _kube_proxy_fault(place: FaultLocation, what: str) -> Fault:
    """Report one of kube-proxy's rules. It only carries out a Service's definition, and must stay."""
    remedy = "check the Service, and trace its backends; to list them: kubectl get endpointslices -A"
    return Fault(Cause.BACKENDS, f"kube-proxy on {place} {what}", place.host, remedy)


def _is_iptables(rule: Rule) -> bool:
    """Return whether iptables-nft manages a rule. Hosts up to 0.2.2587 do not say, so only the names tell."""
    if rule.iptables is not None:
        return rule.iptables
    return rule.chain not in _HOOKS and remedies.is_iptables_table(rule.family, rule.table, (), ())


def _accept_rule_command(rule: Rule | None, traffic: TrafficToAccept) -> str:
    """Return a command that accepts ``traffic`` at the start of ``rule``'s chain, or "" if there is none."""
    # Suggest no command for firewalld's nftables table, because firewalld may lock it against other programs.
    if rule is None or not traffic.nft or rule.table == "firewalld":
        return ""
    if traffic.with_dns and not rule.handle:
        return " && ".join(
            _accept_rule_command(rule, each)
            for each in (traffic._replace(with_dns=False), TrafficToAccept.dns())
        )
    program = rule.family if rule.family.endswith("-legacy") else ""
    if _is_iptables(rule):
        if rule.family not in ("ip", "ip6"):
            return ""  # ebtables and arptables have other options, and would misread a rule from nft
        program = f"{rule.family}tables"
    if program:
        head = shell.quote_command(program, "-t", rule.table, "-I", rule.chain)
        matches = filter(None, (traffic.iptables, traffic.iptables_also))
        return " && ".join(f"{head} {match} -j ACCEPT" for match in matches)
    return shell.quote_command(
        "nft", f"insert rule {rule.family} {rule.table} {rule.chain} {traffic.nft} accept"
    )
