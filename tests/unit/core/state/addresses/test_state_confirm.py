"""A hand-on is used once its confirmers have it on disk: the bookkeeping, and what it is for, with donors whose disk was
restored from an old copy or that run twice, partitions and lost messages."""

import random
import sys

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from meshd.config import HOLD_IDS_MAX, HOLD_RETRY_S
from meshd.core.state.addresses.blocks import distribute_initial_blocks, genesis, transfer
from meshd.core.state.addresses.confirm import ConfirmationTracker
from meshd.core.state.addresses.grants import GrantBook, grant_id, grant_item
from meshd.core.state.addresses.layout import Layout
from meshd.core.state.addresses.successors import appointment_grant, successor_of_forgotten, transfers
from meshd.errors import Unavailable
from meshd.model import NO_PARENT, Grant, Network, Subnet
from tests.support.layout import book_of

NET = b"N" * 16
A, B, C, D, E = HOSTS = tuple(bytes([letter]) * 16 for letter in b"ABCDE")
SPACE = Layout.build(NET, Network("blue", "overlay", (Subnet("10.1.0.0/28", "10.1.0.1"),))).spaces[0]
GENESIS = Grant(NET, 0, 16, A, A, NO_PARENT, (D, E))
TO_B = Grant(NET, 8, 4, B, A, grant_id(GENESIS))
TO_C = Grant(NET, 8, 1, C, B, grant_id(TO_B))


def watched(me, book, *grants):
    waiting = ConfirmationTracker(me, book)
    for grant in grants:
        waiting.watch(grant_id(grant))
    return waiting


def test_confirmers_are_the_owners_up_the_chain_and_the_successors_but_neither_giver_nor_taker():
    book = book_of(GENESIS, TO_B, TO_C)
    assert book.confirmers(grant_id(GENESIS)) == frozenset()
    assert book.confirmers(grant_id(TO_B)) == {D, E}
    assert book.confirmers(grant_id(TO_C)) == {A, D, E}
    to_successor = Grant(NET, 9, 1, D, B, grant_id(TO_B))
    assert book.add(grant_item(to_successor))
    assert book.confirmers(grant_id(to_successor)) == {A, E}
    back = Grant(NET, 8, 1, B, C, grant_id(TO_C))
    assert book.add(grant_item(back))
    assert book.confirmers(grant_id(back)) == {A, D, E}
    assert book.chain(grant_id(back)) == (A, B)


def test_a_grant_that_is_nobodys_is_asked_about_where_a_host_relies_on_it():
    """An index was parted (state/addresses/singles.py): whoever uses one of its addresses, a successor itself perhaps, has to be sure."""
    parted = Grant(NET, 8, 1, b"nobody" + bytes(10), B, grant_id(TO_B))
    key = grant_id(parted)
    for me, others in ((C, {A, D, E}), (D, {A, E})):
        book = book_of(GENESIS, TO_B, parted)
        waiting = watched(me, book, parted)
        assert waiting.due(0.0, HOSTS, ()) == {}
        waiting.follow(key)
        assert waiting.due(0.0, HOSTS, ()) == {host: [key] for host in others}
        for host in others:
            assert not book.valid(key)
            waiting.heard(host, [key])
        assert waiting.take_confirmed(()) == [key]
        assert book.valid(key)
        waiting.follow(key)
        assert len(waiting) == 0


def test_a_grant_is_asked_about_until_every_confirmer_has_spoken():
    book = book_of(GENESIS, TO_B)
    waiting, key = watched(B, book, TO_B), grant_id(TO_B)
    assert not book.valid(key)
    assert waiting.due(0.0, {A, B, D}, ()) == {D: [key]}, "E is not alive"
    assert waiting.due(HOLD_RETRY_S / 2, {D, E}, ()) == {E: [key]}, "D was asked just now"
    assert waiting.due(HOLD_RETRY_S, {D}, ()) == {D: [key]}
    waiting.heard(D, [key, b"another"])
    waiting.heard(C, [key])
    assert waiting.take_confirmed(()) == []
    assert waiting.missing(key, ()) == {E}
    assert waiting.due(9.0, {D, E}, ()) == {E: [key]}
    waiting.heard(E, [key])
    assert waiting.take_confirmed(()) == [key]
    assert book.valid(key)
    assert (len(waiting), waiting.due(20.0, {D, E}, ())) == (0, {})


def test_a_host_that_has_left_is_no_confirmer_any_more():
    book = book_of(GENESIS, TO_B)
    waiting, key = watched(B, book, TO_B), grant_id(TO_B)
    waiting.heard(D, [key])
    assert waiting.due(0.0, {A, B, D}, {E}) == {}
    assert waiting.take_confirmed({E}) == [key]


def test_what_is_not_ours_or_confirmed_or_without_its_ancestors_is_not_asked_about():
    book = book_of(GENESIS, TO_B)
    assert len(watched(C, book, TO_B, GENESIS)) == 0
    book.confirm(grant_id(TO_B))
    assert len(watched(B, book, TO_B)) == 0
    orphan = GrantBook()
    orphan.add(grant_item(TO_C))
    waiting = watched(C, orphan, TO_C)
    assert (len(waiting), waiting.due(0.0, HOSTS, ()), waiting.take_confirmed(())) == (1, {}, [])
    for grant in (GENESIS, TO_B):
        orphan.add(grant_item(grant))
    assert set(waiting.due(0.0, HOSTS, ())) == {A, D, E}


def test_no_question_is_longer_than_a_message_may_be():
    first = Grant(NET, 0, 64, A, A, NO_PARENT, (D,))
    grants = [Grant(NET, at, 1, B, A, grant_id(first)) for at in range(40)]
    book = book_of(first, *grants)
    waiting = watched(B, book, *grants)
    asked = [waiting.due(0.0, {D}, ())[D] for _ in range(3)]
    assert [*map(len, asked)] == [16, 16, 8]
    assert len({key for keys in asked for key in keys}) == 40
    assert HOLD_IDS_MAX == 16


def test_a_confirmer_that_knows_of_another_grant_for_the_space_is_not_sound_about_it():
    other = Grant(NET, 10, 4, C, A, grant_id(GENESIS))
    book = book_of(GENESIS, TO_B)
    assert book.is_uncontested(grant_id(TO_B))
    book.add(grant_item(other))
    assert not book.is_uncontested(grant_id(TO_B))
    assert not book.is_uncontested(grant_id(other))
    assert not book.is_uncontested(b"unknown")


class Host:
    """A daemon: a disk of grants and what it makes of it. ``doubtful``: its disk is not what it was, or it runs twice."""

    def __init__(self, me):
        self.me, self.disk, self.doubtful = me, {}, False
        self.restart()

    def restart(self):
        self.book = GrantBook()
        self.waiting = ConfirmationTracker(self.me, self.book)
        for item in self.disk.values():
            self.book.add(item)
        for key in self.disk:
            self.waiting.watch(key)

    def commit(self, item):
        self.disk[item.id] = item
        self.book.add(item)
        self.waiting.watch(item.id)

    def usable(self):
        owned = self.book.owned(NET, self.me)
        return {i for block in owned if self.book.valid(block.grant) for i in range(block.start, block.end)}


class Donors(RuleBasedStateMachine):
    """Any host but one successor may lose state or be cloned at any time; confirmations are not kept over a restart."""

    def __init__(self):
        super().__init__()
        self.hosts = [Host(me) for me in HOSTS]
        self.copies = {}
        self.sides = {}
        self.now = 0.0

    @initialize(successors=st.sampled_from([(D, E), (B, E), (E,)]), dealt=st.booleans())
    def create(self, successors, dealt):
        first = grant_item(Grant(NET, 0, 16, A, A, NO_PARENT, successors))
        for host in self.hosts:
            host.commit(first)
        for item in distribute_initial_blocks(first, SPACE, HOSTS) if dealt else ():
            self.hosts[0].commit(item)

    def together(self, one, other):
        return self.sides.get(id(one), 0) == self.sides.get(id(other), 0)

    @rule(rng=st.randoms(use_true_random=False), exact=st.none() | st.integers(0, 15), heard=st.booleans())
    def give(self, rng, exact, heard):
        self.give_from(rng.choice(self.hosts), rng.choice(self.hosts), exact, heard=heard)

    def give_from(self, giver, taker, exact, *, heard):
        if not self.together(giver, taker) or giver.me == taker.me:
            return
        alive = {host.me for host in self.hosts}
        try:
            items = transfer(giver.book, SPACE, giver.me, taker.me, exact=exact, busy=(), live=2, alive=alive)
        except Unavailable:
            return
        for item in items:
            giver.commit(item)
            if heard:
                taker.commit(item)

    @rule(rng=st.randoms(use_true_random=False), exact=st.none() | st.integers(2, 14), asked=st.booleans())
    def give_forget_and_give_again(self, rng, exact, asked):
        owning = [host for host in self.hosts if host.me != E and host.book.owned(NET, host.me)]
        giver = rng.choice(owning)
        one, other = rng.sample([host for host in self.hosts if host.me != giver.me], 2)
        before = dict(giver.disk)
        self.give_from(giver, one, exact, heard=True)
        if asked:
            self.ask_about(one)
        giver.disk, giver.doubtful = before, True
        giver.restart()
        self.give_from(giver, other, exact, heard=True)
        self.ask_about(other)

    @rule(rng=st.randoms(use_true_random=False))
    def ask_confirmers(self, rng):
        for me in rng.sample(self.hosts, 3):
            self.ask_about(me, rng.random() * 0.5, rng)

    def ask_about(self, me, loss=0.0, rng=random):
        self.now += HOLD_RETRY_S
        due = me.waiting.due(self.now, HOSTS, ())
        for confirmer in self.hosts:
            if not self.together(me, confirmer) or rng.random() < loss:
                continue
            for key in due.get(confirmer.me, ()):
                confirmer.commit(me.disk[key])
                if confirmer.book.is_uncontested(key) and rng.random() >= loss:
                    me.waiting.heard(confirmer.me, [key])
        me.waiting.take_confirmed(())

    @rule(rng=st.randoms(use_true_random=False))
    def gossip(self, rng):
        source, to = rng.sample(self.hosts, 2)
        if self.together(source, to):
            for item in rng.sample(list(source.disk.values()), len(source.disk)):
                if rng.random() < 0.7:
                    to.commit(item)

    @rule(rng=st.randoms(use_true_random=False))
    def part(self, rng):
        self.sides = {id(host): rng.randint(0, 1) for host in self.hosts}

    @rule()
    def heal(self):
        self.sides = {}

    @rule(rng=st.randoms(use_true_random=False))
    def restart(self, rng):
        rng.choice(self.hosts).restart()

    @rule(rng=st.randoms(use_true_random=False))
    def back_up(self, rng):
        host = rng.choice(self.hosts)
        self.copies[id(host)] = dict(host.disk)

    @rule(rng=st.randoms(use_true_random=False))
    def restore(self, rng):
        host = rng.choice([host for host in self.hosts if host.me != E])
        if id(host) in self.copies:
            host.disk, host.doubtful = dict(self.copies[id(host)]), True
            host.restart()

    @rule(rng=st.randoms(use_true_random=False))
    def clone(self, rng):
        host = rng.choice([host for host in self.hosts if host.me != E])
        if len(self.hosts) < 8:
            twin = Host(host.me)
            twin.disk = dict(host.disk)
            twin.restart()
            twin.doubtful = host.doubtful = True
            self.hosts.append(twin)

    @invariant()
    def no_two_hosts_in_their_right_mind_use_one_index(self):
        used = [index for host in self.hosts if not host.doubtful for index in host.usable()]
        assert len(used) == len({*used})

    def teardown(self):
        """Once all have heard all and asked all, whatever is not contradicted is confirmed: nothing is lost."""
        items = {key: item for host in self.hosts for key, item in host.disk.items()}
        order = random.Random(1).sample(list(items.values()), len(items))
        for host in self.hosts:
            for item in order:
                host.commit(item)
        for host in self.hosts:
            for confirmer, keys in host.waiting.due(1e9, HOSTS, ()).items():
                there = next(other for other in self.hosts if other.me == confirmer)
                host.waiting.heard(confirmer, [key for key in keys if there.book.is_uncontested(key)])
            host.waiting.take_confirmed(())
            for block in host.book.owned(NET, host.me):
                assert host.book.valid(block.grant) or not host.book.is_uncontested(block.grant)


TestDonors = Donors.TestCase
TestDonors.settings = settings(stateful_step_count=40, suppress_health_check=list(HealthCheck))


class Successions(RuleBasedStateMachine):
    """A network made by a host that was alone: it names successors when others come, hosts die and are forgotten, and what they
    had goes to the successors, with partitions and lost news all the while. Operators agree on who is forgotten."""

    def __init__(self):
        super().__init__()
        self.hosts = [Host(me) for me in HOSTS]
        self.forgotten = set()
        self.sides = {}
        self.now = 0.0

    @initialize()
    def create(self):
        self.hosts[0].commit(genesis(NET, 16, A, [A]))

    def reached(self, of):
        side = self.sides.get(of.me, 0)
        return [host for host in self.hosts if host is not of and self.sides.get(host.me, 0) == side]

    def tell_successors(self, source, to):
        for key in source.book.appointments(NET):
            to.commit(source.disk[key])

    @rule(rng=st.randoms(use_true_random=False), exact=st.none() | st.integers(0, 15), answered=st.booleans())
    def give(self, rng, exact, answered):
        giver = rng.choice(self.hosts)
        for taker in self.reached(giver)[:1]:
            live = {host.me for host in self.hosts}
            try:
                items = transfer(
                    giver.book, SPACE, giver.me, taker.me, exact=exact, busy=(), live=2, alive=live
                )
            except Unavailable:
                return
            for item in items:
                giver.commit(item)
            if answered:
                self.tell_successors(giver, taker)
                for item in items:
                    taker.commit(item)

    @rule(rng=st.randoms(use_true_random=False))
    def ask_confirmers(self, rng):
        self.now += HOLD_RETRY_S
        host = rng.choice(self.hosts)
        due = host.waiting.due(self.now, HOSTS, self.forgotten)
        for confirmer in self.reached(host):
            for key in due.get(confirmer.me, ()) if rng.random() < 0.7 else ():
                confirmer.commit(host.disk[key])
                if confirmer.book.is_uncontested(key) and rng.random() < 0.7:
                    self.tell_successors(confirmer, host)
                    host.waiting.heard(confirmer.me, [key])
        host.waiting.take_confirmed(self.forgotten)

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
        if not self.reached(successor):
            return

        def to(key):
            return (
                successor.me
                if successor_of_forgotten(successor.book, key, self.forgotten) == successor.me
                else None
            )

        for gone in self.forgotten:
            for item in transfers(successor.book, [NET], gone, to):
                successor.commit(item)

    @invariant()
    def no_two_hosts_use_one_index(self):
        used = [index for host in self.hosts for index in host.usable()]
        assert len(used) == len({*used})


TestSuccessions = Successions.TestCase
TestSuccessions.settings = settings(stateful_step_count=40, suppress_health_check=list(HealthCheck))


def test_a_genesis_grant_names_its_successors():
    assert {*genesis(NET, 16, A, HOSTS).body.successors} < {B, C, D, E}


def test_neither_an_unknown_grant_nor_the_first_is_followed():
    assert len(watched(A, book_of(GENESIS), GENESIS, TO_B)) == 0


def test_a_grant_that_is_confirmed_does_not_hasten_the_next_question_about_another():
    other = Grant(NET, 4, 4, B, A, grant_id(GENESIS))
    waiting = watched(B, book_of(GENESIS, TO_B, other), TO_B, other)
    waiting.due(100.0, {D}, {E})
    waiting.heard(D, [grant_id(TO_B)])
    waiting.watch(grant_id(TO_B))
    waiting.follow(grant_id(TO_B))
    assert waiting.take_confirmed({E}) == [grant_id(TO_B)], "what was heard is kept"
    assert [waiting.due(now, {D}, {E}) for now in (100.4, 100.5)] == [{}, {D: [grant_id(other)]}]


def test_nothing_is_kept_of_the_questions_about_a_confirmed_grant():
    book = book_of(GENESIS, TO_B)
    waiting = watched(B, book, TO_B)
    assert D in waiting.missing(grant_id(TO_B), ())
    before = sys.getrefcount(D)
    waiting.due(0.0, {D}, ())
    waiting.take_confirmed({D, E})
    after = sys.getrefcount(D)
    assert after <= before


def test_several_grants_are_confirmed_at_once_while_another_lacks_its_parent():
    other, orphan = Grant(NET, 4, 4, B, A, grant_id(GENESIS)), Grant(NET, 2, 1, B, C, b"?" * 16)
    book, keys = book_of(GENESIS, orphan, TO_B, other), [grant_id(TO_B), grant_id(other)]
    waiting = watched(B, book, orphan, TO_B, other)
    assert waiting.due(0.0, {D}, {E}) == {D: keys}
    waiting.heard(D, keys)
    assert waiting.take_confirmed({E}) == keys
    assert (book.confirmed, len(waiting)) == ({*keys}, 1)
