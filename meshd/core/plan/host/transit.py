"""The nftables table that limits IP forwarding to meshd's networks, on a host that is not a router.

The kernel has one forwarding switch for the whole host, and treats every value but 0 as "on". meshd writes
FOR_MESHD instead of 1. That has two effects:

* The value itself says who turned forwarding on, also after a restart of the daemon. The table is needed
  exactly while the switch has this value.
* Docker, podman and the CNI plugins take any value but 1 for "off". So they do what they would do on a host
  without meshd: they write 1, and Docker then sets the policy of FORWARD to DROP. A program that only
  checks for 0, such as Tailscale, needs the operator to write 1.

The table also keeps containers out of the ``--internal`` networks of a Docker that has no IPv6 rules, as up
to version 26. Their only protection is a missing route back, which a masqueraded packet does not need.
"""

from collections.abc import Iterable, Mapping

from meshd.core.plan import names
from meshd.core.plan.elements import Elements, SetSpec
from meshd.core.plan.rulesets import Ruleset

FOR_MESHD = 2

_NFPROTO = {4: 2, 6: 10}
_SETS = {
    "families": SetSpec("inet", ("nf_proto",)),
    "internal": SetSpec("inet", ("ifname",), optional=True),
    "lookalikes": SetSpec("inet", ("ifname",), optional=True),
    "routers": SetSpec("inet", ("nf_proto", "ifname")),  # devices that forward by a setting of their own
    "bridged": SetSpec("inet", ("ifname", "ifname"), learned=True, timeout_s=60),
}

# Multicast routing has a switch of its own. With br_netfilter, the hook also sees the frames that other
# bridges pass between their ports. nft cannot compare two fields, so a set tells whether a packet stays on
# its bridge.
_CHAINS = f"""\
	chain m_forward {{
		type filter hook forward priority filter; policy accept;
		oifname @m_internal iifname "{names.BRIDGE}*" iifname != @m_lookalikes drop
		iifname "{names.BRIDGE}*" iifname != @m_lookalikes accept
		oifname "{names.BRIDGE}*" oifname != @m_lookalikes accept
		meta nfproto != @m_families accept
		meta nfproto . iifname @m_routers accept
		meta pkttype != host accept
		meta iifkind "bridge" update @m_bridged {{ iifname . iifname }} iifname . oifname @m_bridged accept
		drop
	}}
"""


class ForwardingGuardTable(Ruleset):
    """The table ``inet meshd_transit``."""

    def __init__(self) -> None:
        super().__init__("transit", _SETS, {"inet": _CHAINS}, from_records=False)

    def limit(
        self, routers: Mapping[int, Iterable[str]], devices: Iterable[str], internal: Iterable[str]
    ) -> None:
        """Limit forwarding for the IP versions that are keys of ``routers``, and for no others.

        The values name the devices that the operator has set to forward. ``devices`` names all interfaces,
        and ``internal`` the bridges of Docker's that containers must not reach.
        """
        wanted: Elements = {self.key("internal", name): b"" for name in internal}
        for version, exempt in routers.items():
            wanted[self.key("families", _NFPROTO[version])] = b""
            wanted |= {self.key("routers", _NFPROTO[version], name): b"" for name in exempt}
        if wanted:
            wanted |= {self.key("lookalikes", name): b"" for name in names.similar_foreign_names(devices)}
        self.put("all", wanted)
