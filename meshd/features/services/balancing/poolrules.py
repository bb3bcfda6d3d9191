"""The nftables chains and sets for port ranges, ports published on an address, and affinity. No I/O.

rules.py keys its slots by port, which is the quickest way but costs ports x slots set elements. A *pool*
instead keys the slots by the service's address alone, and translates the port in a separate map. Packets get
here only after the lookups of rules.py have missed, so other services pay nothing.

A rule has only one variable, the packet's priority, and that holds the slot. So the chain ``entered`` uses
the packet's destination as a second one: it becomes the service's address, and then the backend's. NAT works
from the conntrack entry, which still has the original destination.

With affinity, the slots are the backends' *numbers*. The map ``choices`` gives a new caller its number, and
the map ``pins`` remembers it. A pin counts only while its number is in ``members``, so a caller leaves a
backend in the same transaction in which that backend stops getting new connections.

Two spellings avoid faults of nft 1.0.6. It cannot update a map whose key has more than 16 bytes, so a pin's
key consists of hashes. And it needs ``ct protocol`` instead of ``meta l4proto`` in an interval key.
"""

from meshd.core.plan.elements import SetSpec

AFFINITY_SLOTS = 256
PINNED_S = 3 * 3600  # how long a caller keeps its backend after its last new connection
PINS_MAX = 1 << 18  # per host and IP version; further callers get the backend of their slot

_PIN = "jhash IPV saddr mod 4294967295 seed 0x1 . jhash IPV daddr mod 4294967295 seed 0x1"

CHAINS = f"""
	chain m_entered {{
		meta priority set IPV daddr map @m_entry_sizesV jump m_draw
		meta l4proto {{ tcp, udp }} IPV daddr set IPV daddr . meta priority map @m_entry_slotsV \
meta priority set ct original IPV daddr . ct protocol . th dport map @m_entry_shiftsV \
dnat IPV to IPV daddr : meta priority . th dport map @m_shifted
		IPV daddr set ct original IPV daddr
		goto m_refuse
	}}

	chain m_affinity {{
		meta priority set {_PIN} map @m_pinsV IPV daddr . meta priority @m_membersV \
update @m_pinsV {{ {_PIN} : meta priority }} return
		meta priority set jhash IPV saddr mod {AFFINITY_SLOTS} seed 0x1
		meta priority set IPV daddr . meta priority map @m_choicesV \
delete @m_pinsV {{ {_PIN} : meta priority }} update @m_pinsV {{ {_PIN} : meta priority }}
	}}
"""  # noqa: S608 - nft, not SQL


def slot_of(caller: int) -> int:
    """Return the slot of a caller, given the first hash in the key of its pin."""
    return (caller + 1) * AFFINITY_SLOTS >> 32  # jhash scales its 32 bits to the modulus


def _set_specs(version: int) -> dict[str, SetSpec]:
    ip = f"ipv{version}_addr"
    port = ("inet_proto", "inet_service")
    number = "classid"
    sets = {
        # For calls to a service's address, which is the first field of each key.
        "pool_sizes": SetSpec("inet", (ip,), (number,)),
        "pool_slots": SetSpec("inet", (ip, number), (ip,)),
        "pool_ports": SetSpec("inet", (ip, *port), ("inet_service",)),
        # A range of host addresses and ports -> the service's address.
        "entries": SetSpec("inet", (ip, *port), (ip,), interval=True),
        # The same ranges -> the backends' port minus the host port.
        "entry_shifts": SetSpec("inet", (ip, *port), (number,), interval=True),
        # As pool_sizes and pool_slots, for published ports, which may prefer this host's backends.
        "entry_sizes": SetSpec("inet", (ip,), (number,)),
        "entry_slots": SetSpec("inet", (ip, number), (ip,)),
        "bound": SetSpec("inet", port),  # the published ports that are open only on some addresses
        "choices": SetSpec("inet", (ip, number), (number,)),  # (service, slot) -> backend's number
        "members": SetSpec("inet", (ip, number)),  # (service, number) of each active backend
        # The hashes of a caller's and a service's address -> backend's number. nft has no type for a hash,
        # so any raw field of 32 bits stands in.
        "pins": SetSpec(
            "inet", ("@nh,96,32",) * 2, (number,), learned=True, size=PINS_MAX, timeout_s=PINNED_S
        ),
    }
    return {f"{name}{version}": spec for name, spec in sets.items()}


SETS = {
    # (shift, host port) -> their sum, because a rule cannot add.
    "shifted": SetSpec("inet", ("classid", "inet_service"), ("inet_service",)),
    **_set_specs(4),
    **_set_specs(6),
}
