"""Finds other programs' forward chains that would drop our bridges' packets, and adds accept rules to them.

A chain is "shut" if it is a base chain on the forward hook (ip, ip6 or inet) and either its policy is drop or
its last rule drops or rejects everything, as firewalld's does. An accept rule in our own tables cannot help,
because a drop in any chain on the hook is final.

Docker's FORWARD chain first jumps to DOCKER-USER, which Docker reserves for other programs. Our rules go
there if that chain exists. Other programs' rules are never changed.

Our rules have the form that iptables-nft writes. If iptables-nft cannot parse a rule, it shows the rule as
accepting everything, and would restore it that way.

A program can lock its table with the flag ``owner``, as firewalld does since 2.2. meshd cannot add rules to
such a table, so the operator has to allow containers' traffic there. A chain in a locked table counts as shut
only while it really drops containers' outbound packets.
"""

import errno
import re
from collections.abc import Callable
from typing import Any

from meshd.errors import KernelError
from meshd.kernel.firewall import foreign, legacy, nfttool
from meshd.kernel.netlink.own_events import OwnEvents
from meshd.plan import names
from meshd.plan.changes.kinds import WHY_LEGACY, opened_by_hand
from meshd.plan.host import remedies, verdicts
from meshd.plan.objects import FORWARD_ACCEPTS, ForwardChain, ForwardState

DOCKER_USER = "DOCKER-USER"
PURPOSE = "open_forward"
COMMENT = f"{names.MARK}: {PURPOSE}"
_SOMEBODYS = re.compile(rf"{names.MARK}(-\d+)?: {PURPOSE}")
PLACES = tuple((way, f"{names.BRIDGE}*") for way in ("iifname", "oifname"))
"""The interface matches of our two accept rules, for packets from and to our devices.

The name pattern covers our bridges and the devices of --host-access.
"""
_FORMER = tuple((way, "mx*") for way in ("iifname", "oifname"))
"""The interface matches of accept rules from earlier versions, which meshd removes.

Those versions named the devices of --host-access mx*.
"""
OWNED = "the chain drops containers' outbound traffic, and only the program that owns its table can edit it"


class ForwardAccepts:
    """Manages our accept rules in the forward chains of one namespace. Methods block.

    ``generation`` returns the kernel's counter of nftables transactions. ``table`` is the name of meshd's
    nftables tables. Each of our accept rules carries that name in its comment, to identify the cluster.
    """

    def __init__(self, echoes: OwnEvents, generation: Callable[[], int | None], table: str) -> None:
        self._echoes = echoes
        self._table = table
        self._comment = f"{table}: {PURPOSE}"
        self._generation = generation
        self._read_at: int | None = None
        self._found: dict[ForwardChain, ForwardState] = {}
        self._outranked = False  # whether firewalld drops containers' packets because of their source address

    def read(self) -> dict[ForwardChain, ForwardState]:
        """Return the forward chains that drop by default or contain our accept rules. Raises KernelError."""
        generation = self._generation()
        if generation is None:
            return {}
        if generation != self._read_at:
            self._found = self._look()
            self._read_at = generation
        return self._found | legacy.read()

    def open(self, chain: ForwardChain) -> None:
        """Insert our accept rules at the head of a chain, replacing any old ones. Raises KernelError."""
        if by_hand := opened_by_hand(chain):
            raise KernelError(WHY_LEGACY, remedy=by_hand)
        self._write(
            chain, [f'{way} "{device}" counter accept comment "{self._comment}"' for way, device in PLACES]
        )

    def leave(self, chain: ForwardChain) -> None:
        """Remove our accept rules from a chain, if it still exists. Raises KernelError."""
        self._write(chain, [])

    def _write(self, chain: ForwardChain, rules: list[str]) -> None:
        self._read_at = None
        try:
            handles = [rule["handle"] for rule in self._rules(chain) if self._place(rule)]
        except KernelError:
            if rules:
                raise
            return
        lines = [f"delete rule {chain} handle {handle}" for handle in handles]
        lines += [f"insert rule {chain} {rule}" for rule in reversed(rules)]
        try:
            nfttool.change(self._echoes, lines, f"chain {chain} was not changed")
        except KernelError as error:
            raise self._owned(chain) if error.errno == errno.EPERM else error from None

    def _look(self) -> dict[ForwardChain, ForwardState]:
        chains = foreign.listing(self._echoes, "chain", "chains")
        docker = {(chain["family"], chain["table"]) for chain in chains if chain["name"] == DOCKER_USER}
        found: dict[ForwardChain, ForwardState] = {}
        for chain in chains:
            place = (chain["family"], chain["table"])
            if not foreign.is_on_hook(chain, "forward") or chain["table"] == self._table:
                continue
            base = ForwardChain(*place, chain["name"])
            rules = self._readable(base)
            shut = verdicts.denies_by_default(chain, rules)
            if shut and foreign.is_owned(*place):
                if (verdict := self._outbound_drop(chain)) is not None:
                    found[base] = ForwardState(shut=True, accepts=0)
                    self._outranked = verdict.rule is not None and verdicts.tests_source(verdict.rule)
                continue
            if place in docker:
                # This table has a DOCKER-USER chain, so our accept rules belong there. Report any that are
                # still in the forward chain itself, so that the reconciler removes them.
                found[base] = ForwardState(shut=False, accepts=self._accepts(rules))
                base = ForwardChain(*place, DOCKER_USER)
                rules = self._readable(base)
            found[base] = ForwardState(shut, self._accepts(rules))
        return {chain: state for chain, state in found.items() if state.shut or state.accepts}

    def _outbound_drop(self, chain: dict[str, Any]) -> verdicts.Verdict | None:
        """If a chain drops one of our bridges' packets to every uplink, return that verdict.

        Otherwise None.
        """
        table = foreign.Table(self._echoes, chain["family"], chain["table"])
        senders, uplinks = foreign.topology()
        for sender in senders:
            if sender.outbound and chain["family"] in ("inet", sender.family):
                packets = [sender.packet(oifname=uplink) for uplink in uplinks] or [sender.packet()]
                if not any(verdicts.judge(table.rules, chain, packet).accepted for packet in packets):
                    return verdicts.judge(table.rules, chain, packets[0])
        return None

    def _owned(self, chain: ForwardChain) -> KernelError:
        if chain.table == remedies.FIREWALLD:
            remedy = remedies.trust_bridges(outranked=self._outranked)
            return KernelError(OWNED, errno=errno.EPERM, remedy=remedy)
        return KernelError(
            f"{OWNED}; let that program forward packets from {names.BRIDGE}*", errno=errno.EPERM
        )

    def _readable(self, chain: ForwardChain) -> list[dict[str, Any]]:
        """Return a chain's rules, or [] if nft cannot list them.

        Listing fails if the chain is gone, or if its name is an nft keyword such as ``fwd``. The operator
        sees the error later, when meshd tries to add accept rules to that chain.
        """
        try:
            return self._rules(chain)
        except KernelError:
            return []

    def _rules(self, chain: ForwardChain) -> list[dict[str, Any]]:
        return foreign.listing(self._echoes, "rule", "chain", chain.family, chain.table, chain.chain)

    def _place(self, rule: dict[str, Any]) -> tuple[str, str] | None:
        """If a rule is one of our accept rules, return its match as ("iifname" or "oifname", pattern).

        Our rules are recognised by their content, because iptables-restore loses comments. A rule whose
        comment names another meshd cluster is not ours.
        """
        said = [part for part in rule.get("expr", ()) if "counter" not in part and not _is_comment(part)]
        comment = rule.get("comment", "")
        if len(said) != 2 or "accept" not in said[1] or said[0].get("match", {}).get("op") != "==":
            return None
        if comment != self._comment and _SOMEBODYS.fullmatch(comment):
            return None
        match = said[0]["match"]
        way = match["left"].get("meta", {}).get("key") if isinstance(match.get("left"), dict) else None
        known = (*PLACES, *_FORMER) if comment == COMMENT else PLACES
        return next((place for place in known if place == (way, match.get("right"))), None)

    def _accepts(self, rules: list[dict[str, Any]]) -> int:
        """Count our accept rules in a chain.

        A correct chain has exactly two. If there are two but their matches are wrong, return 3, so that the
        reconciler rewrites them.
        """
        found = sorted(place for rule in rules if (place := self._place(rule)) is not None)
        wrong = len(found) == FORWARD_ACCEPTS and found != sorted(PLACES)
        return FORWARD_ACCEPTS + 1 if wrong else len(found)


def _is_comment(part: dict[str, Any]) -> bool:
    """Return whether part of a rule is an iptables comment, or an iptables extension that nft cannot name."""
    return "xt" in part and (not isinstance(part["xt"], dict) or part["xt"].get("name") == "comment")
