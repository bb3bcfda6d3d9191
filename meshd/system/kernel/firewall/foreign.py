"""Reads other programs' nftables tables, and lists our bridges and the host's uplinks. All calls block."""

import contextlib
import errno
import functools
import ipaddress
from typing import Any, NamedTuple

from meshd.core.plan import names
from meshd.core.plan.host import accept_rules, outbound, remedies
from meshd.core.plan.host.traffic import RequiredTraffic
from meshd.core.plan.objects import ForeignChain
from meshd.errors import KernelError
from meshd.system.kernel import interfaces
from meshd.system.kernel.firewall import extensions, nftelements, nfttool
from meshd.system.kernel.firewall.nftsocket import NFT_MSG_GETTABLE, NFTA_TABLE_NAME
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.netlink.own_events import OwnEvents
from meshd.system.kernel.rtnetlink import addresses, hostroutes

NFT_MSG_NEWRULE, NFT_MSG_GETRULE = 6, 7
NFTA_TABLE_OWNER, NFTA_RULE_TABLE, NFTA_RULE_HANDLE, NFTA_RULE_EXPRESSIONS = 7, 1, 3, 4

_ABOUT = "reading other tables' chains"


def list_nft_objects(own_events: OwnEvents, kind: str, *what: str) -> list[dict[str, Any]]:
    """Run ``nft list WHAT`` and return the objects of one kind, "chain" or "rule". Raises KernelError."""
    try:
        output = nfttool.run(own_events, ["-j", "-a", "-t", "list", *what], about=_ABOUT)
        found = [item[kind] for item in nfttool.parse_json_listing(output) if kind in item]
    except ValueError as error:
        raise KernelError(_ABOUT, errno=errno.EBADMSG, words=f"not JSON: {error}") from None
    for rule in found if kind == "rule" else ():  # nft prints a statement that has no JSON form as text
        rule["expr"] = [part if isinstance(part, dict) else {"text": part} for part in rule.get("expr", ())]
    return found


def _rules_of(own_events: OwnEvents, family: str, table: str) -> list[dict[str, Any]]:
    """List the rules of a table, also if its name is an nft keyword. Raises KernelError."""
    try:
        return list_nft_objects(own_events, "rule", "table", family, table)
    except KernelError:
        return [
            rule for rule in list_nft_objects(own_events, "rule", "ruleset", family) if rule["table"] == table
        ]


def is_on_hook(chain: dict[str, Any], hook: str) -> bool:
    """Return whether a chain in nft's JSON listing is a base chain that sees IP packets at ``hook``."""
    return chain.get("hook") == hook and chain["family"] in ("ip", "ip6", "inet")


def chain_of(listed: dict[str, Any]) -> ForeignChain:
    """Identify a chain in nft's JSON listing."""
    return ForeignChain(listed["family"], listed["table"], listed["name"])


class Table:
    """Another program's nftables table. Each of its chains is read at most once."""

    def __init__(self, own_events: OwnEvents, family: str, name: str, chains: list[dict[str, Any]]) -> None:
        self._own_events = own_events
        self._place = (family, name)
        self._bases = [chain for chain in chains if "hook" in chain]
        self.is_ufw = any(chain["name"].startswith("ufw") for chain in chains)
        self.is_iptables = False
        self.is_owned = has_owner_flag(family, name)
        self.chains: dict[str, list[dict[str, Any]]] = {}  # the rules that have been read, by chain
        # nft 1.0.6 cannot list a whole table that is locked, so each chain is read when its rules are needed.
        if not self.is_owned:
            rules = _rules_of(own_events, family, name)
            self.is_iptables = remedies.is_iptables_table(family, name, self._bases, rules)
            self._decode_xt_extensions(rules)
            for rule in rules:
                self.chains.setdefault(rule["chain"], []).append(rule)

    @functools.cached_property
    def restricted_versions(self) -> set[int]:
        """The IP versions in which this table restricts the host's outgoing traffic."""
        return outbound.restricted_versions(self._bases, accept_rules.without_meshd_rules(self.chains))

    def rules(self, chain: str) -> list[dict[str, Any]]:
        """Return the rules of a chain.

        Return [] if the chain was just deleted, or if nft rejects its name.
        """
        if self.is_owned and chain not in self.chains:
            self.chains[chain] = []
            with contextlib.suppress(KernelError):
                self.chains[chain] = list_nft_objects(self._own_events, "rule", "chain", *self._place, chain)
        return self.chains.get(chain, [])

    def _decode_xt_extensions(self, rules: list[dict[str, Any]]) -> None:
        if not (
            unclear := {rule["handle"]: rule for rule in rules if extensions.has_readable_extensions(rule)}
        ):
            return
        family, name = self._place
        request = nftelements.pack_request(NFT_MSG_GETRULE, family, frames.pack_string(NFTA_RULE_TABLE, name))
        with netlink.connect(_ABOUT, netlink.NETLINK_NETFILTER) as link:
            chunks = link.dump(request)
        kind = nftelements.SUBSYSTEM << 8 | NFT_MSG_NEWRULE
        for _, attrs in frames.parse(chunks, kind, nftelements.NFGENMSG):
            if rule := unclear.get(int.from_bytes(attrs[NFTA_RULE_HANDLE])):
                extensions.rewrite_as_nft(rule, attrs.get(NFTA_RULE_EXPRESSIONS, b""))


class ForeignTablesSnapshot:
    """The other programs' nftables tables at one value of the kernel's transaction counter, read on demand.

    ``generation`` is None if the kernel has no nftables. Methods raise KernelError.
    """

    def __init__(self, own_events: OwnEvents, generation: int | None) -> None:
        self.generation = generation
        self._own_events = own_events
        self._tables: dict[tuple[str, str], Table] = {}

    def on(self, hook: str) -> dict[Table, list[dict[str, Any]]]:
        """Return the base chains on a hook, by table. NAT chains are left out, because they can be huge."""
        found: dict[Table, list[dict[str, Any]]] = {}
        for chain in self._chains:
            if (
                is_on_hook(chain, hook)
                and chain.get("type") != "nat"
                and not names.is_our_table(chain["table"])
            ):
                found.setdefault(self.table(chain["family"], chain["table"]), []).append(chain)
        return found

    @functools.cached_property
    def _chains(self) -> list[dict[str, Any]]:
        return [] if self.generation is None else list_nft_objects(self._own_events, "chain", "chains")

    def table(self, *place: str) -> Table:
        """Return a table by its family and name."""
        family, name = place
        if (family, name) not in self._tables:
            chains = [each for each in self._chains if (each["family"], each["table"]) == place]
            self._tables[family, name] = Table(self._own_events, family, name, chains)
        return self._tables[family, name]


def has_owner_flag(family: str, table: str) -> bool:
    """Return whether an nftables table has the flag ``owner``, so that only its creator can change it."""
    request = nftelements.pack_request(NFT_MSG_GETTABLE, family, frames.pack_string(NFTA_TABLE_NAME, table))
    with netlink.connect(_ABOUT, netlink.NETLINK_NETFILTER) as link:
        (answer,) = link.get([request])
    return isinstance(answer, bytes) and NFTA_TABLE_OWNER in frames.parse_attributes(
        answer, nftelements.BODY_BYTES
    )


class BridgePacketSource(NamedTuple):
    """The containers on one bridge, as the source of simulated packets that test other firewalls."""

    bridge: str
    family: str  # ip or ip6
    address: str = ""  # the bridge's address, which stands in for the containers' addresses; "" if unknown
    outbound: bool = True  # whether the bridge's containers have a route out of their network

    def traffic(self, hook: str) -> RequiredTraffic:
        """Describe the first packets of these containers' connections."""
        version = 4 if self.family == "ip" else 6
        return RequiredTraffic(
            hook, version, in_devices=[self.bridge], source=self.address, skip_undecidable=True
        )


def internet_device(version: int) -> str:
    """Return the interface that leads to the internet now, or "" if there is none. Raises KernelError."""
    with netlink.connect(_ABOUT) as link:
        (answer,) = link.get(
            [hostroutes.pack_route_lookup(ipaddress.ip_address(outbound.INTERNET[version]).packed)]
        )
    if isinstance(answer, KernelError):
        return ""
    attrs = frames.parse_attributes(answer, frames.HEADER_BYTES + hostroutes.RTMSG.size)
    return interfaces.name_of(frames.parse_uint(attrs.get(hostroutes.RTA_OIF)))


def bridges_and_uplinks() -> tuple[list[BridgePacketSource], list[str]]:
    """Return a description of the containers on our bridges, and the names of the host's uplink interfaces.

    There is one BridgePacketSource for each address of each bridge. If the host has none of our bridges,
    there is one Sender per address family, which stands for any future bridge. Raises KernelError.
    """
    with netlink.connect(_ABOUT) as link:
        found = [each for each in addresses.read(link) if each.scope == addresses.SCOPE_GLOBAL]
        devices = interfaces.names_by_ifindex()
    senders: list[BridgePacketSource] = []
    uplinks: dict[str, None] = {}
    for each in found:
        device = devices.get(each.ifindex, "lo")
        ip = ipaddress.ip_address(each.ip)
        if ip.version == 6 and ip.is_link_local:
            continue
        family = "ip" if ip.version == 4 else "ip6"
        routed = str(ip) not in names.NAME_SERVERS
        if not names.looks_like_meshd_device(device):
            uplinks |= {device: None} if routed and device != "lo" else {}
        elif device.startswith(names.BRIDGE) and not device.startswith(names.HOST):
            senders.append(BridgePacketSource(device, family, str(ip) if routed else "", routed))
    return senders or [
        BridgePacketSource(names.ANY_BRIDGE, "ip"),
        BridgePacketSource(names.ANY_BRIDGE, "ip6"),
    ], list(uplinks)
