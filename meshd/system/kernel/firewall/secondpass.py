"""The tc filters that send a VXLAN device's marked frames through its bridge again. plan/clamp.py says why.

The egress filter redirects a frame to the device's own ingress, which is the only redirection that drops the
frame's route as well as its conntrack entry. The ingress filter then hands the frame to the bridge. Both are
inert without the nftables rules that set the mark.
"""

from collections.abc import Iterable, Set
from typing import get_args

from meshd.core.plan import names
from meshd.core.plan.barrier import FilterAttachPoint, Hook, mark_match_program
from meshd.core.plan.changes.findings import WHY_ABSENT
from meshd.core.plan.kerneloptions import CLSACT
from meshd.core.plan.marks import SECOND_PASS
from meshd.core.plan.objects import Finding
from meshd.core.plan.reserved_numbers import SECOND_PASS_PREFERENCE
from meshd.model import NetworkId
from meshd.system.kernel.firewall import tcfilters
from meshd.system.kernel.netlink.netlink import Netlink

_IS_MARKED = mark_match_program(SECOND_PASS, SECOND_PASS)


def sync_redirect_filters(link: Netlink, wanted: Set[NetworkId], ours: Iterable[NetworkId]) -> None:
    """Give the ``wanted`` networks the filters, and delete those of the rest of ``ours``. Raises KernelError.

    A network without devices is skipped.
    """
    added = []
    deleted = []
    for network in {*wanted, *ours}:
        name = names.vxlan(network)
        if not (device := link.index_of(name)):
            continue
        ingress = FilterAttachPoint(name, "ingress", 1)
        egress = FilterAttachPoint(name, "egress", 1)
        if network not in wanted:
            deleted += [
                tcfilters.delete_filter_request(slot, device, SECOND_PASS_PREFERENCE)
                for slot in (egress, ingress)
            ]
        elif bridge := link.index_of(names.bridge(network)):
            tcfilters.raise_first_error(
                "the qdisc for a narrow path", link.transact([tcfilters.pack_add_clsact(device)]), CLSACT
            )
            added += [
                _redirect_filter_request(ingress, device, "egress", bridge),
                _redirect_filter_request(egress, device, "ingress", device),
            ]
    link.transact(deleted)  # most devices never had the filters
    tcfilters.raise_redirect_error("the tc filter for a narrow path", link.transact(added))


def missing_filters(link: Netlink, wanted: Iterable[NetworkId]) -> list[Finding]:
    """List the filters that the VXLAN devices of the ``wanted`` networks lack. Raises KernelError."""
    devices = {name: index for name in map(names.vxlan, wanted) if (index := link.index_of(name))}
    present = tcfilters.read(link, devices, SECOND_PASS_PREFERENCE)
    return [
        Finding("tc", f"filter dev {name} {hook} pref {SECOND_PASS_PREFERENCE} (narrow path)", WHY_ABSENT)
        for name in sorted(devices)
        for hook in get_args(Hook)
        if FilterAttachPoint(name, hook, 1) not in present
    ]


def _redirect_filter_request(slot: FilterAttachPoint, device: int, hook: Hook, target: int) -> bytes:
    """Pack a request for the filter that redirects marked frames to a hook of the device ``target``."""
    actions = tcfilters.redirect_action(hook, target)
    return tcfilters.add_filter_request(slot, device, _IS_MARKED, SECOND_PASS_PREFERENCE, actions)
