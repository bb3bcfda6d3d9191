"""The tc filters of the gate for published ports (services/ports/gaterules.py). Methods raise KernelError."""

import errno
from collections.abc import Mapping

from meshd.core.plan import guard
from meshd.core.plan.barrier import FilterAttachPoint, mark_match_program
from meshd.core.plan.kerneloptions import CLSACT
from meshd.core.plan.reserved_numbers import GATE_PREFERENCE
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.firewall import tcfilters
from meshd.system.kernel.netlink.netlink import Netlink

_LOOPBACK = 1  # its ifindex in every namespace


class Reinjection:
    """Keeps the tc filters that move marked packets from the loopback device to an interface's ingress."""

    def __init__(self, link: Netlink) -> None:
        self._link = link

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
        programs = {index: mark_match_program(mark, 0xFFFF_FFFF) for index, mark in marks.items()}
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


def _slot(index: int) -> FilterAttachPoint:
    return FilterAttachPoint("lo", "egress", index)
