"""Adds a client on this host, and describes the WireGuard settings that the client needs."""

import base64
import socket
from collections.abc import Iterable
from contextlib import suppress
from typing import Annotated

import msgspec
import trio

from meshd import shell
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.plan.publish import PublishedPortRange
from meshd.core.plan.reserved_numbers import CLIENT_PORTS
from meshd.core.state import labels
from meshd.core.wire import hostkeys
from meshd.errors import BadRequest, Conflict, KernelError, Unavailable
from meshd.features.clients import firewall
from meshd.features.clients.context import ClientContext
from meshd.features.clients.listing import PENDING, ClientShape, describe, list_all
from meshd.features.clients.records import ClientId
from meshd.features.endpoints import hostguard
from meshd.features.endpoints.request import EndpointName
from meshd.features.networks import encryption, networks
from meshd.model import ID_BYTES, Address, Client, Endpoint, Item, Network, Port
from meshd.system.agent.tables import Tables

CLIENTS_MAX = len(CLIENT_PORTS)  # per host
MTU = 1280  # IPv6's minimum; with WireGuard's headers it fits nearly every mobile and home network


class ClientRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /v1/clients.

    ``public_key`` is the client's WireGuard key, in base64. ``port`` is the UDP port on this host to which
    the client connects; by default, it is the first free one from 17950.
    """

    network: Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
    name: EndpointName
    public_key: Annotated[str, msgspec.Meta(max_length=255)]
    port: Port | None = None
    labels: dict[str, str] = {}


class SettingsShape(msgspec.Struct, frozen=True):
    """A client, and the values for its WireGuard configuration.

    ``server_key`` and ``server_address`` are this host's public key and address. ``subnets`` are the
    destinations to route through the tunnel. ``internal`` is true if ``dns`` resolves only cluster names.
    ``behind_nat`` is true if other hosts see this one at another address than ``server_address``.
    ``warnings`` says what may keep the client from working as expected.
    """

    client: ClientShape
    server_key: str
    server_address: str
    subnets: list[str]
    dns: str
    mtu: int
    internal: bool
    behind_nat: bool
    warnings: list[str]


async def add(ctx: ClientContext, request: ClientRequest) -> tuple[SettingsShape, bool]:
    """Add a client unless an identical one exists. Return its settings, and whether it is new.

    Raises BadRequest, NotFound, Conflict or Unavailable, in which case no client was added.
    """
    cluster = ctx.cluster
    table = ctx.table
    keeper = ctx.keeper
    key = parse_key(request.public_key)
    wanted_labels = labels.from_mapping(request.labels)
    listed = await list_all(ctx)  # unlike the endpoint records, this includes clients that are down
    async with keeper.lock:
        network = networks.find_by_name_or_id(cluster, request.network)
        check_supports_clients(networks.settings_from_record(network))
        existing = _find_identical_client(ctx, network, request, key, listed)
        id_ = existing or cluster.entropy(ID_BYTES)
        new = existing is None
        if new:
            check_hosts_can_refuse(
                cluster, (cluster.endpoints[each] for each in cluster.endpoints.on(network.id))
            )
            networks.check_takes_endpoints(cluster, networks.settings_from_record(network))
            port = await choose_port(ctx, request.port)
            client = Client(network.id, cluster.me, request.name, key, port, (), wanted_labels, keeper.stamp)
            await cluster.writer.commit([table.item(id_, client)])
        elif table[id_].stamp != keeper.stamp:  # the operator confirms a restored client
            confirmed = msgspec.structs.replace(table[id_], stamp=keeper.stamp)
            await cluster.writer.commit([table.item(id_, confirmed)])
        client = table[id_]
    try:
        warnings = await _new_client_warnings(ctx, client, networks.settings_from_record(network))
        await keeper.sync(handshakes=True)
        if id_ not in table or network.id not in cluster.networks:
            raise Conflict(f"client {request.name} or its network was removed in the meantime")
        if (served := keeper.served.get(id_, PENDING)).problem:
            raise Unavailable(
                f"client {request.name} cannot connect: {served.problem}", served.hint, unchanged=True
            )
    except BaseException:
        with trio.CancelScope(shield=True):
            async with keeper.lock:
                await keeper.remove([id_] if new and id_ in table else [])
        raise
    return wireguard_settings(ctx, id_, warnings), new


def parse_key(text: str) -> bytes:
    """Decode a public key. The error does not quote it, because it may be a private key."""
    try:
        key = base64.b64decode(text, validate=True)
        hostkeys.derive_pairwise_key(
            bytes(range(32)), key, (b"", b"")
        )  # also rejects keys that yield no shared secret
    except ValueError:
        hint = "it has 44 characters, as printed by: wg pubkey"
        raise BadRequest("public_key: not a WireGuard public key", hint, unchanged=True) from None
    return key


def check_supports_clients(facts: Network) -> None:
    """Raise BadRequest unless a network can confine clients."""
    if facts.driver != "overlay":
        what = f"network {facts.name} has the driver {facts.driver}, but clients need an overlay network"
        raise BadRequest(what, "create one with: meshctl network create NAME", unchanged=True)
    if facts.host_access:
        what = f"hosts have addresses on network {facts.name}, so a client would reach the hosts themselves"
        raise BadRequest(what, "use a network without --host-access and --kubernetes", unchanged=True)


def check_hosts_can_refuse(tables: Tables, endpoints: Iterable[Endpoint]) -> None:
    """Raise Conflict if one of a network's endpoints is that of a host that runs 0.2.2314 or earlier."""
    for each in endpoints:
        if kind_of(each) is not EndpointKind.HOST:
            continue
        member = tables.members.get(each.host)
        if member is None or hostguard.CAPABILITY not in member.facts.features:
            network = tables.network_name(each.network)
            host = tables.host_name(each.host)
            raise Conflict(
                f"{host} is attached to network {network}, and its version of meshd cannot share a network "
                f"with clients",
                f"upgrade meshd on {host}; or there, run: {shell.meshctl('detach', network, '--host')}",
                unchanged=True,
            )


def _find_identical_client(
    ctx: ClientContext, network: Item, request: ClientRequest, key: bytes, listed: Iterable[ClientShape]
) -> ClientId | None:
    """Return the client that the request repeats, or None. Raises Conflict if the name is otherwise taken."""
    cluster = ctx.cluster
    name = request.name.lower()
    network_name = networks.settings_from_record(network).name
    taken = f"network {network_name} already has"
    rename = "choose another name"
    replace = f"{rename}, or first run: {shell.meshctl('client', 'rm', network_name, request.name)}"
    for id_, client in ctx.table.items():
        if (client.network, client.name.lower()) == (network.id, name):
            asked = (key, request.port or client.port, labels.from_mapping(request.labels) or client.labels)
            if asked == (client.public_key, client.port, client.labels):
                return id_
            what = f"{taken} a client {client.name}"
            if key == client.public_key:
                what += ", with another port or other labels"
            else:
                own_key = base64.b64encode(client.public_key).decode()
                reprint = f"to print its file without the private key, pass --public-key {own_key}"
                replace = f"{reprint}; otherwise {replace}"
            raise Conflict(what, replace, unchanged=True)
    for each in listed:
        if (each.network, each.name.lower()) == (network_name, name):
            raise Conflict(f"{taken} a client {each.name}, on {each.host}", replace, unchanged=True)
    check_name_unused(
        cluster,
        network_name,
        request.name,
        (cluster.endpoints[id_] for id_ in cluster.endpoints.on(network.id)),
    )
    return None


def check_name_unused(tables: Tables, network: str, name: str, endpoints: Iterable[Endpoint]) -> None:
    """Raise Conflict if one of a network's endpoints has a new client's name."""
    for other in endpoints:
        if name.lower() in map(str.lower, (other.name, *other.aliases)):
            what = f"network {network} already has an endpoint {name}, on {tables.host_name(other.host)}"
            raise Conflict(what, "choose another name", unchanged=True)


async def choose_port(ctx: ClientContext, asked: int | None) -> int:
    """Return ``asked``, or the first free port of CLIENT_PORTS. Raises Conflict if it is in use."""
    cluster = ctx.cluster
    if len(ctx.table) >= CLIENTS_MAX:
        what = f"this host already has {CLIENTS_MAX} clients, which is the limit"
        raise Conflict(what, "add the client on another host", unchanged=True)
    listeners = await cluster.reconciler.in_kernel_thread(cluster.kernel.listeners)
    taken = {each.port for each in listeners if each.protocol == socket.IPPROTO_UDP}
    taken |= {client.port for client in ctx.table.values()}
    taken |= {cluster.settings.vxlan.port, cluster.settings.wireguard.port}  # bound only while in use
    for port in [asked] if asked else CLIENT_PORTS:
        wanted = PublishedPortRange(0, None, port, port, 1, socket.IPPROTO_UDP)
        if port not in taken and not [*cluster.published.clashing(wanted), *ctx.served.clashing(wanted)]:
            return port
    ports = f"port {asked}" if asked else f"every port from {CLIENT_PORTS[0]} to {CLIENT_PORTS[-1]}"
    raise Conflict(f"UDP {ports} of this host is in use", "choose another with --port", unchanged=True)


async def _new_client_warnings(ctx: ClientContext, client: Client, network: Network) -> list[str]:
    found = [*encryption.plain_overlay_warnings(ctx.cluster, client.network, network)]
    for each in ctx.served.services.values():
        if (each.network, each.name) == (client.network, client.name.lower()):
            effect = "the name leads to the service" if each.selector else "the client may become its backend"
            found.append(f"network {network.name} also has a service {each.name}, so {effect}")
    with suppress(KernelError):  # the periodic check logs the error
        found += await firewall.blocked_port_warnings(ctx.cluster, client)
    return found


def wireguard_settings(ctx: ClientContext, id_: ClientId, warnings: list[str]) -> SettingsShape:
    """Return the values for the file of a client that is attached."""
    cluster = ctx.cluster
    client = ctx.table[id_]
    network = cluster.networks[client.network]
    me = cluster.members[cluster.me].facts
    families = {len(ip) == 16 for ip in client.ips}
    subnets = [each for each in network.subnets if (":" in each.cidr) in families]
    return SettingsShape(
        client=describe(ctx, id_),
        server_key=base64.b64encode(hostkeys.public_key(ctx.keeper.private_key(id_))).decode(),
        server_address=Address.unpack(me.address, me.port).host,
        subnets=[each.cidr for each in subnets],
        dns=min(subnets, key=lambda each: (each in network.retired, ":" in each.cidr)).gateway,
        mtu=min(MTU, networks.mtu(cluster, networks.get_live_network(cluster, client.network))),
        internal=network.internal,
        behind_nat=me.hidden,
        warnings=warnings,
    )
