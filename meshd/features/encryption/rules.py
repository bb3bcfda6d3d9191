"""The nftables rule that records the arrival of a tunnel test's probes (tunneltest.py)."""

from meshd.core.plan.elements import SetSpec
from meshd.core.plan.rulesets import Ruleset

REMEMBERED_S = 120

# A probe has VXLAN's header, then the test's id and a token. The priority is later than any firewall's.
_CHAINS = """\
	chain m_probes {
		type filter hook input priority 1000; policy accept;
		meta l4proto udp @th,128,32 @m_tests update @m_arrived { @th,160,32 } drop
	}"""


def create_ruleset() -> Ruleset:
    """Create the ruleset. Its set ``tests`` has the running tests' ids, and ``arrived`` gets the tokens."""
    key = ("@nh,96,32",)  # any raw field of 32 bits stands in for the type
    sets = {
        "tests": SetSpec("inet", key),
        "arrived": SetSpec("inet", key, learned=True, timeout_s=REMEMBERED_S),
    }
    return Ruleset("tunneltest", sets, {"inet": _CHAINS})
