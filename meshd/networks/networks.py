"""Finds and creates networks. state/networks/request.py decides what a new one looks like."""

import functools

import msgspec

from meshd.errors import BadRequest, Conflict, NotFound, Unavailable
from meshd.model import (
    ID_BYTES,
    HostId,
    Item,
    Kind,
    Network,
    NetworkId,
    Version,
    text_first,
    text_id,
)
from meshd.networks import encryption, vxlans
from meshd.plan import desired, recovered
from meshd.plan.host.parents import missing_feature
from meshd.plan.names import NAME_HEX
from meshd.runtime.cluster import Cluster
from meshd.state import lookup
from meshd.state.addresses.allocation import BlockView, blocks_view
from meshd.state.addresses.blocks import deal, genesis
from meshd.state.addresses.grants import GrantBook
from meshd.state.addresses.layout import NETWORKS_KEPT, Layout
from meshd.state.networks.encrypted import OPTION
from meshd.state.networks.lan import LAN_DRIVERS, NAME_MAX_BYTES
from meshd.state.networks.request import (
    ID,
    KIND_OF_DRIVER,
    NetworkRequest,
    plan_network,
    unreadable,
)
from meshd.swim.members import State

KINDS = (Kind.NETWORK, Kind.LOCAL_NETWORK)
DEFAULT_BRIDGE = "bridge"
UNMANAGED = {
    "none": (
        "network none is a namespace without any network: there is nothing to attach to",
        "meshctl run none -- COMMAND starts a process so; attach its namespace to another network at any time",
    ),
    "host": (
        "network host is this host's own namespace: a process is in it from its start or not at all",
        "meshctl run host -- COMMAND starts a process in it; to attach a namespace, name another network",
    ),
}
"""Networks that are only names, and why nothing can be attached to them."""
NO_NETWORK: NetworkId = b""
LATER = "a later version of meshd may have made it: use a host that runs one"
NAME_AGAIN = "meshctl network create NAME, as before and with its --subnet, gives a network its name back"
NAMELESS_MAX = 4  # in one line of an error


def live(cluster: Cluster) -> list[Item]:
    """Return all live networks, the cluster's and this host's own, with the subnets that were added to them. Those that this
    version cannot read are left out (state/networks/request.py, unreadable)."""
    items = (item for kind in KINDS for item in cluster.store.live(kind))
    return [known(cluster, item) for item in items if item.id in cluster.networks]


def count(cluster: Cluster) -> int:
    """Count the networks that people see: the live ones, ``none`` and ``host``."""
    return len(UNMANAGED) + len(cluster.networks)


def known(cluster: Cluster, item: Item) -> Item:
    """Return a live network item with the subnets that were added to it. It is not to be committed."""
    body = cluster.networks.get(item.id)
    return item if body is None or body == item.body else msgspec.structs.replace(item, body=body)


def resolve(cluster: Cluster, name_or_id: str) -> Item:
    """Find a network by shown name or id. Raises NotFound, Conflict, or BadRequest for ``none`` and ``host``."""
    if name_or_id in UNMANAGED:
        raise BadRequest(*UNMANAGED[name_or_id])
    named = cluster.networks.named(name_or_id)
    if named is None and ID.fullmatch(name_or_id):  # which no network is called
        named = bytes.fromhex(name_or_id)
    if named is not None and named in cluster.networks:
        return by_id(cluster, named)
    try:
        return lookup.resolve(name_or_id, live(cluster))
    except NotFound as error:
        item = _unreadable(cluster, name_or_id)
        if item is None and (adopted := [cluster.networks[id_] for id_ in nameless(cluster)]):
            told = text_first(adopted, NAMELESS_MAX, lambda one: f"{one.name} ({one.subnets[0].cidr})")
            raise NotFound(error.what, f"it may be {told}, whose name was lost: {NAME_AGAIN}") from None
        if item is None:
            raise
        why = unreadable(item.id, facts(item))
        raise Conflict(f"network {facts(item).name} cannot be used here: {why}", LATER) from None


def nameless(cluster: Cluster) -> list[NetworkId]:
    """List the networks that were adopted from the kernel and have not got their names back (adopted.py)."""
    return sorted(id_ for id_, network in cluster.networks.items() if network.name == recovered.name(id_))


def _unreadable(cluster: Cluster, name_or_id: str) -> Item | None:
    """Find a live network that this version cannot read."""
    ids = cluster.claims.keys() - cluster.networks.keys()
    items = (item for kind in KINDS for id_ in ids if (item := cluster.store.get(kind, id_)) is not None)
    return next((item for item in items if name_or_id in (facts(item).name, text_id(item.id))), None)


def of_endpoints(cluster: Cluster, name_or_id: str) -> NetworkId:
    """Find the network whose endpoints are meant: NO_NETWORK for ``none`` and ``host``, which have none. One that this version
    cannot read may have some, since a later version ran here. Raises NotFound, Conflict."""
    if name_or_id in UNMANAGED:
        return NO_NETWORK
    try:
        return resolve(cluster, name_or_id).id
    except Conflict:
        item = _unreadable(cluster, name_or_id)
        if item is None:
            raise
        return item.id


def by_id(cluster: Cluster, network_id: NetworkId) -> Item:
    """Return a live network. Raises NotFound."""
    for kind in KINDS:
        item = cluster.store.get(kind, network_id)
        if item is not None and not item.dead and network_id in cluster.networks:
            return known(cluster, item)
    raise NotFound("the network has been removed", "meshctl network ls lists those there are")


def facts(item: Item) -> Network:
    """Return a live network item's body."""
    if not isinstance(item.body, Network):
        raise TypeError("not a live network item")
    return item.body


def mtu(cluster: Cluster, network: Item) -> int:
    """Return the MTU of a network's links, in bytes."""
    return desired.network_mtu(cluster.view(), facts(network))


def check_takes_endpoints(cluster: Cluster, facts: Network) -> None:
    """Refuse a new endpoint where the network is going, where this host may give no address, or is draining. Raises
    Conflict, Unavailable."""
    if facts.removing:
        raise Conflict(f"network {facts.name} is being removed", "choose another network")
    check_gives_addresses(cluster)
    if cluster.draining:
        raise Unavailable("this host is draining and takes no new endpoints", "meshctl undrain")


def check_gives_addresses(cluster: Cluster) -> None:
    """Raise Unavailable where this host may give no address."""
    if cluster.allocation_stopped:
        what = f"no address can be given: {cluster.allocation_stopped}"
        raise Unavailable(what, "meshctl status says more")


def is_local(item: Item) -> bool:
    """Whether the network exists on this host only."""
    return item.kind == Kind.LOCAL_NETWORK


def book_for(cluster: Cluster, item: Item, layout: Layout) -> GrantBook:
    """Return who owns which part of a network's space. A network of this host alone has no grants: all of it is this host's."""
    return _all_mine(item.id, layout.end, cluster.me) if is_local(item) else cluster.grants


@functools.lru_cache(NETWORKS_KEPT)
def _all_mine(network: NetworkId, end: int, me: HostId) -> GrantBook:
    """Return a book in which all of a network up to index ``end`` is this host's. It is not to be changed."""
    book = GrantBook()
    book.add(genesis(network, end, me, ()))
    return book


def blocks(cluster: Cluster, item: Item) -> list[BlockView]:
    """List a network's space with owners and free addresses."""
    layout = Layout.of(item)
    book = book_for(cluster, item, layout)
    return [view for space in layout.spaces for view in blocks_view(space, book, cluster.usage)]


async def create_network(cluster: Cluster, request: NetworkRequest, *, builtin: bool = False) -> Item:
    """Create a network, and with it the grants of an overlay's space. Raises BadRequest, Conflict or Unavailable, with nothing
    changed."""
    async with cluster.locks.planning:
        if cluster.allocation_stopped and not builtin:
            what = f"no network can be made: {cluster.allocation_stopped}"
            raise Unavailable(what, "meshctl status says more")
        network_id = _fresh_id(cluster)
        vnis = (
            await vxlans.taken(cluster, encrypted=OPTION in request.options)
            if request.driver == "overlay"
            else {}
        )
        if request.driver in LAN_DRIVERS:
            kernel = cluster.reconciler.in_kernel_thread
            if not await kernel(cluster.kernel.lan.supports, request.driver):
                raise missing_feature(request.driver)
            name = request.parent or ""
            if len(name) > NAME_MAX_BYTES and (await kernel(cluster.kernel.lan.parent, name)).missing:
                raise BadRequest(
                    f"parent {name[:80]!r} cannot be an interface's name",
                    "1 to 15 characters, or an alternative name that `ip link` shows on this host",
                )
        network = plan_network(
            request, network_id, creator=cluster.me, created_ms=cluster.wall_ms(), networks=cluster.claims,
            hosts=cluster.hosts, pools=cluster.settings.pools, secret=cluster.secret, builtin=builtin, vnis=vnis,
        )  # fmt: skip
        await encryption.check(cluster, network)
        item, *grants = first_records(cluster, network_id, network)
        await cluster.commit([item, *grants])
    if is_local(item) and not builtin:  # the daemon makes its own before the reconciler runs
        await cluster.reconciler.settled()
    return item


def first_records(cluster: Cluster, network_id: NetworkId, network: Network) -> list[Item]:
    """Make the record of a new network, and after it the grants of its space."""
    item = Item(KIND_OF_DRIVER[network.driver], network_id, Version(0, 0, cluster.me), network)
    if is_local(item):
        return [item]
    layout, hosts = Layout.of(item), relied_on(cluster)
    root = genesis(network_id, layout.end, cluster.me, hosts)
    return [item, root, *(grant for space in layout.spaces for grant in deal(root, space, hosts))]


def relied_on(cluster: Cluster) -> list[HostId]:
    """Return the hosts that may be given space or named successors: this one, and those alive that are not suspect. A host that
    has just died is suspect for seconds, and whatever needs its word would wait until it is back. Where all others are suspect
    this host is more likely cut off: then all of them."""
    alive = cluster.alive()
    sure = [host for host in alive if host == cluster.me or cluster.members[host].state != State.SUSPECT]
    return sure if len(sure) > 1 else alive


def _fresh_id(cluster: Cluster) -> NetworkId:
    """Draw an id that gives new device names: these have its beginning."""
    while True:
        network_id = cluster.entropy(ID_BYTES)
        start = network_id[: NAME_HEX // 2]
        if not any(item.id.startswith(start) for kind in KINDS for item in cluster.store.all(kind)):
            return network_id


async def ensure_default_bridge(cluster: Cluster) -> Item:
    """Return this host's ``bridge`` network, made at its first start. Raises Unavailable: no prefix is free."""
    for item in cluster.store.live(Kind.LOCAL_NETWORK):
        if facts(item).name == DEFAULT_BRIDGE:
            return item
    return await create_network(cluster, NetworkRequest(DEFAULT_BRIDGE, "bridge"), builtin=True)
