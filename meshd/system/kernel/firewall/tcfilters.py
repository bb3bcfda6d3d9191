"""Reads and writes meshd's tc filters, which are classic BPF programs on a clsact qdisc (tc-bpf(8)).

Layout: linux/rtnetlink.h (tcmsg), linux/pkt_cls.h, linux/tc_act/tc_mirred.h.
"""

import errno
import socket
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence

from meshd.core.plan.barrier import INSTRUCTION, PASS, FilterAttachPoint, Hook
from meshd.core.plan.kerneloptions import CLS_BPF, CLSACT, MIRRED, MissingOptionError, Option
from meshd.core.plan.reserved_numbers import (
    ACCELERATION_PREFERENCE,
    BARRIER_PREFERENCE,
    CLOSED_TAP_PREFERENCE,
    GATE_PREFERENCE,
    SECOND_PASS_PREFERENCE,
)
from meshd.errors import KernelError
from meshd.system.kernel import failures
from meshd.system.kernel.netlink import frames
from meshd.system.kernel.netlink.netlink import Netlink

RTM_NEWQDISC, RTM_DELQDISC, RTM_GETQDISC = 36, 37, 38
RTM_NEWTFILTER, RTM_DELTFILTER, RTM_GETTFILTER = 44, 45, 46
TCA_KIND, TCA_OPTIONS, TCA_STATS = 1, 2, 3
TCA_BPF_OPS_LEN, TCA_BPF_OPS, TCA_BPF_FLAGS, TCA_BPF_FLAGS_GEN = 4, 5, 8, 9
TCA_BPF_ACT, TCA_ACT_KIND, TCA_ACT_OPTIONS, TCA_MIRRED_PARMS = 1, 1, 2, 2
TC_ACT_STOLEN = 4
ACT_DIRECT, SKIP_HW, ETH_P_ALL = 1, 1, 3
CLSACT_HANDLE, TC_H_CLSACT = 0xFFFF0000, 0xFFFFFFF1

TCMSG = struct.Struct("=BxxxiIII")  # family, ifindex, handle, parent, info
_PARENTS: dict[Hook, int] = {"ingress": 0xFFFFFFF2, "egress": 0xFFFFFFF3}
_REDIRECT: dict[Hook, int] = {"egress": 1, "ingress": 3}
_MIRRED = struct.Struct("=8xi8xiI")  # struct tc_mirred: verdict, kind of redirection, ifindex
_DROPS = struct.Struct("=12xI")  # in struct tc_stats
_OWN_PREFERENCES = (
    BARRIER_PREFERENCE,
    SECOND_PASS_PREFERENCE,
    CLOSED_TAP_PREFERENCE,
    GATE_PREFERENCE,
    ACCELERATION_PREFERENCE,
)
_GONE = (errno.ENOENT, errno.ENODEV)
_UNKNOWN_KIND = (errno.ENOENT, errno.EOPNOTSUPP)


def deleted_filter_ifindex(kind: int, message: bytes) -> int:
    """Return the ifindex of the device from which an event says that a filter was deleted, or 0.

    ``message`` has no netlink header. Deleting the qdisc counts too, because it takes the filters along.
    """
    _, index, handle, _, info = TCMSG.unpack_from(message)
    preferences = (0, BARRIER_PREFERENCE, CLOSED_TAP_PREFERENCE, ACCELERATION_PREFERENCE)  # 0 stands for all
    ours = handle == CLSACT_HANDLE if kind == RTM_DELQDISC else info >> 16 in preferences
    return int(index) if ours else 0


def qdiscs(link: Netlink) -> Iterator[tuple[int, int, str]]:
    """Yield the ifindex, parent and kind of each qdisc. Raises KernelError."""
    for (_, index, _, parent, _), attributes in _dump_qdiscs(link):
        yield index, parent, frames.parse_string(attributes.get(TCA_KIND))


def dropped_frames(link: Netlink) -> dict[int, int]:
    """Return how many frames the filters of each device have dropped, by ifindex. Raises KernelError."""
    return {
        index: _DROPS.unpack_from(attributes[TCA_STATS])[0]
        for (_, index, _, parent, _), attributes in _dump_qdiscs(link)
        if parent == TC_H_CLSACT
    }


def _dump_qdiscs(link: Netlink) -> Iterator[tuple[tuple[int, ...], dict[int, bytes]]]:
    chunks = link.dump(frames.pack_request(RTM_GETQDISC, frames.DUMP, TCMSG.pack(0, 0, 0, 0, 0)))
    return frames.parse(chunks, RTM_NEWQDISC, TCMSG)


def read(
    link: Netlink, devices: Mapping[str, int], preference: int = BARRIER_PREFERENCE
) -> dict[FilterAttachPoint, bytes]:
    """Return the programs of meshd's filters on ``devices``, which maps names to ifindexes.

    This lists all qdiscs of the host, so use ``read_hook`` for a single device. Raises KernelError.
    """
    with_clsact = {index for index, _, kind in qdiscs(link) if kind == "clsact"}
    return {
        FilterAttachPoint(name, hook, handle): program
        for name, index in devices.items()
        if index in with_clsact
        for hook in _PARENTS
        for handle, program in read_hook(link, index, hook, preference).items()
    }


def read_hook(
    link: Netlink, index: int, hook: Hook, preference: int = BARRIER_PREFERENCE
) -> dict[int, bytes]:
    """Return the programs of meshd's filters at one hook of a device, by handle. Raises KernelError."""
    which = TCMSG.pack(0, index, 0, _PARENTS[hook], _pack_preference_and_protocol(preference))
    asked = frames.pack_request(RTM_GETTFILTER, frames.DUMP, which)
    programs = {}
    for head, found in frames.parse(link.dump(asked), RTM_NEWTFILTER, TCMSG):
        program = frames.nested_attributes(found, TCA_OPTIONS).get(TCA_BPF_OPS)
        if program and frames.parse_string(found.get(TCA_KIND)) == "bpf":
            programs[head[2]] = program
    return programs


def has_foreign_filters(link: Netlink, index: int) -> bool:
    """Return whether a device has a filter at a preference that meshd does not use. Raises KernelError."""
    for parent in _PARENTS.values():
        asked = frames.pack_request(RTM_GETTFILTER, frames.DUMP, TCMSG.pack(0, index, 0, parent, 0))
        found = frames.parse(link.dump(asked), RTM_NEWTFILTER, TCMSG)
        if any(head[4] >> 16 not in _OWN_PREFERENCES for head, _ in found):
            return True
    return False


def put(
    link: Netlink, filters: Mapping[FilterAttachPoint, bytes], index: Mapping[str, int]
) -> dict[FilterAttachPoint, KernelError]:
    """Add or atomically replace filters, and return the kernel's refusals. Raises KernelError."""
    devices = [*{slot.device for slot in filters}]
    # Wait for these answers: on a device with an ``ingress`` qdisc, an egress filter would land at ingress.
    errors = dict(
        zip(devices, link.transact([pack_add_clsact(index[name]) for name in devices]), strict=True)
    )
    outcome = {slot: explain_missing_option(errors[slot.device], CLSACT) for slot in filters}
    ready = [slot for slot, error in outcome.items() if error is None]
    answers = link.transact([add_filter_request(slot, index[slot.device], filters[slot]) for slot in ready])
    outcome.update(zip(ready, (explain_missing_option(each, CLS_BPF) for each in answers), strict=True))
    return {slot: error for slot, error in outcome.items() if error is not None}


def explain_missing_option(error: KernelError | None, option: Option) -> KernelError | None:
    """Name the missing option if the kernel does not know the kind of a new qdisc, filter or action."""
    return MissingOptionError([option]) if error and error.errno in _UNKNOWN_KIND else error


def raise_first_error(what: str, answers: Sequence[KernelError | None], option: Option) -> None:
    """Raise the first of the kernel's refusals, or MissingOptionError if ``option`` is the cause."""
    if isinstance(error := explain_missing_option(failures.first_error(answers), option), MissingOptionError):
        raise error
    failures.raise_first_error(what, answers)


def raise_redirect_error(what: str, answers: Sequence[KernelError | None]) -> None:
    """Raise the first refusal of filters that have a ``redirect_action``."""
    no_classifier = any(each and "classifier" in each.words for each in answers)
    raise_first_error(what, answers, CLS_BPF if no_classifier else MIRRED)


def delete(
    link: Netlink, slots: list[FilterAttachPoint], index: Mapping[str, int]
) -> dict[FilterAttachPoint, KernelError]:
    """Delete filters, and return the kernel's refusals. Raises KernelError.

    The qdisc stays, because other programs may use it too, and it costs nothing without filters.
    """
    # Linux 6.1 refuses to delete a filter whose program is too large for the event that reports it.
    link.transact([add_filter_request(slot, index[slot.device], PASS) for slot in slots])
    asked = [delete_filter_request(slot, index[slot.device]) for slot in slots]
    answers = zip(slots, link.transact(asked), strict=True)
    return {slot: error for slot, error in answers if error is not None and error.errno not in _GONE}


def delete_qdiscs(link: Netlink, indices: Iterable[int]) -> None:
    """Delete the clsact qdiscs that these devices have, with all filters. Raises KernelError."""
    link.transact(
        [frames.pack_request(RTM_DELQDISC, frames.ACK, _pack_clsact_body(index)) for index in indices]
    )


def pack_add_clsact(index: int) -> bytes:
    """Pack a request that adds a clsact qdisc. It succeeds if the device already has one."""
    return frames.pack_request(RTM_NEWQDISC, frames.ACK | frames.CREATE, _pack_clsact_body(index))


def _pack_clsact_body(index: int) -> bytes:
    return TCMSG.pack(0, index, CLSACT_HANDLE, TC_H_CLSACT, 0) + frames.pack_string(TCA_KIND, "clsact")


def _pack_preference_and_protocol(preference: int) -> int:
    return preference << 16 | socket.htons(ETH_P_ALL)


def _pack_filter_header(slot: FilterAttachPoint, index: int, preference: int) -> bytes:
    head = TCMSG.pack(0, index, slot.handle, _PARENTS[slot.hook], _pack_preference_and_protocol(preference))
    return head + frames.pack_string(TCA_KIND, "bpf")


def delete_filter_request(slot: FilterAttachPoint, index: int, preference: int = BARRIER_PREFERENCE) -> bytes:
    """Pack a request that deletes a filter."""
    return frames.pack_request(RTM_DELTFILTER, frames.ACK, _pack_filter_header(slot, index, preference))


def redirect_action(hook: Hook, target: int) -> bytes:
    """Pack the action that moves a frame to a hook of the device ``target``, or drops it if that is gone."""
    parameters = frames.pack_attribute(TCA_MIRRED_PARMS, _MIRRED.pack(TC_ACT_STOLEN, _REDIRECT[hook], target))
    action = frames.pack_string(TCA_ACT_KIND, "mirred") + frames.pack_nested(TCA_ACT_OPTIONS, parameters)
    return frames.pack_nested(TCA_BPF_ACT, frames.pack_nested(1, action))


def add_filter_request(
    slot: FilterAttachPoint,
    index: int,
    program: bytes,
    preference: int = BARRIER_PREFERENCE,
    actions: bytes = b"",
) -> bytes:
    """Pack a request that adds or replaces a filter. Without ``actions``, the program returns the verdict."""
    options = frames.pack_attribute(TCA_BPF_OPS_LEN, struct.pack("=H", len(program) // INSTRUCTION.size))
    options += frames.pack_attribute(TCA_BPF_OPS, program)
    options += (actions or frames.pack_u32(TCA_BPF_FLAGS, ACT_DIRECT)) + frames.pack_u32(
        TCA_BPF_FLAGS_GEN, SKIP_HW
    )
    body = _pack_filter_header(slot, index, preference) + frames.pack_nested(TCA_OPTIONS, options)
    return frames.pack_request(RTM_NEWTFILTER, frames.ACK | frames.CREATE | frames.REPLACE, body)
