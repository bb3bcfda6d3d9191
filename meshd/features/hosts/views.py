"""The API's JSON types for members and tokens, and the functions that fill them in."""

from collections.abc import Set

import msgspec

from meshd.core.node import Node
from meshd.core.swim.members import PARTICIPATES, Member
from meshd.core.wire.keys import RingKey, derive_digest_key, format_key
from meshd.features.hosts.block_transfers import Handed
from meshd.features.hosts.expel import Staying
from meshd.features.hosts.seeds import Seeds
from meshd.model import Address, HostId, text_id, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.servers import members_called_through_nat
from meshd.system.agent.tables import Tables

LEFT_SHOWN_S = 60.0  # how long a host that left stays listed, so that users can see it leave


class MemberShape(msgspec.Struct, frozen=True):
    """A host, as this host sees it.

    ``last_seen_s`` is the number of seconds since it was last heard from. ``path_mtu`` is the size in bytes
    of the largest IP packet that reaches it. ``gone`` is true if it was forgotten, or left a while ago.
    """

    id: str
    name: str
    address: str
    port: int
    state: str
    incarnation: int
    is_self: bool = msgspec.field(name="self")
    degraded: bool = msgspec.field()
    restarting: bool = msgspec.field()
    rtt_ms: float | None = msgspec.field()
    version: str = msgspec.field()
    last_seen_s: float | None = msgspec.field()
    path_mtu: int | None = msgspec.field()
    draining: bool = msgspec.field()
    forgotten: bool = msgspec.field()
    gone: bool = msgspec.field()
    expelled: bool = False  # true if the host was expelled, in which case ``forgotten`` is true too
    # False if the latest expulsion did not list this host as staying, and it has not joined again.
    admitted: bool = True
    # How this host reaches it: "direct", "lan" (both are behind one router), "nat", "relay" or "none". It is
    # null for this host itself, and for a host that has failed or left.
    path: str | None = None
    via: str | None = None  # the name of the relay, if ``path`` is "relay"
    # Why it is relayed, or why it is reached directly although both hosts are behind different NAT routers.
    path_reason: str | None = None
    behind_nat: bool = False
    public_address: str | None = None  # its address outside its NAT, if this host knows it
    relays_for: list[str] = []  # the names of the hosts that use it as a relay, or are trying to


class TokenShape(msgspec.Struct, frozen=True):
    """The contents of a join token.

    ``key`` has the form ``KEYID:BASE64``. ``v6`` lists the cluster's IPv6 pools, if set. ``operator`` is the
    operator's public key, and ``former`` lists earlier ones. ``secret`` is the cluster's secret, and may be
    empty if it can be derived from ``key``.
    """

    seeds: list[str]
    key: str
    v6: list[str]
    operator: str = ""
    secret: str = ""
    former: list[str] = []
    names: list[str] = []  # further seeds, as NAME:PORT


class ForgottenShape(msgspec.Struct, frozen=True):
    """The host that was forgotten, and the hosts that receive its address blocks."""

    id: str
    name: str
    blocks: list[Handed]
    waiting_for: list[str]  # failed members that must return before the new owners use the blocks


class ExpelledShape(ForgottenShape, frozen=True):
    """The result of expelling a host."""

    staying: list[Staying] = []  # the hosts that get the new ring key
    # The names of the staying hosts whose meshd is too old to reject hosts that the expulsion left out.
    not_upgraded: list[str] = []
    left_out: list[str] = []  # the members, other than the expelled host, that need a new token to return
    unconfirmed: list[str] = []  # the members that may still trust the expelled host


class DrainShape(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of a drain or undrain. ``endpoints`` is the number of endpoints still on this host."""

    draining: bool
    endpoints: int
    warnings: list[str] = []  # the LAN addresses that have not moved


def describe_member(cluster: Cluster, found: Member, away: Set[HostId]) -> MemberShape:
    """Describe one member. ``away`` holds the hosts that have left or were forgotten."""
    now = cluster.clock.now()
    mine = found.id == cluster.me
    seen = 0.0 if mine else None if found.last_seen is None else round(max(0.0, now - found.last_seen), 3)
    routes = cluster.node.routes
    runs = found.state in PARTICIPATES
    reach = routes.reach(found.id) if runs and not mine else None
    return MemberShape(
        id=text_id(found.id),
        name=found.facts.name,
        address=found.address.host,
        port=found.facts.port,
        state=str(found.state),
        incarnation=found.incarnation,
        is_self=mine,
        degraded=found.degraded,
        restarting=found.restarting(now),
        rtt_ms=None if found.rtt_s is None else round(found.rtt_s * 1000, 3),
        version=found.facts.software,
        last_seen_s=seen,
        path_mtu=path.mtu if (path := cluster.node.paths.get(found.id)) is not None else None,
        forgotten=found.id in cluster.forgotten,
        gone=found.id in cluster.forgotten
        or (found.id in away and (found.last_seen is None or now - found.last_seen > LEFT_SHOWN_S)),
        expelled=found.id in cluster.node.authority.expelled,
        admitted=found.id not in cluster.store.excluded_hosts,
        draining=(facts := cluster.hosts.get(found.id)) is not None and facts.draining,
        path=None if reach is None else reach.kind,
        via=cluster.host_name(reach.relay) if reach is not None and reach.relay else None,
        path_reason=None if reach is None else cluster.path_reason(found.id) or None,
        behind_nat=found.facts.hidden,
        public_address=_public_address(cluster.node, found, mine=mine) if found.facts.hidden else None,
        relays_for=_relayed_host_names(cluster, found.id)
        if runs and found.id in routes.topology.relays
        else [],
    )


def _public_address(node: Node, found: Member, *, mine: bool) -> str | None:
    if mine:
        return next(iter(node.routes.public_addresses()), None)
    seen_at = node.routes.topology.seen_at.get(found.id)
    return text_ip(seen_at) if seen_at else None


def _relayed_host_names(tables: Tables, relay: HostId) -> list[str]:
    users = (each for each in tables.members.values() if relay in each.facts.relays)
    return sorted(tables.host_name(each.id) for each in users if each.state in PARTICIPATES)


def list_members(cluster: Cluster, *, gone: bool = True) -> list[MemberShape]:
    """List the members, sorted by name and id.

    Hosts that were forgotten, or left a while ago, are included only if ``gone`` is true.
    """
    ordered = sorted(cluster.members.values(), key=lambda m: (m.facts.name, m.id))
    away = cluster.gone()
    shown = [describe_member(cluster, found, away) for found in ordered]
    return [each for each in shown if gone or not each.gone]


def join_seed_addresses(cluster: Cluster) -> list[Address]:
    """Return addresses through which a new host can join: this host's, and those of up to two live peers.

    Hosts behind NAT come last, because only their own site can reach them.
    """
    peers = [m for m in cluster.members.values() if m.state == "alive" and m.id != cluster.me]
    others = [m.address for m in peers if not m.facts.hidden][:2]
    if cluster.members[cluster.me].facts.hidden:
        return [*others, *_own_addresses(cluster)]
    return [*_own_addresses(cluster), *others]


def _own_addresses(cluster: Cluster) -> list[Address]:
    port = cluster.bound.port
    second = cluster.settings.gossip.second_bind
    here = Address.unpack(cluster.members[cluster.me].facts.address, port)
    return [here] if second is None else [here, Address(second, port)]


def shared_join_token(cluster: Cluster) -> TokenShape:
    """Return the contents of the shared join token, which is a secret."""
    addresses = [str(address) for address in join_seed_addresses(cluster)]
    # Use the newest ring key. During a rotation this host may still send with the previous key, but that key
    # no longer admits new hosts.
    key = cluster.node.ring.key
    secret = "" if derive_digest_key(key) == cluster.secret else cluster.secret.hex()
    v6 = list(cluster.settings.pools.v6)
    former = [each.hex() for each in cluster.former_operators]
    return TokenShape(addresses, format_key(key), v6, cluster.operator.hex(), secret, former)


def with_public_seeds(cluster: Cluster, own: Seeds, shown: TokenShape) -> TokenShape:
    """Add the seeds at which this host calls members behind NAT. No record tells a new host of them."""
    called = []
    for member in members_called_through_nat(cluster):
        source = cluster.node.peers.heard_from.get(member.id, member.address)
        if member.facts.hidden:
            called.append(cluster.node.routes.address_of(member))
        elif source.host != member.address.host and len(source.packed) == len(member.facts.address):
            called.append(source)  # this host has just joined, and the member has yet to learn of its NAT
    public = own.leading_to(called)[:2]
    addresses = [str(Address(*each)) for each in public if each.family]
    names = [f"{each.host}:{each.port}" for each in public if not each.family]
    return msgspec.structs.replace(shown, seeds=[*addresses, *shown.seeds], names=names)


def invitation_token(cluster: Cluster, key: RingKey) -> TokenShape:
    """Return the contents of a single-use or expiring token.

    Only this host knows the token's key, so the token lists this host as its only seed.
    """
    shown = shared_join_token(cluster)
    own = [str(address) for address in _own_addresses(cluster)]
    return msgspec.structs.replace(shown, seeds=own, key=format_key(key), secret=cluster.secret.hex())
