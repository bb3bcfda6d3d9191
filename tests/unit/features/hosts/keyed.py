"""Hosts in memory with an operator, for tests of tokens, keys and expulsions."""

from msgspec.structs import replace

from meshd.features.hosts import expel
from meshd.features.hosts.ringkeys import KeyringFile
from meshd.model import Address, Item, Kind, Rank, Version
from tests.sim.world import OPERATOR, OPERATORS_KEY
from tests.support.cluster import RING
from tests.support.world import World


def facts(host, other):
    return host.members[other.me].facts


def keyed(folder, hosts=3):
    """Return the hosts of a cluster with an operator. The first keeps its ring in ``folder``."""
    host, *others = World(hosts).hosts
    host.operator = OPERATORS_KEY
    host.hosts = {id_: replace(each, operator=OPERATORS_KEY) for id_, each in host.hosts.items()}
    host.features.hosts.ring_file = KeyringFile(str(folder), RING)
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
