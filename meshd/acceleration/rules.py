"""The nftables table ``bridge meshd_acceleration``, which exists while acceleration is active. No I/O.

Network policy must know who opened a connection, even if the isolation comes later (policy/tracking.py). So
the programs send a few packets of each accelerated flow through the bridge, with a priority of their own.
This table hides those packets from conntrack, which must see all of a connection or none of it.

Without the table, conntrack tracks the sampled flows, and the programs then leave them to the bridge.
"""

from meshd.plan import names
from meshd.plan.claims import SAMPLED_PRIORITY
from meshd.plan.elements import SetSpec
from meshd.plan.rulesets import Ruleset

_CHAINS = f"""\
	chain m_sampled {{
		type filter hook prerouting priority filter - 30; policy accept;
		meta priority 0:{SAMPLED_PRIORITY:x} iifname {{ "{names.VETH}*", "{names.VXLAN}*" }} \
notrack meta priority set 0:0
	}}
"""


class Sampling(Ruleset):
    """Keeps the sampled packets of accelerated flows out of conntrack."""

    def __init__(self) -> None:
        sets = {"sampled": SetSpec("bridge", ("classid",))}  # no rule uses it; its element keeps the table
        super().__init__("acceleration", sets, {"bridge": _CHAINS}, from_records=False)

    def set_wanted(self, *, wanted: bool) -> None:
        """Create or remove the table."""
        self.put("sampled", {self.key("sampled", SAMPLED_PRIORITY): b""} if wanted else {})
