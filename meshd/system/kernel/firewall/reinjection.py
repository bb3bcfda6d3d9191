"""The kernel's side of the gate for published ports (services/ports/gate.py). Methods raise KernelError."""

import errno
from collections.abc import Iterator, Mapping

from meshd.core.plan import guard
from meshd.core.plan.barrier import FilterAttachPoint, mark_match_program
from meshd.core.plan.kerneloptions import CLSACT, DUP, MissingOptionError
from meshd.core.plan.reserved_numbers import GATE_MAY_FRAGMENT, GATE_PREFERENCE
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.firewall import legacy, rawrules, tcfilters
from meshd.system.kernel.firewall.nftoptions import NftOptionDetector
from meshd.system.kernel.netlink.netlink import Netlink

_LOOPBACK = 1  # its ifindex in every namespace
_MARK_MASK = 0xFFFF_FFFF ^ GATE_MAY_FRAGMENT
_DSTNAT = -100  # earlier prerouting chains see a published port as they see any other port
_LOGGING_TARGETS = ("xt_LOG", "xt_NFLOG")
_HARMLESS = {*rawrules.FIELDS, "counter", "log", "limit", "quota"} - {"objref"}


class Reinjection:
    """Keeps the tc filters that move marked packets from the loopback device to an interface's ingress."""

    def __init__(self, link: Netlink, options: NftOptionDetector) -> None:
        self._link = link
        self._options = options

    def can_drop_incoming(self) -> bool:
        """Return whether another program's rules might refuse any packet for this host."""
        return any(_may_refuse(table, chain) for table, chain in self._incoming_chains())

    def _incoming_chains(self) -> Iterator[tuple[rawrules.Table | None, str]]:
        """Yield the chains that only an untranslated packet passes. The table is None if the policy drops."""
        for family in ("inet", "ip", "ip6"):
            for chain in [*rawrules.foreign_base_chains(self._link, family)]:
                follows_dnat = chain.type == "filter" and chain.priority >= _DSTNAT
                if chain.hook == legacy.NF_INET_LOCAL_IN or (
                    chain.hook == rawrules.NF_INET_PRE_ROUTING and follows_dnat
                ):
                    table = rawrules.NftTable(self._link, family, chain.table)
                    yield (None if chain.policy == rawrules.DROP else table), chain.name
        for family in ("ip", "ip6"):
            for name in ("filter", "mangle", "security"):
                yield rawrules.LegacyTable(family, name), "INPUT"

    def interfaces(self) -> dict[int, str]:
        """Return the interfaces on which clients' packets can enter the IP stack, by ifindex."""
        devices = linkdump.read(self._link)
        masters = {0, *(each.ifindex for each in devices if each.kind == "vrf")}
        return {
            each.ifindex: each.name
            for each in devices
            if each.ifindex != _LOOPBACK and each.master in masters and not guard.is_guarded(each.name)
        }

    def set_filters(self, marks: Mapping[int, int], *, rewrite: bool = False) -> None:
        """Keep one filter for each ifindex and its mark, and delete the others.

        A filter loses its target if that leaves the namespace, even if it returns. ``rewrite`` repairs that.
        """
        have = tcfilters.read_hook(self._link, _LOOPBACK, "egress", GATE_PREFERENCE)
        if marks and not have:
            answers = self._link.transact([tcfilters.pack_add_clsact(_LOOPBACK)])
            tcfilters.raise_first_error("the qdisc clsact on lo", answers, CLSACT)
        self._link.transact(
            [
                tcfilters.delete_filter_request(_slot(index), _LOOPBACK, GATE_PREFERENCE)
                for index in have.keys() - marks.keys()
            ]
        )
        programs = {index: mark_match_program(mark, _MARK_MASK) for index, mark in marks.items()}
        answers = self._link.transact(
            [
                tcfilters.add_filter_request(
                    _slot(index),
                    _LOOPBACK,
                    program,
                    GATE_PREFERENCE,
                    tcfilters.redirect_action("ingress", index),
                )
                for index, program in programs.items()
                if rewrite or have.get(index) != program
            ]
        )
        refusals = [each for each in answers if each and each.errno != errno.ENODEV]  # it has just vanished
        tcfilters.raise_redirect_error("the tc filters on lo", refusals)
        if marks and (lacking := [each for each in self._options.missing if each in DUP]):
            raise MissingOptionError(lacking)  # the filters get no packets


def _slot(index: int) -> FilterAttachPoint:
    return FilterAttachPoint("lo", "egress", index)


def _may_refuse(table: rawrules.Table | None, base: str) -> bool:
    """Return whether a chain, or one that it calls, has anything but tests, counters, logging and accepts."""
    if table is None:
        return True
    chains = [base]
    for chain in chains:  # the list grows meanwhile
        for part in (part for rule in table.rules(chain) for part in rule):
            if isinstance(part, rawrules.Expression):
                if not _is_harmless(part):
                    return True
            elif part.code == rawrules.DROP:
                return True
            elif part.chain and part.chain not in chains:
                chains.append(part.chain)
    return False


def _is_harmless(part: rawrules.Expression) -> bool:
    if part.name.startswith("xt_"):  # the names of iptables' targets are in capitals, unlike its matches'
        return part.name.islower() or part.name in _LOGGING_TARGETS
    is_verdict_map = part.name == "lookup" and part.fields.get("dreg") == bytes(4)
    return part.name in _HARMLESS and not is_verdict_map
