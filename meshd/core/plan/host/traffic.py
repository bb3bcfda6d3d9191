"""How a feature declares the traffic that other programs' firewalls must accept (firewall/checker.py)."""

from collections.abc import Sequence
from itertools import product
from types import MappingProxyType
from typing import NamedTuple

from meshd.core.plan.host.verdicts import Packet


class RequiredTraffic(NamedTuple):
    """Packets that must pass one netfilter hook. An empty field is unknown."""

    hook: str
    version: int  # the IP version
    protocol: str = ""
    port: int = 0  # the destination port
    # The traffic counts as blocked only if it can use none of these interfaces.
    in_devices: Sequence[str] = ()
    out_devices: Sequence[str] = ()
    source: str = ""
    destination: str = ""
    state: str = "new"  # conntrack's state
    original_port: int = 0  # the destination port before DNAT, or 0 without DNAT
    other_fields: Packet = MappingProxyType({})  # by their names in nft, such as "fib saddr . iif"
    owner: str = ""  # who needs the traffic, such as "client laptop"
    match_iif: bool = False  # also evaluate rules that use ``iif`` instead of ``iifname``
    # Assume that a rule which meshd cannot evaluate does not match. By default it may match, so a port that
    # is open to some clients does not count as blocked.
    skip_undecidable: bool = False

    @property
    def family(self) -> str:
        """nft's name for the IP version."""
        return "ip" if self.version == 4 else "ip6"

    def packets(self) -> list[Packet]:
        """Describe one packet for each pair of interfaces."""
        packets: list[Packet] = []
        for in_device, out_device in product(self.in_devices or [""], self.out_devices or [""]):
            fields: Packet = {
                "meta nfproto": f"ipv{self.version}",
                "meta iifname": in_device,
                "meta iif": in_device if self.match_iif else "",
                "meta oifname": out_device,
                "meta l4proto": self.protocol,
                "ip protocol" if self.version == 4 else "ip6 nexthdr": self.protocol,
                f"{self.family} saddr": self.source,
                f"{self.family} daddr": self.destination,
                f"{self.protocol} dport": self.port,
                "th dport": self.port,
                "ct state": self.state,
                "ct original proto-dst": self.original_port,
            }
            known = {name: value for name, value in fields.items() if value}
            if self.protocol:  # traffic of any protocol includes connections with and without DNAT
                known["ct status"] = "dnat" if self.original_port else ""
            packets.append({**known, **self.other_fields})
        return packets
