"""A network over hosts in memory (tests/support/world.py) whose blocks are where a test puts them."""

from ipaddress import ip_address

import trio

from meshd.core.state.addresses.grants import grant_to_record
from meshd.core.state.addresses.layout import AddressLayout
from meshd.features.addresses.obtain import AddressRecipient
from meshd.features.networks.networks import get_live_network
from meshd.model import NO_PARENT, Grant, Item, Kind, Network, Subnet, Version
from tests.support.world import World

NET = b"N" * 16
V4, V6 = Subnet("10.1.0.0/24", "10.1.0.1"), Subnet("fd00:1::/64", "fd00:1::1")
SECOND = Subnet("10.2.0.0/24", "10.2.0.1", 256)


def blue(hosts, *subnets, successors=0, granted=True, fakes=None, **fields):
    """Return hosts with a network that is all the first one's. The last ones are its ``successors``."""
    found = World(hosts, **(fakes or {})).hosts
    creator = found[0].me
    item = Item(
        Kind.NETWORK,
        NET,
        Version(0, 0, creator),
        Network("blue", "overlay", subnets or (V4,), 7, 1450, **fields),
    )
    named = tuple(host.me for host in found[hosts - successors :])
    for host in found:
        host.take(item)
        if granted:
            host.take(
                grant_to_record(Grant(NET, 0, AddressLayout.of(item).end, creator, creator, NO_PARENT, named))
            )
    return found


def give(to, start, size):
    """Hand a block on, and tell all hosts."""
    donor, block = to.grants.owner_and_block_at(NET, start)
    item = grant_to_record(Grant(NET, start, size, to.me, donor, block.grant))
    for host in to.world.hosts:
        host.take(item)
    return item


def use(host, *indices):
    """Reserve indices, which only this host knows of."""
    for index in indices:
        host.usage.reserve(NET, index, index.to_bytes(16, "big"))


def recipient(host, letter=b"e", network=NET):
    item = get_live_network(host, network)
    return AddressRecipient(host.features.addresses.ctx, item, AddressLayout.of(item), letter * 16)


def asked(host):
    return [host.host_name(owner) for owner, _ in host.asked]


def owned(host):
    return [(block.start, block.size) for block in host.grants.owned(NET, host.me)]


def packed(*texts):
    return tuple(ip_address(text).packed for text in texts)


async def at_once(*calls):
    """Return the results of coroutines, in the order in which they end."""
    results = []

    async def run(call):
        results.append(await call)

    async with trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(run, call)
    return results
