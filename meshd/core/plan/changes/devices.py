"""Compares a device with its desired state, and decides whether to adjust or recreate it."""

from collections.abc import Iterable

import msgspec

from meshd.core.plan.objects import Link
from meshd.model import text_ip, text_mac

MAC_BYTES = 6
FIELDS = (
    "kind", "vxlan", "parent", "mode", "alias", "mtu", "mac", "master", "port", "narrow", "localnet", "up",
    "netfilter", "accept_local", "quiet", "stp", "mcast_snooping",
)  # fmt: skip
_OPTIONAL = ("mac", "port", "narrow", "mtu", "netfilter", "accept_local", "quiet")
"""The fields of Link that are not compared if their desired value is None, False or 0."""


def differing_fields(want: Link, have: Link) -> list[str]:
    """Return the fields in which a device differs."""
    return [
        field
        for field in FIELDS
        if (desired := getattr(want, field)) != getattr(have, field)
        and not (field in _OPTIONAL and not desired)
        # Ignore an ipvlan's mode: restoring it would also switch other programs' ipvlans on the same parent.
        and (field, want.kind) != ("mode", "ipvlan")
    ]


def describe_differences(want: Link, have: Link) -> str:
    """Describe how a device differs from its desired state, or return "" if it does not."""
    return _describe_differing_fields(want, have, differing_fields(want, have))


def why_recreate(want: Link, have: Link) -> str:
    """Describe the differences that require recreating a device, or return "" if it can be adjusted.

    The kernel cannot change a device's kind, a VXLAN device's VNI, port or address family, or the parent and
    mode of a --host-access macvlan.
    """
    fixed = ["kind", "parent", "mode"] if want.parent else ["kind"]
    told = _describe_differing_fields(
        want, have, [field for field in differing_fields(want, have) if field in fixed]
    )
    if told or want.vxlan is None or have.vxlan is None:
        return told
    fixed = ["vni", "port"]
    if len(want.vxlan.local) != len(have.vxlan.local):
        fixed.append("local")
    return _describe_differing_fields(want.vxlan, have.vxlan, fixed)


def describe_mismatch(found: str, desired: str) -> str:
    """Describe a value that differs from the desired one."""
    return f"is {found}, should be {desired}"


def _describe_differing_fields(want: msgspec.Struct, have: msgspec.Struct, fields: Iterable[str]) -> str:
    told = []
    for field in fields:
        desired = getattr(want, field)
        found = getattr(have, field)
        if desired == found:
            continue
        if isinstance(found, msgspec.Struct) and isinstance(desired, msgspec.Struct):
            told.append(_describe_differing_fields(desired, found, desired.__struct_fields__))
        else:
            told.append(f"{field} {describe_mismatch(_format_value(found), _format_value(desired))}")
    return "; ".join(told)


def _format_value(value: object) -> str:
    if isinstance(value, bytes):
        return text_mac(value) if len(value) == MAC_BYTES else text_ip(value)
    if isinstance(value, bool):
        return "on" if value else "off"
    if isinstance(value, msgspec.Struct):
        return "set"
    return "none" if value is None else str(value)
