"""Lets isolated endpoints keep their allowed traffic if the next daemon is an earlier version.

Such a version replaces the policy's rules with its own, which do not mark packets, so the barrier
(plan/barrier.py) would drop everything. Installers replace the files before they restart the daemon. So a
daemon that stops and finds such a version on disk removes the barrier.

Otherwise it leaves the table ``bridge meshd_handover``, in case the files are replaced later. That table
marks the packets that the earlier rules accept. It recognises them because the rules reset the packet's
priority. So without any policy rules, nothing is marked and the endpoints stay closed.
"""

from pathlib import Path
from string import Template

from meshd.core.plan import barrier, marks
from meshd.core.plan.claims import DEFERRED, HEALTH_CHECK, UNJUDGED
from meshd.core.plan.elements import SetSpec
from meshd.core.plan.rulesets import Ruleset
from meshd.features.policy.enforce.enforcer import Enforcer
from meshd.features.policy.enforce.ledger import Ledger
from meshd.system.agent.reconcile import Reconciler

_RESOLVERS = {
    "resolvers4": SetSpec("bridge", ("ipv4_addr",)),
    "resolvers6": SetSpec("bridge", ("ipv6_addr",)),
}
_PORTS = {"barred_in": "receivers", "barred_out": "senders"}  # the policy's sets, and their counterparts here
_SETS = dict.fromkeys(_PORTS.values(), SetSpec("bridge", ("ifname",))) | _RESOLVERS

# One chain runs just before the policy's rules, and one just after them. The mark ENTERED shows that the
# table already existed when the packet entered.
_AROUND = Template("""
	chain m_before_$hook {
		type filter hook $hook priority $before; policy accept;
		$port goto m_enter
	}

	chain m_after_$hook {
		type filter hook $hook priority $after; policy accept;
		meta mark & $entered == 0 accept
		meta mark set meta mark & $cleared
		meta priority $deferred accept
		meta priority $unjudged meta priority set 0:0 accept
		meta mark set meta mark | $judged
	}
""")
# A high priority numbers a caller (nftables/masqueraded.py). Only the current rules set that, and they mark
# packets. The earlier rules accept health checks and DNS without resetting the priority.
_ENTER = Template("""
	chain m_enter {
		meta priority > 0:ffff accept
		meta mark set meta mark | $entered
		meta priority $health accept
		udp dport 53 ip daddr @m_resolvers4 accept
		udp sport 53 ip saddr @m_resolvers4 accept
		udp dport 53 ip6 daddr @m_resolvers6 accept
		udp sport 53 ip6 saddr @m_resolvers6 accept
		meta priority set $unjudged
	}
""")


def _chains() -> str:
    words = {
        "entered": marks.ENTERED,
        "cleared": 0xFFFFFFFF ^ marks.ENTERED,
        "unjudged": UNJUDGED,
        "deferred": DEFERRED,
    }
    inbound = "oifname @m_receivers", -180, marks.JUDGED_IN
    hooks = {  # the endpoints to match, the priority of the policy's chain, and the bit to set
        "prerouting": ("iifname @m_senders", -220, marks.JUDGED_OUT),
        "forward": inbound,
        "output": inbound,
    }
    return _ENTER.substitute(words, health=HEALTH_CHECK) + "".join(
        _AROUND.substitute(words, hook=hook, port=port, before=at - 1, after=at + 1, judged=judged)
        for hook, (port, at, judged) in hooks.items()
    )


class Handover(Ruleset):
    """The nftables table ``bridge meshd_handover``, which exists only while the daemon is stopped."""

    def __init__(self) -> None:
        super().__init__("handover", _SETS, {"bridge": _chains()}, from_records=False)


def _is_rolled_back() -> bool:
    """Return whether this daemon's files have been replaced by a version without the barrier."""
    plan = Path(__file__).parents[3] / "plan"
    return (plan / "names.py").exists() and not (plan / "barrier.py").exists()


async def at_stop(reconciler: Reconciler, enforcer: Enforcer, ledger: Ledger, handover: Handover) -> None:
    """Remove the barrier after a rollback. Otherwise write the table, if any endpoint needs it."""
    if _is_rolled_back():
        await reconciler.remove_barrier(ledger)
        return
    wanted = enforcer.tables.wanted()
    ports = [
        handover.key(_PORTS[each.set], barrier.guarded_by_element(each).port)
        for each in wanted
        if each.set in _PORTS
    ]
    if ports:
        handover.put(
            "all", dict.fromkeys([*ports, *(each for each in wanted if each.set in _RESOLVERS)], b"")
        )
        await reconciler.settled()
