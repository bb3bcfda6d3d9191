"""The policy's nftables table on a host without isolated endpoints. No I/O.

These rules give no verdicts. They only fill the sets of tracking.py and reusedports.py, exactly as the rules
there do for a bridge port that is not isolated, and those modules explain each step. The first isolation
replaces the rules and keeps the sets. tests/kernel/policy/test_kernel_tracking_only.py compares the two.

A TCP segment with data leaves after one test. A bare ACK needs lookups: it completes a handshake, restores a
connection whose reset was ignored, and keeps an idle connection's entry from expiring.
"""

from collections.abc import Sequence

from meshd.core.plan import marks, names
from meshd.core.plan.claims import HEALTH_CHECK
from meshd.core.plan.elements import SetSpec
from meshd.core.plan.served import SERVICES_MAC
from meshd.features.policy.nftables import reusedports, tracking
from meshd.features.policy.nftables.chains import PORTED, SETS, TO_SERVICES
from meshd.features.policy.nftables.fragments import BACK, render, words
from meshd.features.policy.nftables.tracking import log_statement
from meshd.model import text_mac

_DATA = "tcp flags & (fin | syn | rst | psh) == psh accept"
# The same for IPv4 alone. The kernel reads raw fields inline, which saves 1 % of a round trip.
_IPV4_DATA = '@th,104,8 & 0xf == 0x8 @nh,72,8 6 accept comment "TCP data"'

# The base chains have the names and priorities of those in chains.py, so they stay hooked when rules change.
_HOOKS = f"""
	chain m_sent {{
		type filter hook prerouting priority filter - 20; policy accept;
		$data
		iifname != "{names.VETH}*" accept
		ether daddr {text_mac(SERVICES_MAC)} update @m_to_services {{ iifname . meta l4proto . th sport }}
		goto m_out
	}}

	chain m_bridged {{
		type filter hook forward priority filter + 20; policy accept;
		$data
		meta pkttype host iifname "{names.VETH}*" meta l4proto {PORTED} \
iifname . meta l4proto . th sport != @m_to_services jump m_out
		oifname "{names.VETH}*" goto m_in
	}}

	chain m_delivered {{
		type filter hook output priority filter + 20; policy accept;
		$data
		oifname "{names.VETH}*" goto m_in
	}}
"""

_PACKET = """
	chain m_$way {
		meta l4proto udp $flow @m_flows_$way$v update @m_flows_$way$v { $flow } return
		meta l4proto udp $flow @m_flows_$back$v update @m_flows_$back$v { $flow } return
		meta protocol != $families return
		[4] ip frag-off & 0x1fff != 0 return
		[6] frag frag-off != 0 return
		meta l4proto tcp goto m_tcp_$way
		[in] meta mark & $vouched != 0 return # with inet _kubeproxy
		ether daddr & 01:00:00:00:00:00 == 01:00:00:00:00:00 return
		meta l4proto != { udp, sctp } goto m_portless_$way
		meta l4proto sctp $any_flow @m_others_$way$v update @m_others_$way$v { $any_flow } return
		meta l4proto sctp $any_flow @m_others_$back$v update @m_others_$back$v { $any_flow } return
		$any_flow @m_brief_$back$v return
		[in] meta l4proto udp oifname . $peer . $peer_port . $own_port @m_flows_in$v return
		[out] meta l4proto udp iifname . $own . $own_port . $peer_port @m_flows_in$v return
		goto m_remember_$way
	}

	chain m_portless_$way {
		[4] ip protocol igmp return
		$icmp type != echo-request return
		$portless_flow @m_others_$way$v update @m_others_$way$v { $portless_flow } return
		$icmp type echo-request goto m_remember_$way
		$portless_flow @m_others_$back$v update @m_others_$back$v { $portless_flow } return
		$portless_flow != @m_brief_$back$v goto m_remember_$way
	}

	chain m_remember_$way {
		[in] update @m_lasting_rates$v { $peer limit rate over $lasting_rate } goto m_briefly_$way
		update @m_lasting_rates_$way { $device limit rate over $lasting_total } goto m_briefly_$way
		meta l4proto udp add @m_flows_$way$v { $flow } $log_flow return
		meta l4proto sctp add @m_others_$way$v { $any_flow } $log_other return
		meta l4proto != $ported add @m_others_$way$v { $portless_flow } $log_other return
		goto m_briefly_$way
	}

	chain m_briefly_$way {
		[in] update @m_brief_rates$v { $peer limit rate over $brief_rate } return
		update @m_brief_rates_$way { $device limit rate over $brief_total } return
		meta l4proto $ported update @m_brief_$way$v { $any_flow } return
		meta l4proto != $ported update @m_brief_$way$v { $portless_flow }
	}

	chain m_tcp_$way {
		[in] $cls $health update @m_checks$v { $flow } $cls set $passes return
		tcp flags & (fin | syn | rst) != 0 goto m_control_$way
		$flow @m_open_$way$v $flow != @m_reused$v update @m_open_$way$v { $flow } return
		$flow @m_open_$back$v $flow != @m_reused$v update @m_open_$back$v { $flow } return
		$any_flow @m_brief_$way$v goto m_establish_$way
	}

	chain m_control_$way {
		tcp flags & (syn | ack) == syn goto m_briefly_$way
		tcp flags & syn == syn $any_flow @m_brief_$back$v jump m_answered_$way
		tcp flags & (fin | rst) == 0 return
		tcp flags & rst == 0 $any_flow @m_brief_$way$v jump m_establish_$way
		$flow @m_open_$way$v jump m_end_request_$way
		$flow @m_open_$back$v goto m_end_reply_$way
	}

	chain m_answered_$way {
		$flow @m_open_$way$v $log_end delete @m_open_$way$v { $flow }
		$flow @m_open_$back$v update @m_open_$back$v { $flow } $log_reopen update @m_reused$v { $flow }
		$flow @m_closed_$back$v update @m_reused$v { $flow }
		delete @m_brief_$way$v { $any_flow }
		delete @m_half_in$v { $flow } delete @m_half_out$v { $flow }
		delete @m_closed_in$v { $flow } delete @m_closed_out$v { $flow }
	}

	chain m_establish_$way {
		$flow @m_reused$v $flow @m_open_$way$v return
		[in] update @m_open_rates$v { $peer limit rate over $open_rate } $postpone return
		meta protocol $ip update @m_open_rates_$way { $device limit rate over $open_total } $postpone return
		add @m_open_$way$v { $flow } delete @m_brief_$way$v { $any_flow } $log_open return
		$postpone
	}
"""

_END = """
	chain m_end_$sender {
		$flow @m_reused$v update @m_reused$v { $flow } goto m_linger_$sender
		tcp flags & rst == 0 $flow != @m_half_$back$v add @m_half_$way$v { $flow } return
		tcp flags & rst == rst update @m_brief_$opened$v { $any_flow }
		delete @m_half_in$v { $flow } delete @m_half_out$v { $flow }
		delete @m_open_$opened$v { $flow } $log_end update @m_closed_$opened$v { $flow }
	}

	chain m_linger_$sender {
		tcp flags & rst == rst update @m_open_$opened$v { $flow timeout $linger } $log_end return
		$sent @m_fins_$back update @m_open_$opened$v { $flow timeout $linger } $log_end return
		update @m_open_$opened$v { $flow timeout $half_closed } update @m_fins_$way { $acknowledged }
	}
"""


def sets(versions: Sequence[int]) -> dict[str, SetSpec]:
    """Return the policy's declared sets that tracking needs for these IP versions."""
    suffixes = tuple(map(str, versions))
    used = (name for name, spec in tracking.SETS.items() if spec.learned and name.endswith(suffixes))
    return {name: SETS[name] for name in ("tracking", "unsure", *used)}


def chains(versions: Sequence[int]) -> str:
    """Return the chains for these IP versions, and the sets that only they use."""
    text = tracking.rate_sets(versions) + reusedports.sets(versions) + TO_SERVICES
    text += _HOOKS.replace("$data", _DATA if 6 in versions else _IPV4_DATA)
    for way, back in BACK.items():
        text += _render(_PACKET + _END, way, way, versions) + _render(_END, way, back, versions)
    return text


def _render(template: str, way: str, opened: str, versions: Sequence[int]) -> str:
    """Fill in a template. The IP versions share the chains, so a rule that names one is repeated for each."""
    each_version = [_words(way, version, opened) for version in versions]
    families = "{ " + ", ".join(said["ip"] for said in each_version) + " }"
    return "".join(
        "".join(dict.fromkeys(render(line, said, families=families) for said in each_version))
        for line in template.splitlines(keepends=True)
    )


def _words(way: str, version: int, opened: str) -> dict[str, str]:
    said = words(way, version, opened) | tracking.rates(way) | reusedports.linger_words(way)
    return said | {
        "sender": said["role"].removesuffix(said["v"]),
        "ported": PORTED,
        "health": HEALTH_CHECK,
        "vouched": str(marks.POD_VERDICT),
        "postpone": render("update @m_brief_$way$v { $any_flow }", said),
        "log_flow": log_statement("+", f"flows_{way}{version}", way),
        "log_other": log_statement("+", f"others_{way}{version}", way),
        "log_open": log_statement("+", f"open_{way}{version}", way),
        "log_reopen": log_statement("+", f"open_{BACK[way]}{version}", way),
        "log_end": log_statement("-", f"open_{opened}{version}", way),
    }
