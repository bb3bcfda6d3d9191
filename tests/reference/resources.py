"""docs/reference/resources.md: the kernel resources of meshd, and their overlaps with other programs."""

from meshd.core.plan import marks
from meshd.core.plan.inventory import IN_CONTAINERS, ON_HOST, ResourceKind
from tests.reference.markdown import code, document, table
from tests.reference.otherprograms import NEIGHBOURS, OVERLAPS

PROGRAMS = ", ".join(dict.fromkeys(each.owner for each in NEIGHBOURS))

COMPARISON = f"""
A test compares meshd's resources with the defaults of these programs, which `tests/reference/otherprograms.py` lists:
{PROGRAMS}.
It finds only the following overlaps. [Platforms](platforms.md#other-programs-on-the-host) says which programs were run beside meshd.
"""

INTRODUCTION = """
These are the numbers and names that meshd uses in a host's kernel. Keep your own rules and other programs away from them.
Most exist only while their feature is in use.
"""

NOTES = {
    ResourceKind.MARK_BITS: f"""
The bits that other firewalls can see add up to `{marks.ALL:#010x}`, and `meshctl doctor` warns about other rules that test them or imitate meshd's labels. meshd sets no
conntrack mark on the host. Inside its own bridges, where no IP firewall or routing rule sees it, meshd briefly uses the whole
mark.
""",
    ResourceKind.NFT_TABLE: """
With another VXLAN port, the names begin with `meshd-PORT`. meshd also adds [accept rules](../operation/firewalls.md) to other firewalls' tables.
""",
    ResourceKind.PROTOCOL: "meshd's routing rules, and its routes for paths with a small MTU, have the protocol `kernel`.",
    ResourceKind.PACKET_PRIORITY: """
These values of `meta priority` label a packet from one hook to the next. Within a hook, the policy and the load balancer also
use the priority as a variable, so a priority that you set on a container's packet may not survive.
""",
    ResourceKind.TTL: "They have this meaning only on packets that enter a network with a host's own source address.",
    ResourceKind.DEVICE: """
`????????` is the start of an id, or `resolved` for the veth pair of `meshctl dns host`. LAN bridges and VLAN devices have the names
that you give them.
""",
}


def _value(space, value) -> str:
    if isinstance(value, range):
        step = f", in steps of {value.step}" if value.step > 1 else ""
        return f"{_value(space, value[0])} to {_value(space, value[-1])}{step}"
    if space is ResourceKind.PACKET_PRIORITY:
        return code(f"{value >> 16:x}:{value & 0xFFFF:x}")
    return code(f"{value:#010x}" if space in (ResourceKind.MARK_BITS, ResourceKind.MARK) else str(value))


def page() -> str:
    shared = [
        (each.space.value, _value(each.space, each.value), each.owner, each.consequence) for each in OVERLAPS
    ]
    blocks = [
        "## Known overlaps",
        COMPARISON,
        table(("Resource", "Value", "Shared with", "Consequence"), shared),
    ]
    for space in ResourceKind:
        rows = [(_value(space, each.value), each.purpose) for each in ON_HOST if each.space is space]
        blocks += [f"## {space.value}", NOTES.get(space, ""), table(("Value", "Purpose"), rows)]
        if space is ResourceKind.MARK_BITS:
            others = [
                (each.owner, _value(space, each.value), each.purpose)
                for each in NEIGHBOURS
                if each.space is space
            ]
            blocks += [
                "When you choose bits for your own rules, avoid those of other programs too:",
                table(("Program", "Value", "Purpose"), others),
            ]
    inside = [(each.space.value, _value(each.space, each.value), each.purpose) for each in IN_CONTAINERS]
    blocks += ["## Inside containers", table(("Resource", "Value", "Purpose"), inside)]
    return document(
        "Kernel resources reference",
        "meshd/core/plan/inventory.py and tests/reference/otherprograms.py",
        INTRODUCTION,
        *blocks,
    )
