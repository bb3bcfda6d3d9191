"""Makes other firewalls accept the DNS queries that containers send to this host's name server.

If another program's input chain would drop the queries, an accept rule is inserted at its head, in the
form that iptables-nft writes. The rule names the server's address and no port, because meshd's own table
lets nothing else through to that address (plan/firewall.py). Blocking."""

from collections.abc import Iterator, Sequence
from typing import Any

from meshd.errors import KernelError
from meshd.kernel.firewall import foreign, legacy, nfttool
from meshd.kernel.netlink.own_events import OwnEvents
from meshd.plan.host import remedies, verdicts
from meshd.plan.host.remedies import SERVERS
from meshd.plan.names import BRIDGE, MARK, NAME_PORT
from meshd.plan.objects import ForwardChain

COMMENT = f"{MARK}: queries"
DROPS = "drops containers' DNS queries to this host"

InputChains = list[tuple[foreign.Table, dict[str, Any]]]
"""Other programs' nftables input chains, as pairs of (the chain's table, the chain in nft's JSON)."""


def allow(echoes: OwnEvents, *, write: bool) -> InputChains:
    """Add accept rules for DNS queries to other firewalls, and return those firewalls' input chains.

    If ``write`` is false, our rules are removed instead. Raises KernelError if a firewall still drops the
    queries; the error's ``remedy`` has the commands that the operator should run.
    """
    problems = [
        (f"{program} {DROPS}", remedies.iptables_accept_queries(program)) for program in legacy.closed_input()
    ]
    chains = foreign.listing(echoes, "chain", "chains")
    inputs: InputChains = []
    for chain in chains:
        if foreign.is_on_hook(chain, "input") and not chain["table"].startswith(MARK):
            neighbours = [each["name"] for each in chains if each["table"] == chain["table"]]
            table = foreign.Table(echoes, chain["family"], chain["table"])
            problems += _open(echoes, table, chain, neighbours, write=write)
            inputs.append((table, chain))
    if problems:
        commands = dict.fromkeys(command for _, command in problems if command)
        hint = "" if commands else f"let that program accept input from {BRIDGE}*"
        raise KernelError(problems[-1][0], hint, remedy=" && ".join(commands))
    return inputs


def accepted(inputs: InputChains, senders: Sequence[foreign.Sender]) -> bool:
    """Predict whether all firewalls accept DNS queries from containers on another program's bridge."""
    return not any(map(legacy.closed_input, {each.bridge for each in senders})) and all(
        _passes(table, chain, sender.family, [sender])
        for table, chain in inputs
        for sender in senders
        if chain["family"] in ("inet", sender.family)
    )


def _open(
    echoes: OwnEvents, table: foreign.Table, chain: dict[str, Any], neighbours: list[str], *, write: bool
) -> list[tuple[str, str]]:
    """Add or remove our accept rules in one input chain.

    For each address family whose queries are still dropped, return the problem and a command that fixes it.
    """
    place = ForwardChain(chain["family"], chain["table"], chain["name"])
    own, what = table.rules(place.chain), f"chain {place} {DROPS}"
    ours = [rule for rule in own if rule.get("comment") == COMMENT]
    if not write:
        nfttool.change(echoes, [f"delete rule {place} handle {rule['handle']}" for rule in ours], what)
    kept = str(ours) if write else ""
    for rules in table.chains.values():
        rules[:] = [rule for rule in rules if rule.get("comment") != COMMENT]

    # If any rule in the table already mentions the name server's address of one family, assume that the rule
    # accepts that family's queries, even if we cannot evaluate its other conditions. Only the remaining
    # address families need our accept rule.
    families = [
        family
        for family, server in SERVERS.items()
        if place.family in ("inet", family) and server not in kept + str(table.chains)
    ]
    senders, _ = foreign.topology()
    dropped = [family for family in families if not _passes(table, chain, family, senders)]
    owned = foreign.is_owned(place.family, place.table)
    if owned:
        what += ", and only the program that owns its table can change it"
    elif write:
        # Our prediction skips rules that it does not understand, and may be wrong. So if a chain drops by
        # default, add the accept rules even if the queries seem to pass.
        denies = verdicts.denies_by_default(chain, own)
        try:
            nfttool.change(echoes, [_accept(place, each) for each in (families if denies else dropped)], what)
        except KernelError as error:
            what = error.what
        else:
            return []
    unknown_owner = owned and place.table != remedies.FIREWALLD
    return [
        (what, "" if unknown_owner else remedies.accept_queries(place, family, neighbours))
        for family in dropped
        if any(sender.family == family for sender in senders)
    ]


def _passes(table: foreign.Table, chain: dict[str, Any], family: str, senders: list[foreign.Sender]) -> bool:
    """Predict whether a chain accepts the DNS queries of one address family from all of ``senders``."""
    asking = [each for each in senders if each.family == family]
    return all(
        verdicts.judge(table.rules, chain, query).accepted
        for sender in asking or [foreign.Sender(foreign.ANY_BRIDGE, family)]
        for query in _queries(sender)
    )


def _accept(place: ForwardChain, family: str) -> str:
    match = f'iifname "{BRIDGE}*" {family} daddr {SERVERS[family]}'
    return f'insert rule {place} {match} counter accept comment "{COMMENT}"'


def _queries(sender: foreign.Sender) -> Iterator[verdicts.Packet]:
    """Describe a UDP and a TCP query as an input chain sees them, after the redirect to the server."""
    for protocol in ("udp", "tcp"):
        yield {
            **sender.packet(l4proto=protocol),
            "ct status": "dnat",
            f"{sender.family} daddr": SERVERS[sender.family],
            "ip protocol" if sender.family == "ip" else "ip6 nexthdr": protocol,
            f"{protocol} dport": NAME_PORT,
            "th dport": NAME_PORT,
        }
