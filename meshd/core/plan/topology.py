"""Topology: how NAT and relays change the way in which this host's kernel reaches other hosts.

The gossip core works it out (node/routes.py). In a cluster whose hosts all reach each other, it is empty.
"""

from collections.abc import Mapping

import msgspec

from meshd.model import HostId


class NatTopology(msgspec.Struct, frozen=True):
    """The differences from a cluster in which every host is at the address in its record."""

    needs_tunnel: bool = False  # some host is behind NAT, or this host uses a relay or is one
    # The hosts that plain VXLAN cannot reach. On this host's LAN, their addresses may be other machines'.
    indirect: frozenset[HostId] = frozenset()
    # The packed address from which a host's datagrams come, if that is not the address in its record. It is
    # b"" for a host behind NAT to which no path is known.
    seen_at: Mapping[HostId, bytes] = {}
    via: Mapping[HostId, HostId] = {}  # the relay through which this host reaches each relayed host
    keepalive: frozenset[HostId] = frozenset()  # the hosts that can reach this one only while it sends
    relays: frozenset[HostId] = frozenset()  # the hosts that some member uses or tries as a relay
    # The hosts behind other NAT routers that need their relay no longer, each with its WireGuard port outside
    # NAT. They are in ``seen_at``, and not in ``via``.
    punched: Mapping[HostId, int] = {}

    @property
    def gossip_uses_tunnel(self) -> bool:
        """Whether gossip and streams use the tunnel, if this host has one."""
        return self.needs_tunnel or bool(self.relays)
