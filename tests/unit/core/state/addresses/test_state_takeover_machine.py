"""No address gets two owners while hosts are forgotten and their blocks taken over, despite partitions."""

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from meshd.core.state.addresses.blocks import create_root_grant, create_transfer_grants
from meshd.core.state.addresses.grants import GrantBook
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.addresses.successors import appointment_grant, successor_of_forgotten, transfer_grants
from meshd.errors import Unavailable
from meshd.model import Network, Subnet

NET = b"N" * 16
A, B, C, D, E = HOSTS = tuple(bytes([letter]) * 16 for letter in b"ABCDE")
SPACE = AddressLayout.build(NET, Network("blue", "overlay", (Subnet("10.1.0.0/28", "10.1.0.1"),))).spaces[0]


class Host:
    """A daemon's stored grants, and the ownership that follows from them."""

    def __init__(self, me):
        self.me = me
        self.disk = {}
        self.book = GrantBook()

    def commit(self, item):
        self.disk[item.id] = item
        self.book.add(item)

    def usable(self):
        return {index for block in self.book.owned(NET, self.me) for index in range(block.start, block.end)}


class Successions(RuleBasedStateMachine):
    """A network made by a host that was alone: it names successors when others come, hosts die and are forgotten, and what they
    had goes to the successors, with partitions and lost news all the while. Operators agree on who is forgotten."""

    def __init__(self):
        super().__init__()
        self.hosts = [Host(me) for me in HOSTS]
        self.forgotten = set()
        self.sides = {}

    @initialize()
    def create(self):
        self.hosts[0].commit(create_root_grant(NET, 16, A, [A]))

    def reached(self, of):
        side = self.sides.get(of.me, 0)
        return [host for host in self.hosts if host is not of and self.sides.get(host.me, 0) == side]

    @rule(rng=st.randoms(use_true_random=False), exact=st.none() | st.integers(0, 15), answered=st.booleans())
    def give(self, rng, exact, answered):
        giver = rng.choice(self.hosts)
        for taker in self.reached(giver)[:1]:
            try:
                items = create_transfer_grants(
                    giver.book, SPACE, giver.me, taker.me, exact=exact, busy=(), live=2
                )
            except Unavailable:
                return
            for item in items:
                giver.commit(item)
            if answered:
                for item in items:
                    taker.commit(item)

    @rule(rng=st.randoms(use_true_random=False))
    def name_successors(self, rng):
        host = rng.choice(self.hosts)
        near = {each.me: each for each in self.reached(host)}
        item = appointment_grant(host.book, NET, host.me, {*near, host.me}, self.forgotten)
        for successor in item.body.successors if item else ():
            for key in host.book.uncontested_grants(NET):
                near[successor].commit(host.disk[key])
            if not all(map(near[successor].book.is_uncontested, host.book.uncontested_grants(NET))):
                return
        if item:
            host.commit(item)

    @rule(rng=st.randoms(use_true_random=False))
    def gossip(self, rng):
        source = rng.choice(self.hosts)
        for to in self.reached(source):
            for item in rng.sample(list(source.disk.values()), len(source.disk)):
                if rng.random() < 0.5:
                    to.commit(item)

    @rule(rng=st.randoms(use_true_random=False))
    def part(self, rng):
        self.sides = {host: rng.randint(0, 1) for host in HOSTS}

    @rule()
    def heal(self):
        self.sides = {}

    @rule(rng=st.randoms(use_true_random=False))
    def forget(self, rng):
        if len(self.hosts) > 2:
            self.forgotten.add(self.hosts.pop(rng.randrange(len(self.hosts))).me)

    @rule(rng=st.randoms(use_true_random=False))
    def take_over(self, rng):
        successor = rng.choice(self.hosts)
        for peer in self.reached(successor):
            for item in peer.disk.values():
                successor.commit(item)
        if len(self.reached(successor)) < len(self.hosts) - 1:
            return  # a takeover waits for all members

        def to(key):
            return (
                successor.me
                if successor_of_forgotten(successor.book, key, {*HOSTS} - self.forgotten) == successor.me
                else None
            )

        for gone in self.forgotten:
            for item in transfer_grants(successor.book, [NET], gone, to):
                successor.commit(item)

    @invariant()
    def no_two_hosts_use_one_index(self):
        used = [index for host in self.hosts for index in host.usable()]
        assert len(used) == len({*used})


TestSuccessions = Successions.TestCase
TestSuccessions.settings = settings(stateful_step_count=40, suppress_health_check=list(HealthCheck))


def test_a_genesis_grant_names_its_successors():
    assert {*create_root_grant(NET, 16, A, HOSTS).body.successors} < {B, C, D, E}
