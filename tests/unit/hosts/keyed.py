"""A fake cluster around a real Node, for the commands whose rules are in the core: tokens, keys and
expulsions."""

from random import Random

from msgspec.structs import replace

from meshd.hosts import expel
from meshd.hosts.ringkeys import RingFile
from meshd.model import Address, Item, Kind, Rank, Version
from meshd.node import Node, Trust
from meshd.wire.hostkeys import public_key
from meshd.wire.proofs import Signer
from tests.sim.world import OPERATOR, OPERATORS_KEY
from tests.unit.fake_cluster import RING, World


def facts(host, other):
    secret = other.me * 2
    return replace(host.members[other.me].facts, key=public_key(secret), signer=Signer(secret).public)


def keyed(folder, hosts=3):
    """Return the hosts of a cluster with an operator. The first has a Node and keeps its ring in
    ``folder``."""
    host, *others = World(hosts).hosts
    host.operator, host.former_operators, host.started_at = OPERATORS_KEY, (), host.now()
    for other in others:
        host.store.merge(Item(Kind.MEMBER, other.me, Version(1, Rank.ALIVE, other.me), facts(host, other)))
    host.hosts = {id_: replace(each, operator=OPERATORS_KEY) for id_, each in host.hosts.items()}
    host.node = node = Node(
        me=host.me, facts=facts(host, host), incarnation=1, store=host.store, keyring=RING,
        entropy=host.entropy,
        trust=Trust(host.me * 2, host.cluster_id, lambda: (host.operator,
        *host.former_operators)), rng=Random(0),
        now=host.now(), wall_offset_s=0.0,
    )  # fmt: skip
    host.members, host.ring_file, take = node.swim.members, RingFile(str(folder), RING), host.take

    def take_through_node(item):
        if item.kind in (Kind.NETWORK, Kind.GRANT):
            return take(item)
        node.put([item], host.now())
        host.forgotten = {each.id: each.body for each in host.store.all(Kind.FORGOTTEN)}
        return None

    async def obey(key, former=()):
        host.operator, host.former_operators = key, former

    host.take, host.obey = take_through_node, obey
    return host, *others


def signed(draft, **changes):
    """Return the request that meshctl makes of a draft."""
    signature, of_roll = (OPERATOR.sign(bytes.fromhex(text)).hex() for text in (draft.text, draft.roll_text))
    request = expel.ExpelRequest(draft.id, draft.number, signature, False, draft.roll, of_roll)
    return replace(request, **changes)


def know(host, name, id_, rank=Rank.ALIVE, at="192.0.2.99", **changes):
    """Make ``host`` know one more member."""
    body = replace(facts(host, host), name=name, session=id_, address=Address(at, 0).packed, **changes)
    host.take(Item(Kind.MEMBER, id_, Version(1, rank, id_), body))
