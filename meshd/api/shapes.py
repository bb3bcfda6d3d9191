"""The API's JSON types, which users rely on. api/views.py fills them in.

Ids are lower-case hex. Times are in seconds, or milliseconds if the name ends in ``_ms``. A value that has
not been measured is null.
"""

import msgspec

from meshd.hosts.expel import Staying
from meshd.hosts.leave import Handed
from meshd.plan.objects import Finding
from meshd.plan.source_routing import Way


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
    expelled: bool = False  # ``forgotten`` is true as well
    admitted: bool = True  # false if the latest expulsion left it out, and it has not joined again


class NetworkShape(msgspec.Struct, frozen=True):
    """A network, as listed by ``meshctl network ls``.

    ``state`` is "up", or "removing" if the network was removed but still has endpoints.
    """

    name: str
    id: str
    driver: str
    scope: str
    vni: int
    subnets: list[str]
    gateways: list[str]
    mtu: int
    internal: bool
    endpoints: int
    state: str


class BlockShape(msgspec.Struct, frozen=True):
    """A block of a network's addresses.

    ``owner`` is the name of the host that owns it, or null if it is quarantined. ``free`` is the number of
    free addresses in it.
    """

    block: str
    owner: str | None
    free: int


class NetworkDetail(NetworkShape, frozen=True):
    """A network, as shown by ``meshctl network inspect``.

    ``created`` is in Unix seconds. ``heirs`` lists the network's successors: the hosts that inherit a
    forgotten host's addresses if all their earlier owners are forgotten too.
    """

    creator: str = ""
    created: float = 0.0
    ip_range: list[str] = []
    exclude: list[str] = []
    options: dict[str, str] = {}
    labels: dict[str, str] = {}
    blocks: list[BlockShape] = []
    host_access: bool = False
    broadcast: bool = False
    heirs: list[str] = []


class EndpointShape(msgspec.Struct, frozen=True):
    """An endpoint: a container's interface on a network.

    ``host`` is a host's name, which need not be unique. ``state`` is "up", or "stale" if the host has failed
    or the device was deleted with its parent interface; ``why`` then gives the reason.

    Only the endpoint's own host fills in the remaining fields. ``runtime`` is the runtime that created it,
    such as "docker", and is empty for meshctl. ``runtime_id`` is that runtime's id for it. ``allow`` lists
    the traffic that it may send beyond its network's defaults.
    """

    id: str
    network: str
    host: str
    name: str
    aliases: list[str]
    ips: list[str]
    mac: str
    ifname: str
    state: str
    published: list[str]
    host_id: str
    network_id: str
    why: str
    runtime: str
    runtime_id: str
    allow: list[str]


class RouteShape(msgspec.Struct, frozen=True):
    """A route for the caller to add.

    ``dst`` is a prefix, or "default" for the default route of the family of ``via``. If ``via`` is null, the
    destination is on-link.
    """

    dst: str
    via: str | None


class PlumbShape(msgspec.Struct, frozen=True):
    """Instructions for configuring the interface inside the namespace.

    The caller moves ``link`` into the namespace, renames it to ``ifname`` and applies the other settings.
    ``existing`` is true if the endpoint was already attached; if ``link`` is then no longer in the host's
    namespace, there is nothing to do. ``warnings`` are messages for the user.

    ``ways`` describes the source routing for each address in the namespace, to be applied if there is more
    than one way out. ``name_server`` is the DNS server to put first if the container cannot reach the site's
    resolvers, and is otherwise empty.
    """

    link: str
    ifname: str
    mac: str
    mtu: int
    addresses: list[str]
    routes: list[RouteShape]
    ipv6: bool
    existing: bool
    warnings: list[str] = []
    ways: list[Way] = []
    name_server: str = ""
    link_local: str = ""  # added like ``addresses``, to avoid waiting for duplicate address detection


class AttachedShape(EndpointShape, frozen=True):
    """The response to POST /v1/endpoints."""

    plumb: PlumbShape


class HostShape(msgspec.Struct, frozen=True):
    """This host. ``address`` is its gossip address. While ``draining``, it accepts no new endpoints."""

    id: str
    name: str
    address: str
    draining: bool


class ClusterShape(msgspec.Struct, frozen=True):
    """The cluster's id, and the number of hosts in each state."""

    id: str
    alive: int
    suspect: int
    failed: int
    left: int


class KernelShape(msgspec.Struct, frozen=True):
    """The number of kernel objects that differ from the desired state."""

    in_sync: bool
    missing: int
    stale: int


class KeysShape(msgspec.Struct, frozen=True):
    """The gossip keys. ``primary`` is the id of the key that this host encrypts with."""

    primary: str


class BridgePortShape(msgspec.Struct, frozen=True):
    """A port of a LAN bridge.

    ``state`` is "up", "unconfirmed" or "missing". An unconfirmed port is rolled back in ``seconds_left``
    seconds. A missing port's interface does not exist or is not in the bridge.
    """

    name: str
    state: str
    seconds_left: float | None


class BridgeShape(msgspec.Struct, frozen=True):
    """A LAN bridge, as listed by ``meshctl bridge ls``.

    ``state`` is "up", "down" or "missing". ``others`` lists ports that meshd did not add, such as those of
    virtual machines. ``mtu`` is the smallest MTU of its ports, in bytes.
    """

    name: str
    id: str
    state: str
    mac: str
    mtu: int
    ports: list[BridgePortShape]
    others: list[str]
    created: float


class BridgePortAdded(BridgeShape, frozen=True):
    """The response to POST /v1/bridges/ports. ``warnings`` are one-line messages for the operator."""

    warnings: list[str] = []


class LoopShape(msgspec.Struct, frozen=True):
    """How late the daemon's event loop woke up: most recently, and at worst in the last minute."""

    lag_ms: float
    lag_worst_ms: float


class OffloadShape(msgspec.Struct, frozen=True):
    """The checksum offload of an interface that sends overlay packets.

    ``computes`` says whether the ``card`` or the ``kernel`` computes checksums. ``features`` lists the
    enabled offloads, as ``ethtool -k`` names them. ``result`` is the outcome of a test: ``right``, ``wrong``
    or ``untested``. ``detail`` names the peer that was used, or says why there was no test.
    """

    device: str
    driver: str
    computes: str
    features: list[str]
    result: str
    detail: str


class StatusShape(msgspec.Struct, frozen=True):
    """The summary shown by ``meshctl status``.

    Hosts with the same ``digest`` have the same state. ``health`` lists one-line warnings for the operator.
    ``encryption`` is the WireGuard implementation in use, "kernel" or "wireguard-go", and is empty if this
    host is on no encrypted network.
    """

    ready: bool
    host: HostShape
    cluster: ClusterShape
    digest: str
    networks: int
    endpoints: int
    kernel: KernelShape
    keys: KeysShape
    health: list[str]
    version: str
    loop: LoopShape
    offload: list[OffloadShape]
    encryption: str


class DiffShape(msgspec.Struct, frozen=True):
    """The differences between the desired state and the kernel. ``foreign`` does not affect ``in_sync``."""

    in_sync: bool
    missing: list[Finding]
    stale: list[Finding]
    foreign: list[Finding]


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


class VersionShape(msgspec.Struct, frozen=True):
    """The daemon's version."""

    version: str


class ReadyShape(msgspec.Struct, frozen=True):
    """Whether the daemon has started: it has adopted the kernel's state, and the API and gossip run."""

    ready: bool


class RecordShape(msgspec.Struct, frozen=True):
    """A static DNS record."""

    name: str
    addresses: list[str]


class RemovedShape(msgspec.Struct, frozen=True):
    """The result of a removal. ``removed`` is false if the object was already gone."""

    removed: bool


class ReachedShape(msgspec.Struct, frozen=True):
    """The hosts that have not programmed a new endpoint.

    ``silent`` lists live hosts that did not acknowledge it in time. ``away`` lists suspect and failed hosts,
    whose endpoints it cannot reach until their daemon is back.
    """

    silent: list[str]
    away: list[str]


class ForgottenShape(msgspec.Struct, frozen=True):
    """The host that was forgotten, and the hosts that receive its address blocks."""

    id: str
    name: str
    blocks: list[Handed]


class ExpelledShape(ForgottenShape, frozen=True):
    """The result of expelling a host."""

    staying: list[Staying] = []  # the hosts that get the new ring key
    not_upgraded: list[str] = []  # those of them whose version does not enforce rolls
    left_out: list[str] = []  # the other members that need a new token to return


class DrainShape(msgspec.Struct, frozen=True):
    """The result of a drain or undrain. ``endpoints`` is the number of endpoints still on this host."""

    draining: bool
    endpoints: int


class EventShape(msgspec.Struct, frozen=True):
    """An event. ``time`` is in Unix seconds. Each ``kind`` has further fields, which docs/events.md lists."""

    time: float
    kind: str


class EmptyShape(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An empty object."""
