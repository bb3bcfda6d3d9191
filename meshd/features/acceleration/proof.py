"""Proves that no other program's firewall can notice that accelerated packets skip it. All calls block.

The proof holds if every other firewall would accept each such packet unchanged. Whatever it cannot read or
does not know is an objection, so a gap in its knowledge costs only speed. This module says which chains the
packets skip, proof_packets.py describes them, and proof_walk.py follows them through the rules.
docs/internals/acceleration-proof.md has the design.
"""

import errno
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache, partial
from ipaddress import IPv4Network, IPv6Network
from pathlib import Path
from typing import NamedTuple

from meshd.core.plan import names
from meshd.errors import KernelError
from meshd.features.acceleration import proof_packets, proof_walk
from meshd.features.acceleration.proof_packets import Bounds, Device, PacketClasses, Packets
from meshd.features.acceleration.proof_walk import RuleReader
from meshd.system.kernel import failures
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.firewall import legacyusage, rawrules
from meshd.system.kernel.firewall.rawrules import BaseChain
from meshd.system.kernel.host import brnetfilter
from meshd.system.kernel.netlink import frames, netlink

READ_TRIES = 5  # attempts to read a ruleset that is changing
PEERS_MAX = 128  # above this number, a rule must accept the peers' whole range of addresses

_ABOUT = "reading other firewalls"
_IP_FAMILIES = {4: ("ip", "inet"), 6: ("ip6", "inet")}
_COMMANDS = {4: "iptables", 6: "ip6tables"}
_PORTS = (names.VETH, names.VXLAN)
_ANY_SUBNET = (IPv4Network("0.0.0.0/0"), IPv6Network("::/0"))


class Tunnel(NamedTuple):
    """The VXLAN packets between this host and its peers, on an IPv4 underlay."""

    nic: str
    vtep: bytes
    peers: frozenset[bytes]
    port: int


class Scope(NamedTuple):
    """The packets that could be accelerated."""

    bridges: Mapping[str, tuple[IPv4Network | IPv6Network, ...]]  # the subnets of each bridge's network
    tunnel: Tunnel | None


class Objections(NamedTuple):
    """The reasons why packets must take the ordinary path. "" means that they need not."""

    bridges: Mapping[str, str]  # for every bridge of the scope, why its packets may not skip it
    tunnel: str  # why VXLAN packets may not skip the host's IP stack


class _HostState(NamedTuple):
    """The proof's inputs besides nftables."""

    devices: Mapping[str, Device]  # the bridges and the NIC, as the IP hooks show them
    filtered: Mapping[str, tuple[int, ...]]  # for each bridge, the IP versions that br_netfilter handles
    legacy: Mapping[int, str]  # for each IP version, the objection of iptables-legacy
    ebtables: str  # the objection of ebtables-legacy


def find_objections(scope: Scope) -> Objections:
    """Run the proof for the current namespace. Never raises, because a failure is an objection."""
    try:
        host = _read_host_state(scope)
    except KernelError as error:
        return Objections(dict.fromkeys(scope.bridges, error.problem), error.problem)
    bridges = _prove(scope.bridges, partial(_bridge_objections, scope, host))
    if scope.tunnel is None:
        return Objections(bridges, "")
    return Objections(bridges, _prove([""], partial(_tunnel_objections, scope.tunnel, host))[""])


def eventless_state(scope: Scope) -> object:
    """Return a value that changes with all inputs of ``find_objections`` that nftables does not announce."""
    try:
        return _read_host_state(scope)
    except KernelError as error:
        return error.problem


def _prove(
    owners: Iterable[str], search: Callable[[RuleReader], Iterator[Mapping[str, str]]]
) -> dict[str, str]:
    """Return the first objection for each owner, from rules that were all in force at one moment."""
    problem = "the other firewalls keep changing"
    earlier = None
    for _ in range(READ_TRIES):
        try:
            with netlink.connect(_ABOUT, netlink.NETLINK_NETFILTER) as link:
                generation = rawrules.generation(link)
                reader = RuleReader(link)
                reasons = _first_reasons(owners, search(reader))
                # meshd's own set elements change the generation too, so two equal readings also count.
                if rawrules.generation(link) == generation or reader.read == earlier:
                    return reasons
                earlier = reader.read
        except KernelError as error:
            if error.errno not in (errno.EINTR, errno.ENOENT):
                problem = error.problem
                break
        except Exception as error:  # another program's rules must not end the daemon, however odd they are
            problem = f"{_ABOUT}: {error!r}"
            break
    return dict.fromkeys(owners, problem)


def _first_reasons(owners: Iterable[str], found: Iterator[Mapping[str, str]]) -> dict[str, str]:
    reasons = dict.fromkeys(owners, "")
    while not all(reasons.values()) and (more := next(found, None)) is not None:
        reasons = {owner: reason or more.get(owner, "") for owner, reason in reasons.items()}
    return reasons


def _bridge_objections(scope: Scope, host: _HostState, reader: RuleReader) -> Iterator[Mapping[str, str]]:
    def subnets(bridge: str, version: int) -> list[proof_packets.Subnet]:
        return [each for each in scope.bridges[bridge] or _ANY_SUBNET if each.version == version]

    @cache
    def classes(hook: int, version: int, *, at_ip_hook: bool) -> PacketClasses:
        found: list[Packets] = []
        for bridge in scope.bridges:
            if not at_ip_hook or version in host.filtered[bridge]:
                seen = host.devices[bridge] if at_ip_hook else None
                found += proof_packets.bridged_packets(bridge, subnets(bridge, version), hook, seen)
        return PacketClasses(found, version if at_ip_hook else 0)

    yield dict.fromkeys(scope.bridges, host.ebtables)
    for version, families in _IP_FAMILIES.items():
        filtered = [
            each for each in scope.bridges if version in host.filtered[each] and subnets(each, version)
        ]
        yield dict.fromkeys(filtered, host.legacy[version])
        for family in (*families, "bridge") if filtered else ("bridge",):
            for base in reader.base_chains(family):
                if (packets := classes(base.hook, version, at_ip_hook=family != "bridge")).all:
                    yield proof_walk.objections(reader, base, packets)
    for base in _device_chains(reader, _PORTS):
        yield proof_walk.objections(reader, base, PacketClasses(map(Packets, scope.bridges)))


def _tunnel_objections(tunnel: Tunnel, host: _HostState, reader: RuleReader) -> Iterator[Mapping[str, str]]:
    def classes(base: BaseChain, peers: Iterable[Bounds]) -> PacketClasses:
        nic = host.devices[tunnel.nic]
        found = proof_packets.tunnelled_packets(
            nic, tunnel.vtep, peers, tunnel.port, base.hook, base.priority
        )
        return PacketClasses(found, 4)

    yield {"": host.legacy[4]}
    together = proof_packets.covering([*tunnel.peers]) if tunnel.peers else Bounds().cut(0, 4)
    for family in _IP_FAMILIES[4]:
        for base in reader.base_chains(family):
            if not (packets := classes(base, [together])).all:
                continue
            found = proof_walk.objections(reader, base, packets)
            if found and 1 < len(tunnel.peers) <= PEERS_MAX:  # rules may accept the peers one by one
                singly = map(proof_packets.exactly, tunnel.peers)
                found = proof_walk.objections(reader, base, classes(base, singly))
            yield found
    for base in _device_chains(reader, (tunnel.nic, names.VXLAN)):
        yield proof_walk.objections(reader, base, PacketClasses([Packets("")]))


def _device_chains(reader: RuleReader, prefixes: tuple[str, ...]) -> Iterator[BaseChain]:
    """Yield the ingress and egress chains that may be attached to a device with one of these prefixes."""
    for family in ("netdev", "inet"):
        for base in reader.base_chains(family):
            if any(
                ours.startswith(name) or name.startswith(ours) for name in base.devices for ours in prefixes
            ):
                yield base


def _read_host_state(scope: Scope) -> _HostState:
    """Raises KernelError."""
    wanted = [*scope.bridges, *([scope.tunnel.nic] if scope.tunnel else [])]
    with netlink.connect(_ABOUT) as link:
        answers = link.get([*map(linkdump.pack_get_request, wanted)])
    links = {
        name: linkdump.parse(answer) if isinstance(answer, bytes) else None
        for name, answer in zip(wanted, answers, strict=True)
    }
    # The IP hooks may show a device's master, such as a VRF, in its place.
    devices = {
        name: proof_packets.device(each.name, each.ifindex) if each and not each.master else Device()
        for name, each in links.items()
    }
    with failures.as_kernel_error(_ABOUT):
        sysctls = _read_bridge_sysctls()
        legacy = {
            version: _legacy_objection(command, legacyusage.used_ip_table(version))
            for version, command in _COMMANDS.items()
        }
        ebtables = _legacy_objection("ebtables", legacyusage.used_bridge_table())
    filtered = {bridge: _filtered_versions(sysctls, links[bridge]) for bridge in scope.bridges}
    return _HostState(devices, filtered, legacy, ebtables)


def _read_bridge_sysctls() -> dict[int, bool]:
    """Return whether all bridges filter each IP version, or {} without br_netfilter. Raises OSError."""
    try:
        return {
            version: Path(brnetfilter.SYSCTL.replace("iptables", command)).read_bytes().strip() != b"0"
            for version, command in _COMMANDS.items()
        }
    except FileNotFoundError:
        return {}


def _filtered_versions(sysctls: Mapping[int, bool], bridge: linkdump.LinkInfo | None) -> tuple[int, ...]:
    """Return the IP versions that a bridge passes to the IP hooks. It may also do so by its own options."""
    return tuple(
        version
        for (version, everywhere), option in zip(sysctls.items(), linkdump.NETFILTER_FLAGS, strict=False)
        if everywhere or bridge is None or frames.parse_uint(bridge.data.get(option))
    )


def _legacy_objection(command: str, table: str) -> str:
    return table and f"the table {table} of {command}-legacy is in use"
