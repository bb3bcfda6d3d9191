"""Reads other programs' nftables tables, and lists our bridges and the host's uplinks. All calls block."""

import contextlib
import errno
import ipaddress
import socket
from typing import Any, NamedTuple

from meshd.errors import KernelError
from meshd.kernel import failures
from meshd.kernel.firewall import nftelements, nfttool
from meshd.kernel.firewall.nftsocket import NFT_MSG_GETTABLE, NFTA_TABLE_NAME
from meshd.kernel.netlink import frames, netlink
from meshd.kernel.netlink.own_events import OwnEvents
from meshd.kernel.rows import addresses
from meshd.plan import names
from meshd.plan.host.verdicts import Packet

NFTA_TABLE_OWNER = 7
ANY_BRIDGE = names.BRIDGE + "?" * names.NAME_HEX
"""A made-up bridge name, to test whether other firewalls' rules would match a future bridge of ours."""

_ABOUT = "reading other tables' chains"


def listing(echoes: OwnEvents, kind: str, *what: str) -> list[dict[str, Any]]:
    """Run ``nft list WHAT`` and return the objects of one kind, "chain" or "rule". Raises KernelError."""
    try:
        output = nfttool.run(echoes, ["-j", "-a", "-t", "list", *what], about=_ABOUT)
        return [item[kind] for item in nfttool.listed(output) if kind in item]
    except ValueError as error:
        raise KernelError(_ABOUT, errno=errno.EBADMSG, words=f"not JSON: {error}") from None


def is_on_hook(chain: dict[str, Any], hook: str) -> bool:
    """Return whether a chain in nft's JSON listing is a base chain that sees IP packets at ``hook``."""
    return chain.get("hook") == hook and chain["family"] in ("ip", "ip6", "inet")


class Table:
    """The rules of another program's nftables table. Each chain is read at most once."""

    def __init__(self, echoes: OwnEvents, family: str, name: str) -> None:
        self._echoes = echoes
        self._place = (family, name)
        self.chains: dict[str, list[dict[str, Any]]] = {}  # the rules that have been read, by chain
        self._complete = False
        # nft 1.0.6 cannot list a whole table that another program has locked with the flag ``owner``. If the
        # listing fails, each chain is read later, when its rules are needed.
        with contextlib.suppress(KernelError):
            for rule in listing(echoes, "rule", "table", family, name):
                self.chains.setdefault(rule["chain"], []).append(rule)
            self._complete = True

    def rules(self, chain: str) -> list[dict[str, Any]]:
        """Return the rules of a chain.

        Return [] if the chain was just deleted, or if nft rejects its name.
        """
        if not self._complete and chain not in self.chains:
            self.chains[chain] = []
            with contextlib.suppress(KernelError):
                self.chains[chain] = listing(self._echoes, "rule", "chain", *self._place, chain)
        return self.chains.get(chain, [])


def is_owned(family: str, table: str) -> bool:
    """Return whether an nftables table has the flag ``owner``, so that only its creator can change it."""
    request = nftelements.request(NFT_MSG_GETTABLE, family, frames.string(NFTA_TABLE_NAME, table))
    with failures.converted(_ABOUT), contextlib.closing(netlink.Netlink(netlink.NETLINK_NETFILTER)) as link:
        (answer,) = link.get([request])
    return isinstance(answer, bytes) and NFTA_TABLE_OWNER in frames.attributes(answer, nftelements.BODY_BYTES)


class Sender(NamedTuple):
    """The containers on one bridge, as the source of simulated packets that test other firewalls."""

    bridge: str
    family: str  # ip or ip6
    address: str = ""  # the bridge's address, which stands in for the containers' addresses; "" if unknown
    outbound: bool = True  # whether the bridge's containers have a route out of their network

    def packet(self, **more: str) -> Packet:
        """Describe a connection's first packet from these containers. ``more`` adds nft meta fields."""
        meta = {"iifname": self.bridge, "nfproto": "ipv4" if self.family == "ip" else "ipv6", **more}
        source = {f"{self.family} saddr": self.address} if self.address else {}
        return {"ct state": "new", **source, **{f"meta {key}": value for key, value in meta.items()}}


def topology() -> tuple[list[Sender], list[str]]:
    """Return a description of the containers on our bridges, and the names of the host's uplink interfaces.

    There is one Sender for each address of each bridge. If the host has none of our bridges, there is one
    Sender per address family, which stands for any future bridge. Raises KernelError.
    """
    with failures.converted(_ABOUT), contextlib.closing(netlink.Netlink()) as link:
        found = [each for each in addresses.read(link) if each.scope == addresses.SCOPE_GLOBAL]
        devices = dict(socket.if_nameindex())
    senders: list[Sender] = []
    uplinks: dict[str, None] = {}
    for each in found:
        device, ip = devices.get(each.ifindex, "lo"), ipaddress.ip_address(each.ip)
        if ip.version == 6 and ip.is_link_local:
            continue
        family, routed = "ip" if ip.version == 4 else "ip6", str(ip) not in names.NAME_SERVERS
        if not names.is_ours(device):
            uplinks |= {device: None} if routed and device != "lo" else {}
        elif device.startswith(names.BRIDGE) and not device.startswith(names.HOST):
            senders.append(Sender(device, family, str(ip) if routed else "", routed))
    return senders or [Sender(ANY_BRIDGE, "ip"), Sender(ANY_BRIDGE, "ip6")], list(uplinks)
