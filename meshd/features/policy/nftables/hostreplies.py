"""The nftables rules that judge a reply to a host's address by who really called. No I/O.

A masqueraded client has a host's address, and only its requests carry the TTL that gives it away
(plan/clientaddress.py). The rules of kubeproxy.py therefore pass a reply if any possible caller is allowed.
That would let an endpoint go on sending to a host whose rule has been removed. So on networks without
kube-proxy, the set ``disguised`` remembers the masqueraded flows, and all other replies count as the host's.

The rules are an extension (plan/rulesets.py), because the previous release would recreate the policy's tables
if their text differed, and lose the connections that open meanwhile. They apply only to the bridge ports that
have an ``bridge_port_element``, which that release deletes.
"""

from meshd.core.plan.elements import SetElementKey
from meshd.core.plan.reserved_numbers import MASQUERADED_TTL
from meshd.core.plan.rulesets import Ruleset
from meshd.features.policy.nftables.chains import ALL_PEERS, ASK_BY_ADDRESS, EXACT_REPLIES, PORTED
from meshd.features.policy.nftables.templates import (
    ADDRESSES,
    FAMILY,
    IN,
    NUMBER,
    OUT,
    PORT,
    PROTOCOL,
    declare_dynamic_set,
    render,
    template_vars,
)
from meshd.features.policy.nftables.tracking import FLOW_S, LASTING_MAX

# ``recognise`` leaves the priority 0:$v for a masqueraded flow, and UNDECIDED for the host's own.
_CHAINS = """
	chain m_recognise_$here {
		[in] $ttl $masqueraded goto m_disguise_$here
		[in] meta l4proto $ported delete @m_disguised$v { $any_flow }
		[in] meta l4proto != $ported delete @m_disguised$v { $portless_flow }
		[out] meta l4proto $ported $any_flow @m_disguised$v goto m_disguise_$here
		[out] meta l4proto != $ported $portless_flow @m_disguised$v goto m_disguise_$here
		$cls set $undecided
	}

	chain m_disguise_$here {
		$cls set 0:$v
		meta l4proto != $ported update @m_disguised$v { $portless_flow } return
		meta l4proto tcp $flow @m_open_in$v update @m_disguised$v { $any_flow timeout 1d } return
		update @m_disguised$v { $any_flow }
	}
"""
_ASK_HOST = "\n\tchain m_ask_host_$role {\n" + ASK_BY_ADDRESS

# The first rules of the chain ``ask``. A chain of their own would exceed the kernel's 16 levels of jumps.
_FIRST_RULES = """\
$cls set 0:$exact $peer @m_nodes$v $device . $cls @m_all_in jump m_recognise_$here
[out] $cls 0:$v goto m_ask_outside_$role
[out] $cls $undecided goto m_ask_host_$role
"""


def bridge_port_element(ruleset: Ruleset, port: str) -> SetElementKey:
    """Return the set element that turns the rules on for a bridge port."""
    return ruleset.key("all_in", port, EXACT_REPLIES)


def nft_script(table: str) -> str:
    """Return the nft script that adds the rules to the policy's table."""
    chains = entries = ""
    for version, address in ADDRESSES.items():
        key = f"type {PORT} . {address} . {PROTOCOL} . {NUMBER} . {NUMBER}"
        chains += declare_dynamic_set(f"disguised{version}", key, FLOW_S, LASTING_MAX)
        for way in (IN, OUT):
            said = template_vars(way, version, IN)
            chains += render(
                _CHAINS + (_ASK_HOST if way == OUT else ""),
                said,
                ttl="ip ttl" if version == 4 else "ip6 hoplimit",
                masqueraded=MASQUERADED_TTL,
                ported=PORTED,
                all=f"{ALL_PEERS[version]:x}",
            )
            for rule in reversed(render(_FIRST_RULES, said, exact=f"{EXACT_REPLIES:x}").splitlines()):
                entries += f"insert rule {FAMILY} {table} m_ask_{said['role']} {rule}\n"
    return f"table {FAMILY} {table} {{\n{chains}}}\n{entries}"
