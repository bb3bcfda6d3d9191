"""Keeps meshd's accept rules (plan/host/accept_rules.py) in other programs' nftables chains. All calls block.

Other programs' rules are never changed. A program can lock its table with the flag ``owner``, as firewalld
does since 2.2, and meshd never writes iptables-legacy. blockers.py reports such firewalls to the operator.
"""

import json
from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Any, Literal, NamedTuple

from meshd.core.plan import names
from meshd.core.plan.changes.kinds import NFT, Named
from meshd.core.plan.host import accept_rules
from meshd.core.plan.host.accept_rules import Hook, InsertedRule
from meshd.core.plan.objects import BlockingChainFinding, Finding, ForeignChain
from meshd.errors import KernelError
from meshd.system.kernel import interfaces
from meshd.system.kernel.firewall import blockers, extensions, foreign, nftelements, nfttool
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.netlink.own_events import OwnEvents

NFTA_RULE_CHAIN, NFTA_RULE_POSITION, NFTA_RULE_USERDATA = 2, 6, 7

WHY_SHUT = "that chain drops traffic forwarded for meshd's networks"
WHY_MISPLACED = "they are not directly before the chain's default drop"
WHY_NEEDLESS = "that chain drops nothing without these rules, or open_forward is off"


class AcceptRuleChange(NamedTuple):
    """A change that meshd has made to its rules in a forward chain."""

    chain: ForeignChain
    kind: Literal["added", "removed", "restored"]


class _ChainRuleDiff(NamedTuple):
    """meshd's rules for one base chain, as they are and as they should be."""

    chain: ForeignChain
    have: dict[int, InsertedRule]  # by handle
    want: list[InsertedRule]
    is_iptables: bool

    @property
    def is_up_to_date(self) -> bool:
        by_chain = attrgetter("chain")
        return sorted(self.have.values(), key=by_chain) == sorted(self.want, key=by_chain)


def rules_display_name(chain: ForeignChain) -> Named:
    """Return the display name of meshd's rules in a forward chain."""
    # Earlier versions recognise these rules in another host's trace evidence by the word "accepts".
    return NFT, f"accepts for our bridges in chain {chain}"


class AcceptRuleManager:
    """Manages one cluster's rules in the other firewalls of a namespace. Use one thread at a time.

    ``generation`` returns a number that changes with the other firewalls. ``table`` is the name of the
    cluster's own nftables tables.
    """

    def __init__(self, own_events: OwnEvents, generation: Callable[[], int | None], table: str) -> None:
        self._own_events = own_events
        self._generation = generation
        self._table = table
        self._firewalls = foreign.ForeignTablesSnapshot(own_events, None)
        self._wanted: dict[Hook, bool] = {}
        self.relay_device = ""  # the name of the tunnel, while this host relays for others
        self._opened: set[ForeignChain] = (
            set()
        )  # the forward chains that had meshd's rules after the last pass
        self._refused: dict[ForeignChain, KernelError] = {}  # the forward chains that did not take the rules
        # For each hook, why chains still drop meshd's packets, as of the last pass.
        self.blocked: dict[Hook, dict[ForeignChain, KernelError]] = {"forward": {}, "input": {}}

    def firewalls(self) -> foreign.ForeignTablesSnapshot:
        """Return the other firewalls' rules, which are read again only after a change. Raises KernelError."""
        if (generation := self._generation()) != self._firewalls.generation:
            self._firewalls = foreign.ForeignTablesSnapshot(self._own_events, generation)
        return self._firewalls

    def ensure(self, hook: Hook, *, wanted: bool) -> list[AcceptRuleChange]:
        """Add, move or remove the rules on one hook, and update ``blocked``.

        Raises KernelError if the firewalls cannot be read.
        """
        self._wanted[hook] = wanted
        firewalls = self.firewalls()
        refused = dict[ForeignChain, KernelError]()
        differences = list(self._compare_base_chains(firewalls, hook))
        pending = [each for each in differences if not each.is_up_to_date]
        if pending and self._generation() != firewalls.generation:
            # A table that was reloaded meanwhile uses the same handles for other rules. Read it once more.
            differences = list(self._compare_base_chains(self.firewalls(), hook))
            pending = [each for each in differences if not each.is_up_to_date]
        done = []
        for each in pending:
            try:
                self._replace_chain_rules(hook, each)
                done.append(each)
            except KernelError as error:
                refused[each.chain] = error
        if hook == "input":
            self.blocked[hook] = blockers.dns_blocking_chains(self.firewalls(), refused)
        if hook != "forward":  # services/ports reports the output chains that stay closed
            return []
        self._refused = refused
        self.blocked[hook] = refused | blockers.blocking_forward_chains(firewalls) if wanted else {}
        edits = [AcceptRuleChange(each.chain, kind) for each in done if (kind := self._change_kind(each))]
        self._opened = {each.chain for each in differences if each.want and each.chain not in refused}
        return edits

    def closed_forward_chains(self) -> dict[ForeignChain, KernelError]:
        """Return the chains that would drop any bridge's packets now. Raises KernelError."""
        return self._refused | blockers.blocking_forward_chains(self.firewalls())

    def repair_queries(self) -> None:
        """Repeat the latest call of ``ensure`` for the input hook, if there was one. Raises KernelError."""
        if "input" in self._wanted:
            self.ensure("input", wanted=self._wanted["input"])

    def unfiltered_bridges(self) -> set[str]:
        """Return the internal networks' bridges that Docker isolates only for IPv4. Raises KernelError."""
        isolated: dict[str, set[str]] = {"ip": set(), "ip6": set(), "inet": set()}
        for table, (base, *_) in self.firewalls().on("forward").items():
            isolated[base["family"]] |= accept_rules.docker_internal_bridges(table.chains)
        return isolated["ip"] - isolated["ip6"]

    def findings(self) -> tuple[list[Finding], list[Finding]]:
        """Return two lists for ``meshctl diff``: the missing and the unwanted rules in forward chains.

        Raises KernelError.
        """
        firewalls = self.firewalls()
        missing = list[Finding]()
        stale = list[Finding]()
        for each in self._compare_base_chains(firewalls, "forward"):
            if each.want and not each.is_up_to_date:
                why = WHY_MISPLACED if each.have else WHY_SHUT
                refused = self.blocked["forward"].get(each.chain)
                why, remedy = (f"{why}; {refused.what}", refused.remedy) if refused else (why, "")
                missing.append(
                    BlockingChainFinding(*rules_display_name(each.chain), why, remedy, each.chain.family)
                )
            elif not each.is_up_to_date:
                stale.append(Finding(*rules_display_name(each.chain), WHY_NEEDLESS))
        blocked = blockers.blocking_forward_chains(firewalls) if self._wanted.get("forward") else {}
        for chain, error in blocked.items():
            missing.append(
                BlockingChainFinding(*rules_display_name(chain), error.what, error.remedy, chain.family)
            )
        return missing, stale

    def _change_kind(self, each: _ChainRuleDiff) -> Literal["added", "removed", "restored", ""]:
        """Name the change that settled a difference. Rules that only moved are not worth a report."""
        if not each.want:
            return "removed"
        return "" if each.have else "restored" if each.chain in self._opened else "added"

    def _compare_base_chains(
        self, firewalls: foreign.ForeignTablesSnapshot, hook: Hook
    ) -> Iterator[_ChainRuleDiff]:
        """Compare each base chain on a hook with its plan."""
        devices = [*interfaces.names_by_ifindex().values()]
        for table, bases in firewalls.on(hook).items():
            if table.is_owned:
                continue
            have = accept_rules.installed_rules(
                table.chains, accept_rules.ownership_comment(hook, self._table)
            )
            found = []
            for base in bases:
                want = []
                if self._wanted.get(hook):
                    want = accept_rules.plan_accept_rules(
                        base, table.chains, devices, self.relay_device, table.restricted_versions
                    )
                chains = {base["name"], *(each.chain for each in want)}
                own = {handle: have.pop(handle) for handle, each in [*have.items()] if each.chain in chains}
                found.append(_ChainRuleDiff(foreign.chain_of(base), own, want, table.is_iptables))
            # Rules in any other chain, such as DOCKER-USER, are removed along with the first chain's change.
            found[0].have.update(have)
            yield from found

    def _replace_chain_rules(self, hook: Hook, each: _ChainRuleDiff) -> None:
        """Replace meshd's rules for one base chain. Raises KernelError."""
        comment = accept_rules.ownership_comment(hook, self._table)
        extended = [new for new in each.want if each.is_iptables and accept_rules.REPLIES in new.parts]
        table = {"family": each.chain.family, "table": each.chain.table}
        commands: list[dict[str, Any]] = [
            {"delete": {"rule": {**table, "chain": old.chain, "handle": handle}}}
            for handle, old in each.have.items()
        ]
        for new in (new for new in each.want if new not in extended):
            *matches, verdict = new.parts
            rule = {
                **table,
                "chain": new.chain,
                "comment": comment,
                "expr": [*matches, {"counter": None}, verdict],
            }
            at_end = new.before is None
            commands.append(
                {"add": {"rule": rule}} if at_end else {"insert": {"rule": rule | {"handle": new.before}}}
            )
        script = json.dumps({"nftables": commands})
        nfttool.run(self._own_events, ["-j", "-f", "-"], script, about=f"chain {each.chain} was not changed")
        for new in extended:
            _insert_iptables_reply_rule(each.chain, new, comment)


def _insert_iptables_reply_rule(base: ForeignChain, new: InsertedRule, comment: str) -> None:
    """Accept containers' replies with iptables' extension, because it cannot read nft's ``ct`` expression."""
    body = frames.pack_string(foreign.NFTA_RULE_TABLE, base.table)
    body += frames.pack_string(NFTA_RULE_CHAIN, new.chain)
    body += frames.pack_nested(foreign.NFTA_RULE_EXPRESSIONS, extensions.pack_accept_replies(names.BRIDGE))
    body += frames.pack_attribute(NFTA_RULE_USERDATA, bytes((0, len(comment) + 1)) + comment.encode() + b"\0")
    if new.before is not None:
        body += frames.pack_attribute(NFTA_RULE_POSITION, new.before.to_bytes(8))
    flags = frames.CREATE | (frames.APPEND if new.before is None else 0)
    request = nftelements.pack_request(foreign.NFT_MSG_NEWRULE, base.family, body, flags)
    about = f"chain {base} did not take the rule for containers' replies"
    with netlink.connect(about, netlink.NETLINK_NETFILTER) as link:
        for error in link.send_transaction([request], nftelements.batch_begin_message(), nftelements.END):
            raise KernelError(about, errno=error.errno, words=error.words)
