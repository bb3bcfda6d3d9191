"""The nftables tables that a host has while it has published ports or services. No I/O.

``timeouts``: conntrack forgets a half-closed TCP connection after 60 idle seconds, and its NAT with it, so a
late answer would be lost. Connections into the listed devices get a timeout policy of their own. A policy
replaces all of the host's TCP timeouts, so it repeats those that the operator has changed. The chain has the
type nat only because such a chain sees just the first packet. The policy also applies if the server has
closed first, so watch.py shortens those entries.

``uplinks``: a reply to a client on a second uplink gets the host's address before it is routed, so that it
follows the operator's routing rules, also if it comes from a backend on another host.

firewalld checks the reverse path of IPv6 packets after DNAT, and so with the container's
address. That misses a rule such as ``from HOST_ADDRESS lookup 100``, and drops the requests on a second
uplink. So these requests have the host's address again while they pass firewalld's chain, whose priority is
10. The check then gives the same result as for the host's own services.
Replies get the container's address back before a check in the forward hook.
"""

from collections.abc import Hashable, Mapping

from meshd.core.plan import names
from meshd.core.plan.elements import SetSpec
from meshd.core.plan.reserved_numbers import UPLINK_LABEL
from meshd.core.plan.rulesets import Ruleset
from meshd.model import NetworkId

HALF_CLOSED_S = 6 * 3600
_STATE_NAMES = {"max_retrans": "retrans", "unacknowledged": "unack"}  # where nft's differ from the sysctls'

_POLICY = """\
	ct timeout m_half_closed{version} {{
		protocol tcp; l3proto {family};
		policy = {{ {timeouts} }}
	}}
"""

_TIMEOUTS = """
	chain m_first_packet {
		type nat hook postrouting priority srcnat - 20; policy accept;
		meta nfproto ipv4 meta l4proto tcp oifname @m_devices ct timeout set "m_half_closed4"
		meta nfproto ipv6 meta l4proto tcp oifname @m_devices ct timeout set "m_half_closed6"
	}
"""

_UPLINKS = f"""\
	chain m_before {{
		type filter hook prerouting priority filter + 9; policy accept;
		ct status dnat ct direction original iifname != "{names.BRIDGE}*" goto m_request
	}}

	chain m_request {{
		ct state new fib saddr . iif oif missing fib daddr oifname @m_devices ct label set {UPLINK_LABEL}
		ct label {UPLINK_LABEL} fib daddr oifname @m_devices ip6 daddr set ct original ip6 daddr
	}}

	chain m_after {{
		type filter hook prerouting priority filter + 11; policy accept;
		ct label {UPLINK_LABEL} ct direction original ip6 daddr set ct reply ip6 saddr
	}}

	chain m_forward {{
		type filter hook forward priority raw; policy accept;
		ct label {UPLINK_LABEL} ct direction reply iifname "{names.BRIDGE}*" ip6 saddr set ct reply ip6 saddr
	}}
"""


# The main table does the same for local endpoints, just before (plan/firewall.py, chain ``uplink``).
_REPLIES = f"""\
	chain m_replies {{
		type filter hook prerouting priority 201; policy accept;
		ct status dnat ct label {UPLINK_LABEL} ct direction reply iifname @m_bridges goto m_from_host
	}}

	chain m_from_host {{
		ip saddr set ct original ip daddr
		ip6 saddr set ct original ip6 daddr
	}}
"""


def _timeout_chains(changed: Mapping[str, int]) -> dict[str, str]:
    seconds = {**changed, "close_wait": max(changed.get("close_wait", 0), HALF_CLOSED_S)}
    # To nft, a timeout of 0 means the default.
    timeouts = ", ".join(
        f"{_STATE_NAMES.get(state, state)}: {max(each, 1)}" for state, each in seconds.items()
    )
    policies = "".join(
        _POLICY.format(version=version, family=family, timeouts=timeouts)
        for version, family in ((4, "ip"), (6, "ip6"))
    )
    return {"inet": policies + _TIMEOUTS}


class Tables:
    """The tables ``inet meshd_timeouts``, ``inet meshd_uplinks`` and ``ip6 meshd_uplinks``."""

    def __init__(self) -> None:
        named = SetSpec("inet", ("ifname",))
        self._timeouts = Ruleset("timeouts", {"devices": named}, _timeout_chains({}))
        sets = {"bridges": named, "devices": SetSpec("ip6", ("fib saddr oifname",))}
        self._uplinks = Ruleset("uplinks", sets, {"inet": _REPLIES, "ip6": _UPLINKS})
        self.rulesets = (self._timeouts, self._uplinks)

    def follow_host(self, changed: Mapping[str, int]) -> None:
        """Copy the host's TCP timeouts that differ from the kernel's defaults into the timeout policy."""
        self._timeouts.replace_chains(_timeout_chains(changed))

    def put(self, owner: Hashable, network: NetworkId | None, *, published: bool = False) -> None:
        """Set the network of a service, or of an endpoint with published ports. None removes the owner."""
        devices = () if network is None else (names.bridge(network), names.host(network))
        self._timeouts.put(owner, {self._timeouts.key("devices", name): b"" for name in devices})
        keys = (self._uplinks.key(each, name) for each in ("bridges", "devices") for name in devices)
        self._uplinks.put(owner, dict.fromkeys(keys, b"") if published else {})
