"""A host that reaches an owner of free addresses gets one, and no address is assigned twice.

The histories have partitions, hosts that are off, new hosts and restored disks.
They stay within the limits that docs/internals/addresses.md states; the steps say how."""

import pytest
from addressing import NET, SPACE, Addressing, forget
from world import World, cluster

from meshd.core.node import Node
from meshd.core.node.freshness import StaleStateGuard
from meshd.core.state.addresses.allocation import free_space_by_owner
from meshd.core.state.store import Store
from meshd.model import Kind

STEPS = 50
MACHINES_MAX = 8
NOTICED_S = 15  # until all hosts know which others have failed


def reboot(world, host, journal=None):
    """Start a machine, with its own disk or from a backup. The daemon cannot tell which."""
    world.crash(host)
    if journal is not None:
        host.store = Store(b"cluster secret")
        for item in journal:
            host.store.merge(item)
    world.boot(host, seeds=())
    host.node.freshness.require_comparison(world.now)


def join(world, seed):
    host = world.add(delay_s=10**9)
    world.join_side(host, seed)
    world.boot(host, [seed.n])
    world.run(1)
    return host


class History:
    def __init__(self, seed):
        self.world = world = World(seed)
        self.random = world.random
        for _ in range(4):
            world.add()
        world.run_until(lambda: len(world.running()) == 4 and world.all_alive() and world.converged(), 30)
        self.addresses = Addressing(world, world.hosts[0])
        self.forgotten = []
        self.backups = {}
        self.restored = set()  # hosts that have not learnt yet what their backup lacks
        self.done = []
        world.run(1)
        for host in world.hosts:
            self.back_up(host)

    def run(self, steps):
        choices = [
            self.attach, self.attach, self.attach, self.attach_fixed, self.join, self.partition, self.isolate,
            self.switch_off, self.switch_on, self.forget, self.back_up, self.restore, self.restart,
            self.grant_and_die,
        ]  # fmt: skip
        for _ in range(steps):
            step, host = self.random.choice(choices), self.random.choice(self.world.running())
            self.done.append(f"{step.__name__} {host.n}")
            step(host)
            self.wait(self.random.choice((0.01, 0.5, 3)))
        self.done.append("recover")
        self.world.heal()
        for host in self.remaining():
            self.switch_on(host)
        for _ in range(8):
            self.wait(5)
        for host in self.world.running():
            for _ in range(4):
                self.attach(host)

    def require(self, holds, what):
        assert holds, f"seed {self.world.seed}: {what}; after: {', '.join(self.done)}"

    def wait(self, seconds):
        self.world.run(seconds)
        for host in self.world.running():
            self.addresses.keep_house(host)
            if not self.lost_grants(host, host.store):
                self.restored.discard(host)

    def remaining(self):
        return [host for host in self.world.hosts if host not in self.forgotten]

    def lost_grants(self, host, store):
        """Return the grants that ``host`` has made and that ``store`` lacks."""
        known = {item.id: item for other in self.world.hosts for item in other.store.all(Kind.GRANT)}
        return [item for item in known.values() if item.body.donor == host.id and not store.lookup(item.key)]

    def attach(self, host, want=None):
        if host in self.restored:  # the limit: a restored host attaches containers without asking its peers
            return
        owed = want is None and self.is_owed_an_address(host)
        index = self.addresses.attach(host, want)
        self.require(index is not None or not owed, f"refused: host {host.n} gets no address")
        self.require(not self.addresses.duplicates(), f"duplicate: index {index} is assigned twice")

    def is_owed_an_address(self, host):
        addresses = self.addresses
        outdated = any("grants" not in member.facts.features for member in host.node.swim.members.values())
        return (
            not outdated
            and addresses.allocates(host)
            and any(
                other.store.digest == host.store.digest and addresses.grants(other) and holding.free
                for holding in free_space_by_owner(SPACE, addresses.book(host), addresses.usage(host))
                if (other := addresses.reached(host).get(holding.owner))
            )
        )

    def attach_fixed(self, host):
        used = [index for _, index in self.addresses.containers]
        self.attach(host, self.random.choice([*used, self.random.randrange(SPACE.size)]))

    def join(self, seed):
        if len(self.world.hosts) < MACHINES_MAX:
            self.attach(join(self.world, seed))

    def partition(self, _):
        sides = [[], []]
        for host in self.world.hosts:
            self.random.choice(sides).append(host)
        self.world.split(*sides) if self.random.random() < 0.6 else self.world.heal()

    def isolate(self, host):
        pair = [host, self.random.choice(self.world.hosts)]
        self.world.split([each for each in self.world.hosts if each not in pair], pair)

    def switch_off(self, host):
        if len(self.world.running()) > 2:
            self.world.crash(host)
            self.addresses.stop_containers(host)

    def switch_on(self, _):
        for host in [host for host in self.remaining() if host.node is None][:1]:
            reboot(self.world, host)

    def grant_and_die(self, owner):
        """Grant an address that no third host hears of. The others forget the owner, and ask for it too."""
        taker, *others = self.random.sample(self.world.running(), len(self.world.running()))
        blocks = self.addresses.book(owner).owned(NET, owner.id)
        if owner not in others or len(others) < 2 or not blocks:
            return
        others.remove(owner)
        index = self.random.choice([index for block in blocks for index in range(block.start, block.end)])
        self.world.split([owner, taker], others)
        self.attach(taker, index)
        self.switch_off(owner)
        self.forget(others[0], owner)
        for _ in range(2):
            self.wait(3)
        for host in others:
            self.attach(host, index)

    def forget(self, by, host=None):
        """Forget a host that is off. The limit: `meshctl members` must list all hosts that have addresses."""
        off = [each for each in self.remaining() if each.node is None]
        if off and not self.restored and all(each.id in by.node.swim.members for each in self.world.hosts):
            self.forgotten.append(host or self.random.choice(off))
            forget(self.world, by, self.forgotten[-1])
            self.backups.clear()
            self.wait(1)

    def back_up(self, host):
        self.backups[host] = [*host.store.snapshot()]

    def restore(self, host):
        """Restore a backup, and let a new host ask it for addresses before any other host reaches it.

        The limit: the hosts that the backup knows must have heard of the grants that it lacks."""
        old = Store(b"cluster secret")
        for item in self.backups.get(host, ()):
            old.merge(item)
        knew = [other for other in self.remaining() if other is not host and old.get(Kind.MEMBER, other.id)]
        lost = self.lost_grants(host, old)
        if (
            self.restored
            or not knew
            or not all(each.store.lookup(item.key) for each in knew for item in lost)
        ):
            return
        self.addresses.stop_containers(host)
        self.restored.add(host)
        self.world.split([other for other in self.world.hosts if other is not host], [host])
        reboot(self.world, host, self.backups[host])
        self.join(host)

    def restart(self, host):
        self.world.crash(host)
        self.world.boot(host, seeds=())


def test_addresses_stay_available_and_unique_under_random_faults(seed):
    History(seed).run(STEPS)


WITHOUT = {
    "the heir's comparison with all members": (Node, "uncompared_members", lambda self, now: [], "duplicate"),
    "the check after a reboot": (StaleStateGuard, "require_comparison", lambda self, now: None, "duplicate"),
}  # fmt: skip


@pytest.mark.long
@pytest.mark.parametrize("rule", WITHOUT)
def test_random_fault_simulation_detects_each_disabled_allocation_rule(rule, monkeypatch):
    *patch, outcome = WITHOUT[rule]
    monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError, match=rf"^seed \d+: {outcome}") as failure:  # noqa: PT012
        for seed in range(200):
            History(seed).run(STEPS)
    print(f"\nwithout {rule}: {str(failure.value).partition(';')[0]}")


@pytest.fixture
def three():
    """Three hosts with a network that the first has created."""
    world = cluster(1, 3)
    addresses = Addressing(world, world.hosts[0])
    world.run(1)
    return world, addresses


def test_new_host_gets_addresses_from_the_only_running_host(three):
    world, addresses = three
    donor = world.hosts[1]
    for _ in range(2):
        for host in world.running():
            if host is not donor:
                world.crash(host)
        donor = join(world, donor)
        assert addresses.attach(donor) is not None
    assert addresses.book(donor).owned(NET, donor.id)[0].depth == 3


def test_block_takeover_waits_for_an_offline_host_and_preserves_its_unseen_grant(three):
    world, addresses = three
    heir, dead, _ = world.hosts
    taker = join(world, heir)
    world.split([dead, taker])
    index = addresses.attach(taker, addresses.book(dead).owned(NET, dead.id)[0].start)
    for host in (dead, taker):
        world.crash(host)
    world.heal()
    forget(world, heir, dead)
    for _ in range(3):
        world.run(NOTICED_S)
        addresses.keep_house(heir)
    assert [member.id for member in heir.node.uncompared_members(world.now)] == [taker.id]
    assert addresses.book(heir).owner_of(NET, index) == dead.id
    reboot(world, taker)
    for _ in range(2):
        world.run(2)
        addresses.keep_house(heir)
    assert [addresses.book(heir).owner_of(NET, at) for at in (index, index + 1)] == [taker.id, heir.id]


@pytest.mark.parametrize("remedy", ["a former host returns", "the former hosts are forgotten"])
def test_rebooted_host_grants_no_addresses_while_it_reaches_only_new_hosts(three, remedy):
    world, addresses = three
    donor, *others = world.hosts
    for host in others:
        world.crash(host)
    reboot(world, donor)
    new = join(world, donor)
    for _ in range(2):
        world.run(NOTICED_S)
        assert addresses.attach(new) is None
        world.crash(donor)
        world.boot(donor)
    if remedy == "a former host returns":
        reboot(world, others[0])
    else:
        for host in others:
            forget(world, donor, host)
    world.run(NOTICED_S)
    assert addresses.attach(new, donors=[donor]) is not None


@pytest.mark.long
def test_successor_compares_records_with_many_hosts_within_a_second():
    world = cluster(1, 24)
    heir, dead = world.hosts[:2]
    world.crash(dead)
    forget(world, heir, dead)
    assert len(heir.node.uncompared_members(world.now)) == 22
    for _ in range(20):  # as the daemon does while it waits
        heir.node.uncompared_members(world.now)
        world._drain(heir)
        world.run(0.05)
    assert heir.node.uncompared_members(world.now) == []
