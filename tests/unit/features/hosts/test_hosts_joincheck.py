"""What a new host concludes from the members' answers, before it sends any record."""

import pytest
from msgspec.structs import replace

from meshd.features.hosts import admission_checks
from meshd.features.hosts.joincheck import allows_first_sync
from meshd.model import Address, Forgotten, Item, Kind, MemberFacts, Rank, Version
from tests.support.world import World

OWN, PUBLIC = bytes((192, 0, 2, 1)), bytes((203, 0, 113, 7))


class Members:
    """Stands for the streams of host1, which has not joined yet. The first member is its seed."""

    def __init__(self):
        (self.host,) = World(1).hosts
        self.host.node.use_seeds([Address("198.51.100.1", 7947)])
        self.host.peers.streams = self
        self.items, self.seen = {}, {}

    def add(self, name, sees, rank=Rank.ALIVE, *, old=False, hidden=False):
        id_, address = name.encode().ljust(16), bytes((198, 51, 100, len(self.seen) + 1))
        facts = MemberFacts(name, address, 7947, id_, features=() if old else ("nat",), hidden=hidden)
        self.items[id_], self.seen[id_] = Item(Kind.MEMBER, id_, Version(1, rank, id_), facts), sees
        return id_

    async def ask_address(self, peer, _):
        if self.seen[peer] is None:
            raise ConnectionRefusedError
        return self.seen[peer], self.items[peer].body

    async def read_records(self, *_):
        return [*self.items.values()]

    async def outcome(self):
        host = self.host
        if await allows_first_sync(host, next(iter(self.seen)), host.node.hello_schedule.seeds[0]):
            assert not host.alarms
            return "hidden" if host.members[host.me].facts.hidden else "ordinary"
        return admission_checks.join_refusal(host).error


@pytest.fixture
def members():
    return Members()


@pytest.mark.parametrize("seen", [OWN, b"", None])
async def test_a_host_that_no_one_sees_behind_nat_joins_older_members(members, autojump_clock, seen):
    members.add("old", seen, old=True)
    assert await members.outcome() == "ordinary"


@pytest.mark.parametrize(("seen", "outcome"), [(PUBLIC, "hidden"), (OWN, "ordinary")])
async def test_a_hidden_seed_on_the_same_lan_is_not_the_last_word(members, autojump_clock, seen, outcome):
    members.add("neighbour", OWN, hidden=True)
    members.add("silent", None)
    members.add("server", seen)
    assert await members.outcome() == outcome


async def test_older_members_are_named_until_they_are_gone(members, autojump_clock):
    seed = members.add("server", PUBLIC)
    members.add("left", None, Rank.LEFT, old=True)
    off = members.add("off", None, Rank.FAILED, old=True)
    assert "meshd on off (unreachable) is too old" in await members.outcome()
    members.seen[seed] = None
    assert "too old" in await members.outcome(), "a failed connection lifts no refusal"
    members.seen[seed] = PUBLIC
    members.items["forgotten"] = Item(Kind.FORGOTTEN, off, Version(0, 1, seed), Forgotten("off", "server", 1))
    assert await members.outcome() == "hidden"


async def test_a_host_that_advertises_an_address_is_not_refused(members, autojump_clock):
    members.add("old", PUBLIC, old=True)
    settings = members.host.settings
    members.host.settings = replace(settings, gossip=replace(settings.gossip, advertise="192.0.2.99"))
    assert await members.outcome() == "ordinary"
