"""The API's JSON types for networks, and the functions that fill them in."""

import msgspec
from msgspec.structs import asdict

from meshd.core.state.networks import encrypted
from meshd.features.networks import cleartext, moves, networks
from meshd.features.networks.restrictions import restrictions_of
from meshd.model import Item, text_id
from meshd.system.agent.cluster import Cluster


class NetworkShape(msgspec.Struct, frozen=True):
    """A network, as listed by ``meshctl network ls``.

    ``state`` is "up", or "removing" if the network was removed but still has endpoints. ``retired`` lists the
    subnets that give out no more addresses. They are also in ``subnets`` for as long as they are in use.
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
    retired: list[str] = []


class BlockShape(msgspec.Struct, frozen=True):
    """A block of a network's addresses.

    ``owner`` is the name of the host that owns it, or null if the block was granted twice and no host may use
    it. ``free`` is the number of free addresses in it.
    """

    block: str
    owner: str | None
    free: int


class NetworkDetail(NetworkShape, frozen=True):
    """A network, as shown by ``meshctl network inspect``.

    ``created`` is in Unix seconds. ``heirs`` lists the hosts that inherit a forgotten host's addresses if all
    earlier owners of those addresses are forgotten too. ``warnings`` is present only in a response that
    creates or updates a network, and only if there are any.

    ``clear_text`` says why an overlay is not encrypted: "chosen" by the user, or "default". It is "ending"
    until all hosts have confirmed a later encryption, and otherwise empty. ``excluded_hosts`` cannot use
    the network, because its clear text would cross the internet. ``remaining`` lists what still has an
    address in a retired subnet. ``restrictions`` lists which of "encryption", "policy" and "services" keep
    the network when its project or its Docker network is removed.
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
    clear_text: str = ""
    excluded_hosts: list[str] = []
    remaining: list[moves.RemainingShape] = []
    restrictions: list[str] = []
    warnings: list[str] | msgspec.UnsetType = msgspec.UNSET


def all_networks(cluster: Cluster) -> list[NetworkShape]:
    """List all networks: ``none`` and ``host`` first, then the rest by name."""
    fixed = [_unmanaged_network_summary(name) for name in networks.UNMANAGED]
    found = [_network_summary(cluster, item) for item in networks.live(cluster)]
    return fixed + sorted(found, key=lambda shape: shape.name)


def network_detail_by_name(cluster: Cluster, name_or_id: str) -> NetworkDetail:
    """Describe a network in detail, given its name or id. Raises NotFound, Conflict."""
    if name_or_id in networks.UNMANAGED:
        return NetworkDetail(**asdict(_unmanaged_network_summary(name_or_id)))
    return network_detail(cluster, networks.find_by_name_or_id(cluster, name_or_id))


def network_detail(cluster: Cluster, item: Item) -> NetworkDetail:
    """Describe a network in detail."""
    body = networks.settings_from_record(item)
    gone = cluster.gone()
    blocks = [
        BlockShape(found.block, None if found.owner is None else cluster.host_name(found.owner), found.free)
        for found in networks.list_address_blocks(cluster, item)
    ]
    return NetworkDetail(
        **asdict(_network_summary(cluster, item)),
        creator=cluster.host_name(body.creator),
        created=body.created_ms / 1000,
        ip_range=list(body.ip_range),
        exclude=list(body.exclude),
        options=dict(body.options),
        labels=dict(body.labels),
        blocks=blocks,
        host_access=body.host_access,
        broadcast=body.broadcast,
        heirs=[cluster.host_name(host) for host in cluster.grants.successors(item.id) if host not in gone],
        clear_text=encrypted.BY_DEFAULT if encrypted.is_plain_by_default(body) else body.clear_text,
        excluded_hosts=sorted(map(cluster.host_name, cleartext.excluded_hosts(cluster, body))),
        remaining=moves.remaining(cluster, item.id),
        restrictions=sorted(restrictions_of(cluster, item.id)),
    )


def _unmanaged_network_summary(name: str) -> NetworkShape:
    return NetworkShape(name, "", name, "host", 0, [], [], 0, name == "none", 0, "up")


def _network_summary(cluster: Cluster, item: Item) -> NetworkShape:
    body = networks.settings_from_record(item)
    return NetworkShape(
        cluster.networks.display_name(item.id) or body.name,
        text_id(item.id),
        body.driver,
        "host" if networks.is_host_local(item) else "global",
        body.vni,
        [subnet.cidr for subnet in body.subnets],
        [subnet.gateway for subnet in body.subnets],
        networks.mtu(cluster, item),
        body.internal,
        cluster.endpoints.count_by_host(item.id).total(),
        "removing" if body.removing else "up",
        [subnet.cidr for subnet in body.retired],
    )
