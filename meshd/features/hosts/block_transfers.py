"""Prepares and describes the transfer of a host's address blocks, for `leave`, `forget` and takeovers."""

from collections.abc import Collection, Iterable

import msgspec

from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.addresses.singles import pseudo_network_id
from meshd.core.swim.members import State
from meshd.features.addresses.split import network_creator, write_root_grant
from meshd.model import Grant, HostId, Item, Kind, text_id
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables


class Handed(msgspec.Struct, frozen=True):
    """An address block that is transferred to another host.

    ``away`` is "failed" or "left" if the new owner is not running, and otherwise empty.
    """

    network: str
    block: str
    to: str
    away: str = ""


async def write_root_grants(cluster: Cluster, creators: Collection[HostId]) -> None:
    """Write the initial grant of single addresses for each network that one of ``creators`` created.

    Single addresses are allocated on their own, not as an IPv4 and IPv6 pair (state/addresses/singles.py). A
    network's creator initially owns them all without a grant, but a successor can inherit only addresses that
    a grant records.
    """
    if not creators:
        return
    for item in list(cluster.store.live(Kind.NETWORK)):
        if network_creator(cluster, item.id) in creators:
            await write_root_grant(cluster, item.id)


def grant_network_ids(tables: Tables) -> list[bytes]:
    """Return the ids under which grants are filed.

    Each network has two: its own id for address blocks, and a derived id for addresses that are owned singly
    (state/addresses/singles.py).
    """
    return [id_ for item in tables.store.live(Kind.NETWORK) for id_ in (item.id, pseudo_network_id(item.id))]


def describe_grants(tables: Tables, grants: Iterable[Grant]) -> list[Handed]:
    """Describe grants for the operator, as address ranges. Adjacent grants to the same host are merged.

    Grants of individually owned addresses (state/addresses/singles.py) are left out.
    """
    merged: list[Grant] = []
    singles = {pseudo_network_id(item.id) for item in tables.store.live(Kind.NETWORK)}
    for grant in grants:
        if grant.network in singles:
            continue
        last = merged[-1] if merged else None
        begins = (grant.network, grant.start, grant.owner)
        if last is not None and (last.network, last.start + last.size, last.owner) == begins:
            merged[-1] = msgspec.structs.replace(last, size=last.size + grant.size)
        else:
            merged.append(grant)
    return [_describe_grant(tables, grant) for grant in merged]


def _describe_grant(tables: Tables, grant: Grant) -> Handed:
    network = tables.store.get(Kind.NETWORK, grant.network)
    name = text_id(grant.network)
    block = f"{grant.size} addresses"
    if network is not None and (facts := tables.networks.get(grant.network)) is not None:
        name = facts.name
        space = AddressLayout.of(msgspec.structs.replace(network, body=facts)).index_space_containing(
            grant.start
        )
        if space is not None:
            last = grant.start + grant.size - 1
            block = f"{space.text(grant.start)} to {space.text(last)}" if grant.size > 1 else space.text(last)
    successor = tables.members.get(grant.owner)
    away = successor.state if successor is not None and successor.state in (State.FAILED, State.LEFT) else ""
    return Handed(name, block, tables.host_name(grant.owner), away)


def grant_body(item: Item) -> Grant:
    """Return the grant in a record. Raises TypeError for any other kind of record."""
    if not isinstance(item.body, Grant):
        raise TypeError("not a grant")
    return item.body
