"""Creates an object on hosts in memory (world.py) and removes it again. ``number`` gives it a new name."""

import hashlib

from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import Netns
from meshd.features.hosts import forget
from meshd.features.networks import networks
from meshd.features.networks.removal import remove_network
from meshd.features.services import manage
from meshd.features.services.model.spec import ServiceRequest
from meshd.model import Client, HostFacts, Item, Kind, MemberFacts, Rank, Version
from tests.support.attaching import ask, made
from tests.support.world import attach


def _id(text):
    return hashlib.blake2b(text.encode(), digest_size=16).digest()


async def fill(host, name):
    """Give a network a service, an isolation and a rule."""
    await manage.create(host.features.services.ctx, ServiceRequest(name, "web", ("80",)))
    editor = host.features.policy.editor
    await editor.isolate(name, "*", ingress=True, egress=False, audit=False)
    await editor.allow(name, "web", "db", ["5432"])


async def visit(host, name):
    """Attach a container to a network, and detach it."""
    attached = await attach(host, ask(name))
    await detach(host.features.endpoints.ctx, attached.id)


async def network(world, number, driver="overlay"):
    """Create a network with a service, a policy and containers, and remove it."""
    one, name = world.hosts[0], f"net{number}"
    await made(one, name, driver, f"10.{100 + number // 256}.{number % 256}.0/24")
    await fill(one, name)
    for each in world.hosts if driver == "overlay" else [one]:
        await visit(each, name)
    await remove_network(one, name)


async def client(world, number):
    """Add a WireGuard client to the network blue, attach it as the helper would, and remove it."""
    one, id_ = world.hosts[0], _id(f"client{number}")
    ctx = one.features.clients.part.get()
    record = Client(networks.find_by_name_or_id(one, "blue").id, one.me, f"laptop{number}", id_ * 2, 17950)
    await one.writer.commit([ctx.table.item(id_, record)])
    await ctx.keeper.attach(id_, Netns(100 + number))
    await ctx.keeper.remove([id_])
    await one.writer.garbage_collect_tombstones()


async def host(world, number):
    """Let a host join and fail, and forget it."""
    one, name = world.hosts[0], f"spot{number}"
    id_, address = _id(name), bytes([198, 18, number // 256, number % 256])
    facts = MemberFacts(name, address, 7947, id_, key=id_ * 2, signer=id_ * 2)
    world.spread(one, Item(Kind.MEMBER, id_, Version(1, Rank.ALIVE, id_), facts))
    world.spread(one, Item(Kind.HOST, id_, Version(0, 0, id_), HostFacts(name, address, 4789, 1500)))
    world.spread(one, Item(Kind.MEMBER, id_, Version(1, Rank.FAILED, id_), facts))
    await forget.forget(one, forget.ForgetRequest(name, fenced=True))
