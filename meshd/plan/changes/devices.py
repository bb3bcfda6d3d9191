"""How a device differs from what is wanted, and whether the kernel can adjust it or it must be made anew."""

import msgspec

from meshd.model import text_ip, text_mac
from meshd.plan.objects import Link

MAC_BYTES = 6
FIELDS = (
    "kind", "vxlan", "parent", "mode", "alias", "mtu", "mac", "master", "port", "narrow", "localnet", "up",
    "netfilter", "accept_local",
)  # fmt: skip
_OPTIONAL = ("mac", "port", "narrow", "mtu", "netfilter", "accept_local")
"""Not compared where nothing is wanted: None, off or 0."""


def differing(want: Link, have: Link) -> list[str]:
    """Return the fields in which a device differs."""
    return [
        field
        for field in FIELDS
        if (desired := getattr(want, field)) != getattr(have, field)
        and not (field in _OPTIONAL and not desired)
        and (field, want.kind) != ("mode", "ipvlan")  # restoring it would also switch others' ipvlans
    ]


def differences(want: Link, have: Link) -> str:
    """Say how a device differs, "" where it does not."""
    return _told(want, have, differing(want, have))


def why_remake(want: Link, have: Link) -> str:
    """Say what the kernel cannot change on an existing device, "" where it can adjust it. That is its kind; of a
    vxlan device the VNI, port and address family; of the host's own macvlan the parent and mode."""
    fixed = ["kind", "parent", "mode"] if want.parent else ["kind"]
    told = _told(want, have, [field for field in differing(want, have) if field in fixed])
    if told or want.vxlan is None or have.vxlan is None:
        return told
    fixed = [field for field in ("vni", "port") if getattr(want.vxlan, field) != getattr(have.vxlan, field)]
    if len(want.vxlan.local) != len(have.vxlan.local):
        fixed.append("local")
    return _told(want.vxlan, have.vxlan, fixed)


def is_not(found: str, desired: str) -> str:
    """Say that something is otherwise than it should be."""
    return f"is {found}, should be {desired}"


def _told(want: msgspec.Struct, have: msgspec.Struct, fields: list[str]) -> str:
    """Say how these fields differ; of a struct within, only what differs in it."""
    told = []
    for field in fields:
        desired, found = getattr(want, field), getattr(have, field)
        if isinstance(found, msgspec.Struct) and isinstance(desired, msgspec.Struct):
            inner = desired.__struct_fields__
            told.append(
                _told(
                    desired, found, [name for name in inner if getattr(desired, name) != getattr(found, name)]
                )
            )
        else:
            told.append(f"{field} {is_not(_show(found), _show(desired))}")
    return "; ".join(told)


def _show(value: object) -> str:
    if isinstance(value, bytes):
        return text_mac(value) if len(value) == MAC_BYTES else text_ip(value)
    if isinstance(value, bool):
        return "on" if value else "off"
    if isinstance(value, msgspec.Struct):
        return "set"
    return "none" if value is None else str(value)
