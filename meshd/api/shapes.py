"""The JSON that users rely on; api/views.py fills it. Ids are lower-case hex, times in seconds or ``_ms``, and what was not
measured is null.
"""

import msgspec

from meshd.hosts.expel import Staying
from meshd.hosts.leave import Handed
from meshd.plan.objects import Finding
from meshd.plan.ways import Way


class MemberShape(msgspec.Struct, frozen=True):
    """One host as this one sees it. ``last_seen_s``: ago. ``path_mtu``: bytes of an IP packet that the path there carries.
    ``gone``: it was forgotten, or left a while ago."""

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
    """A line of ``network ls``. ``state``: "up", or "removing" while its last endpoints go."""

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
    """A part of a network's space, its owner's name (null: quarantined) and how many addresses in it are free."""

    block: str
    owner: str | None
    free: int


class NetworkDetail(NetworkShape, frozen=True):
    """``network inspect``. ``created``: unix seconds. ``heirs``: hosts that get the addresses of forgotten ones, where those
    that gave the addresses out are forgotten too."""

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
    """``host``: a name, which two hosts may share. ``state``: "up"; or "stale" while its host is failed or its device is gone
    with a network card, and then ``why`` says more. Only its own host knows the rest: ``runtime`` asked for it ("docker", "" for
    meshctl) and calls it ``runtime_id``; ``allow`` is what it may send that its network does not allow all."""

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
    """A route that the caller sets. ``dst``: a prefix, or "default" for the family of ``via``. ``via`` null: the device itself
    reaches it."""

    dst: str
    via: str | None


class PlumbShape(msgspec.Struct, frozen=True):
    """What the caller does in the namespace: take ``link`` there, call it ``ifname``, and so on. ``existing``: the endpoint was
    attached before, and where ``link`` is gone from the host's namespace all is done already. ``warnings``: for people.
    ``ways``: the ways out for each address there, to be set where there is more than one (plan/ways.py). ``name_server``:
    what its resolver should ask first, as it does not reach the site's; "" where it does."""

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
    link_local: str = ""  # added like ``addresses``, so that it need not wait for duplicate address detection


class AttachedShape(EndpointShape, frozen=True):
    """The answer to POST /v1/endpoints."""

    plumb: PlumbShape


class HostShape(msgspec.Struct, frozen=True):
    """This host; ``address`` is where its gossip is. ``draining``: it takes no new endpoints."""

    id: str
    name: str
    address: str
    draining: bool


class ClusterShape(msgspec.Struct, frozen=True):
    """How many members are in which state."""

    id: str
    alive: int
    suspect: int
    failed: int
    left: int


class KernelShape(msgspec.Struct, frozen=True):
    """Desired against actual, in numbers."""

    in_sync: bool
    missing: int
    stale: int


class KeysShape(msgspec.Struct, frozen=True):
    """``primary``: the id of the key that this host seals with."""

    primary: str


class BridgePortShape(msgspec.Struct, frozen=True):
    """``state``: "up"; "unconfirmed", and then it leaves the bridge again in ``seconds_left``; or "missing" while the
    device is not there or no port."""

    name: str
    state: str
    seconds_left: float | None


class BridgeShape(msgspec.Struct, frozen=True):
    """A line of ``bridge ls``. ``state``: "up", "down" or "missing"; ``others``: ports that meshd was not asked for,
    such as virtual machines'. ``mtu``: bytes, its ports' smallest."""

    name: str
    id: str
    state: str
    mac: str
    mtu: int
    ports: list[BridgePortShape]
    others: list[str]
    created: float


class BridgePortAdded(BridgeShape, frozen=True):
    """The answer to POST /v1/bridges/ports. ``warnings``: what an operator should see to, a line each."""

    warnings: list[str] = []


class LoopShape(msgspec.Struct, frozen=True):
    """How late the daemon's loop woke: the last time, and at worst within a minute."""

    lag_ms: float
    lag_worst_ms: float


class OffloadShape(msgspec.Struct, frozen=True):
    """A device that overlay packets leave by. ``computes``: whether the ``card`` or the ``kernel`` computes checksums.
    ``features``: those that are on, as ``ethtool -k`` calls them. ``result`` of trying it: ``right``, ``wrong`` or ``untested``;
    ``detail``: with whom, or why not."""

    device: str
    driver: str
    computes: str
    features: list[str]
    result: str
    detail: str


class StatusShape(msgspec.Struct, frozen=True):
    """``status``. Equal digests mean equal state; ``health``: what an operator should see to, a line each.
    ``encryption``: whose WireGuard encrypts networks that are on this host, "kernel" or "wireguard-go"; "" where none is."""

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
    """``diff``: desired against kernel; ``foreign`` does not count."""

    in_sync: bool
    missing: list[Finding]
    stale: list[Finding]
    foreign: list[Finding]


class TokenShape(msgspec.Struct, frozen=True):
    """What a new host joins with. ``key`` is ``KEYID:BASE64``; ``v6``: the cluster's v6 pools, if set. ``operator``,
    ``secret``: as in storage/founding.py."""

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
    """The API answers, the kernel has been read and adopted, and gossip runs."""

    ready: bool


class RecordShape(msgspec.Struct, frozen=True):
    """A name that was given to addresses by hand."""

    name: str
    addresses: list[str]


class RemovedShape(msgspec.Struct, frozen=True):
    """``removed`` False: it was gone already."""

    removed: bool


class ReachedShape(msgspec.Struct, frozen=True):
    """``silent``: hosts that have not said in time that their kernels know the endpoint. ``away``: suspect and failed ones, whose
    endpoints it does not reach before their daemon is back."""

    silent: list[str]
    away: list[str]


class ForgottenShape(msgspec.Struct, frozen=True):
    """The answer to forget: the host, and who gets its addresses."""

    id: str
    name: str
    blocks: list[Handed]


class ExpelledShape(ForgottenShape, frozen=True):
    """The answer to expel."""

    staying: list[Staying] = []  # the hosts that get the new ring key
    not_upgraded: list[str] = []  # those of them whose version does not enforce rolls
    left_out: list[str] = []  # the other members that need a new token to return


class DrainShape(msgspec.Struct, frozen=True):
    """The answer to drain and undrain. ``endpoints``: how many are still on this host."""

    draining: bool
    endpoints: int


class EventShape(msgspec.Struct, frozen=True):
    """An event. ``time`` is in Unix seconds. Each ``kind`` has further fields, which docs/events.md lists."""

    time: float
    kind: str


class EmptyShape(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Nothing to say, and nothing to ask."""
