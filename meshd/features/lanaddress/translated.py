"""Decides which LAN addresses this host translates for its own containers. No I/O.

A call that crossed the LAN to the holder would be masqueraded, and the policy would see this host instead of
the caller. But a host must not take over an address that may belong to another machine.
"""

from collections.abc import Set

from meshd.core.state.families import ip_version_of
from meshd.core.state.internet import is_public
from meshd.features.services.model import lanholders
from meshd.model import HostId, LanClaim
from meshd.system.agent.tables import Tables


def is_translated_locally(tables: Tables, indirect: Set[HostId], claims: dict[HostId, LanClaim]) -> bool:
    """Return whether an address means its services on this host. NAT hides the ``indirect`` hosts."""

    def shares_lan(host: HostId, claim: LanClaim) -> bool:
        # Other sites reuse private IPv4 subnets, so this host must reach the claimant on that very subnet.
        is_unique = ip_version_of(claim.ip) == 6 or is_public(claim.ip)
        return host not in indirect and (is_unique or claim.source == tables.hosts[host].vtep)

    near = {host: each for host, each in claims.items() if host == tables.me or shares_lan(host, each)}
    macs = {each.mac for each in near.values()} - {b""}
    answers = {each.answer for host, each in near.items() if lanholders.has_current_claims(tables, host)} - {
        b""
    }
    return bool(macs) and (answers <= macs or lanholders.current_holder(tables, near) is not None)
