"""The nftables rules that judge calls to the ports that other hosts publish for the caller's network. No I/O.

Such a call is masqueraded, so the backend's host sees only the caller's host, which a rule for the LAN or for
``outside`` admits. The caller's host therefore first gives the verdict of the backend's ingress isolation.
An attached host masquerades calls to its own containers' ports too, so it judges those after DNAT.

The map ``ports`` gives a published port's target (enforce/remoteports.py), and ``verdicts`` gives a caller's
verdict at a target. The table needs no barrier: after a flush, no packet leaves a network until the main
table is back, and that is restored last.
"""

from meshd.core.plan import names
from meshd.core.plan.elements import PORT_BLOCK, SetSpec
from meshd.features.policy.nftables.chains import DENIED_MAX, DENIED_S
from meshd.features.policy.nftables.templates import (
    ADDRESSES,
    CLASS,
    NUMBER,
    OUT,
    PORT,
    PROTOCOL,
    render,
    template_vars,
)

# The verdicts, which the rules write as 0:0 to 0:3. Of several backends' verdicts, the highest counts.
ALLOWED, AUDITED, DROPPED, REJECTED = range(4)
# The map ``blocks`` is like ``ports``, with one element for this many aligned ports. An interval map would
# refuse overlapping publishers, and get slower with each host.
BLOCK_PORTS = 256


def _set_specs(version: int, address: str) -> dict[str, SetSpec]:
    call = address, PROTOCOL, NUMBER
    denied = SetSpec(
        "inet", (address, CLASS, *call), learned=True, counted=True, timeout_s=DENIED_S, size=DENIED_MAX
    )
    return {
        f"ports{version}": SetSpec("inet", (PORT, *call), (CLASS,)),
        f"blocks{version}": SetSpec("inet", (PORT, address, PROTOCOL, PORT_BLOCK), (CLASS,)),
        f"verdicts{version}": SetSpec("inet", (address, CLASS), (CLASS,)),
        f"strangers{version}": SetSpec("inet", (CLASS,), (CLASS,)),  # the verdicts for all other callers
        f"denied{version}": denied,
    }


SETS = {name: spec for each in ADDRESSES.items() for name, spec in _set_specs(*each).items()}

_HOOK = f"""
	chain m_forward {{
		type filter hook forward priority filter + 10; policy accept;
		iifname "{names.BRIDGE}*" oifname != "{names.BRIDGE}*" goto m_leaving
		oifname "{names.HOST}*" ct status dnat goto m_leaving
	}}

	chain m_leaving {{
		ct direction reply accept
		meta priority set iifname . ip daddr . meta l4proto . th dport map @m_ports4 goto m_judge4
		meta priority set iifname . ip6 daddr . meta l4proto . th dport map @m_ports6 goto m_judge6
		meta priority set iifname . ip daddr . meta l4proto . {PORT_BLOCK} map @m_blocks4 goto m_judge4
		meta priority set iifname . ip6 daddr . meta l4proto . {PORT_BLOCK} map @m_blocks6 goto m_judge6
	}}
"""

_JUDGE = """
	chain m_judge$v {
		$cls set $ip saddr . $cls map @m_verdicts$v goto m_verdict$v
		$cls set $cls map @m_strangers$v goto m_verdict$v
		drop
	}

	chain m_verdict$v {
		$cls 0:0 accept
		update @m_denied$v { $ip saddr . $cls . $ip daddr . meta l4proto . th dport }
		$cls 0:1 $cls set 0:0 accept
		$cls 0:3 meta l4proto tcp reject with tcp reset
		$cls 0:3 meta l4proto udp reject
		drop
	}
"""

CHAINS = {"inet": _HOOK + "".join(render(_JUDGE, template_vars(OUT, each)) for each in ADDRESSES)}
