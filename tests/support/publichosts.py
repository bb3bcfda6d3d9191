"""Gives hosts in memory other addresses, such as public ones, and lists the ports that they open."""

from ipaddress import ip_address

from msgspec.structs import replace

from meshd.model import Item, Kind, Rank, Version

PUBLIC = "192.0.3.1"


def move_to(host, address, *, hidden=False, joined_after_upgrade=True):
    """Change a host's address in its own records, and in those that the other hosts have."""
    packed = ip_address(address).packed
    before = host.store.get(Kind.HOST, host.me)
    facts = replace(before.body, vtep=packed, avoids_clear_text=joined_after_upgrade)
    host.set_own_vtep(packed)
    for each in host.world.hosts:
        each.knows(host.me, Rank.ALIVE, replace(each.members[host.me].facts, address=packed, hidden=hidden))
        each.take(Item(Kind.HOST, host.me, Version(0, before.version.counter + 1, host.me), facts))


async def open_host_ports(host):
    """Return the services' ports that a host forwards."""
    services = host.features.services
    await services.data_plane.settled()
    forwarded = services.data_plane.balancer.publishing.forwarded
    return {each.called() for id_ in services.service_table for each in forwarded(id_)}
