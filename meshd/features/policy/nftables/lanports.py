"""Makes egress isolation judge a service's port on a LAN address as a call to that service. No I/O.

The other rules know a peer by its address alone, but services can share a LAN address with each other and
with its holder. So each isolated endpoint gets a ready verdict for each such port.

The rules are an addition (plan/rulesets.py), which cannot add sets for the daemon to fill. They use two sets
of groups.py, under a MAC that no sender can have.
"""

from collections.abc import Collection, Iterator

from meshd.core.plan.elements import IFNAME_BYTES, SetElementKey
from meshd.core.plan.portranges import PROTOCOLS
from meshd.core.plan.rulesets import Ruleset
from meshd.core.state.families import ip_version_of
from meshd.features.policy.model.decide import Policy
from meshd.features.policy.nftables.classes import IsolatedAddress
from meshd.features.policy.nftables.templates import BACK, FAMILY, OUT, VERSIONS, render, template_vars
from meshd.features.services.balancing.publishing import LanPorts

_ALLOWED, _DENIED, _NO_MAC = "group_ports", "group_blocks", bytes(6)
_KEY = "$device . ether saddr & 00:00:00:00:00:00 . $peer . meta l4proto . $server_port"
# Each rule is inserted before the previous one, so queries to the host's resolvers still pass.
_RULES = f"""\
$insert m_ask_$role {_KEY} @m_{_DENIED}$v $cls set $undecided return
$insert m_ask_$role {_KEY} @m_{_ALLOWED}$v $cls set $passes return
$insert m_ask_$role meta l4proto tcp $server_port 53 $server @m_resolvers$v $cls set $passes return
"""


def nft_script(table: str) -> str:
    """Return the nft script that adds the rules to the policy's table."""
    roles = (template_vars(way, version, OUT) for way in BACK for version in VERSIONS)
    return "".join(render(_RULES, each, insert=f"insert rule {FAMILY} {table}") for each in roles)


def is_verdict(element: SetElementKey) -> bool:
    """Return whether a set element needs these rules."""
    return element.set.startswith((_ALLOWED, _DENIED)) and element.key.startswith(_NO_MAC, IFNAME_BYTES)


def verdict_elements(
    ruleset: Ruleset, policy: Policy, side: IsolatedAddress, lan: Collection[LanPorts]
) -> Iterator[SetElementKey]:
    """Yield the verdicts for one address of an endpoint that is isolated for egress."""
    for name, ip, ports in lan:
        if len(ip) != len(side.peer.ip) or (service := policy.services.get(name)) is None:
            continue
        allowed = [
            each
            for caller in policy.selectors.matching(side.peer)
            for called in policy.selectors.matching(service.peer_for(ip))
            for each in policy.allowed_ports_between(caller, called)
        ]
        for port in ports.ports:
            passes = any(each.covers(ports.protocol, ports.target_port_of(port)) for each in allowed)
            verdict = f"{_ALLOWED if passes else _DENIED}{ip_version_of(ip)}"
            yield ruleset.key(verdict, side.port, _NO_MAC, ip, PROTOCOLS[ports.protocol], port)
