"""In whatever way and order hosts go, no address ever has two owners, and in the end each has one.

Hosts die in groups, leave and return, and are forgotten or expelled on both sides of partitions. Some choose heirs
by the released rule. Each runs its periodic jobs at random, so it may act on a comparison from long before."""

from collections import Counter

import pytest
from addressing import NET, SPACE, Addressing, forget
from world import cluster

from meshd.core.node import Node, takeover
from meshd.core.state.addresses.grants import grant_to_record
from meshd.core.state.addresses.successors import line_of_succession
from meshd.model import Grant, Kind

STEPS = 80
RUNNING_MAX = 5


class History:
    def __init__(self, seed, hosts=5):
        self.world = cluster(seed, hosts)
        self.random = self.world.random
        self.addresses = Addressing(self.world, self.world.hosts[0])
        self.addresses.released = {host for host in self.world.hosts if self.random.random() < 0.3}
        self.dead = []
        self.left = []
        self.done = []
        self.world.run(1)

    def run(self):
        choices = [
            self.attach, self.join, self.join, self.partition, self.heal, self.heal, self.lose_the_heirs, self.die,
            self.forget, self.forget, self.expel, self.leave, self.rejoin, self.compare, self.addresses.keep_house,
            self.addresses.appoint_successors, self.act_apart, self.forget_on_both_sides,
        ]  # fmt: skip
        for _ in range(STEPS):
            step = self.random.choice(choices)
            host = self.random.choice(self.world.running())
            self.done.append(f"{step.__name__} {host.n}")
            step(host)
            self.check()
            self.world.run(self.random.choice((0.001, 0.3, 2)))
        self.recover()

    def require(self, holds, what):
        assert holds, f"seed {self.world.seed}: {what}; after: {', '.join(self.done)}"

    def owners(self):
        """Count, for each index, the running hosts that take it for their own."""
        blocks = [
            each for host in self.world.running() for each in self.addresses.book(host).owned(NET, host.id)
        ]
        return Counter(index for block in blocks for index in range(block.start, block.end))

    def check(self):
        self.require(max(self.owners().values(), default=0) < 2, "duplicate: an address has two owners")
        self.require(not self.addresses.duplicates(), "duplicate: an address is assigned twice")

    def recover(self):
        """Do what `status` advises: upgrade, and forget the dead hosts and those that left with addresses."""
        self.heal(None)
        self.addresses.released.clear()
        host = self.world.running()[0]
        self.dead += [each for each in self.left if self.addresses.book(host).owned(NET, each.id)]
        self.forget(host)
        for _ in range(25 if len(self.world.running()) == 1 else 6):  # a lone host waits a minute for peers
            self.world.run(3)
            for each in self.world.running():
                self.addresses.keep_house(each)
        self.check()
        self.require(len(self.owners()) == SPACE.size, "lost: an address has no owner")

    def attach(self, host):
        self.addresses.attach(host, self.random.choice((None, self.random.randrange(SPACE.size))))

    def join(self, seed):
        if len(self.world.running()) < RUNNING_MAX:
            host = self.world.add(delay_s=10**9)
            host.ring = seed.ring
            if self.random.random() < 0.3:
                self.addresses.released.add(host)
            self.start(host, seed)

    def start(self, host, seed):
        self.world.join_side(host, seed)
        self.world.boot(host, [seed.n])
        self.world.run(2)

    def partition(self, _):
        sides = [[], []]
        for host in self.world.hosts:
            self.random.choice(sides).append(host)
        self.world.split(*sides)

    def heal(self, _):
        self.world.heal()
        self.world.run_until(lambda: self.world.all_alive() and self.world.converged(), 300, 0.5)

    def may_remove(self, hosts):
        """The limit: hosts that stay must have heard of each other, or they would form separate clusters."""
        staying = [host for host in self.world.running() if host not in hosts]
        ids = {host.id for host in staying}
        return staying and all(
            ids <= {host.id, *(each.id for each in host.node.others())} for host in staying
        )

    def die(self, *hosts):
        if self.may_remove(hosts):
            for host in hosts:
                self.world.crash(host)
                self.addresses.stop_containers(host)
                self.dead.append(host)

    def lose_the_heirs(self, host):
        book = self.addresses.book(host)
        for owner, block in self.random.sample([*book.blocks(NET)], min(1, len(book))):
            line = {owner, *line_of_succession(book, block.grant)}
            self.die(*(each for each in self.world.running() if each.id in line))

    def forget(self, by):
        for host in self.dead:
            if host.id in by.node.swim.members and by.store.get(Kind.FORGOTTEN, host.id) is None:
                forget(self.world, by, host)

    def expel(self, by):
        """Expel the host that died last, even if it is forgotten. Hosts that have left are then shut out."""
        if self.dead and self.world.converged() and self.dead[-1].id not in by.node.authority.expelled:
            self.heal(by)
            self.world.expel(by, self.dead[-1].id)
            self.dead[:0] = self.left
            self.left.clear()
            self.world.run(3)

    def leave(self, host):
        if self.may_remove([host]):
            self.heal(host)
            self.addresses.leave(host)
            self.left.append(host)

    def rejoin(self, seed):
        if self.left:
            self.start(self.left.pop(self.random.randrange(len(self.left))), seed)

    def compare(self, _):
        for _ in range(2):
            for host in self.world.running():
                host.node.uncompared_members(self.world.now)
                self.world._drain(host)
            self.world.run(0.1)

    def forget_on_both_sides(self, host):
        """Also let a host join one side, so that the sides disagree about the members."""
        self.lose_the_heirs(host)
        self.partition(host)
        self.random.choice((self.join, self.rejoin))(self.random.choice(self.world.running()))
        for each in self.world.running():
            self.forget(each)
        for _ in range(3):
            self.world.run(4)
            for each in self.world.running():
                self.addresses.keep_house(each)

    def act_apart(self, by):
        """Let all hosts compare their records, and act on them only after a partition."""
        self.forget(by)
        self.heal(by)
        self.compare(by)
        self.partition(by)
        for _ in range(2):
            for host in self.world.running():
                self.addresses.keep_house(host)
                self.addresses.appoint_successors(host)
            self.world.run(0.1)


@pytest.mark.seeds(5)
def test_every_address_keeps_exactly_one_owner_while_hosts_come_and_go(seed):
    History(seed).run()


def test_successor_that_is_appointed_in_a_partition_takes_no_block_from_the_last_heir():
    history = History(1, hosts=6)
    world, addresses = history.world, history.addresses
    creator = world.hosts[0]
    book = addresses.book(creator)
    old = [host for host in world.hosts if host.id in (creator.id, *book.successors(NET))]
    lowest, appointer, released = sorted({*world.hosts} - {*old}, key=lambda host: host.id)
    addresses.released = {released}
    first_index = Grant(NET, 0, 1, appointer.id, creator.id, book.owner_and_block_at(NET, 0)[1].grant)
    addresses.commit(creator, [grant_to_record(first_index)])
    world.run(10)
    history.die(*old)
    history.forget(lowest)
    history.heal(lowest)
    history.compare(lowest)
    world.split([lowest], [appointer, released])
    addresses.appoint_successors(appointer)
    world.run(1)
    # A released host keeps its comparisons when it is appointed.
    released.node.uncompared_members = lambda now: []
    for host in world.running():
        addresses.keep_house(host)
    assert addresses.book(released).owner_of(NET, 1) == released.id
    history.check()


def only_the_line(book, key, members):
    return next((host for host in line_of_succession(book, key) if host in members), None)


WITHOUT = {
    "an heir outside the line of succession": (takeover, "successor_of_forgotten", only_the_line, "lost"),
    "the heir's comparison with all members": (Node, "uncompared_members", lambda self, now: [], "duplicate"),
}


@pytest.mark.long
@pytest.mark.parametrize("rule", WITHOUT)
def test_succession_simulation_detects_each_disabled_rule(rule, monkeypatch):
    *patch, outcome = WITHOUT[rule]
    monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError, match=rf"^seed \d+: {outcome}"):  # noqa: PT012
        for seed in range(200):
            History(seed).run()
