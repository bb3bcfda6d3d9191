"""The elements that a policy puts into the kernel. tests/kernel/policy shows what they do to packets."""

import random

from meshd.policy.classes import ClassNumbers, PeerClass
from meshd.policy.selectors import HOST
from tests.support.policy import LOCAL, NET, REMOTE, Model, port


def test_elements_that_follow_changes_equal_those_computed_at_a_start(seed):
    dice, model = random.Random(seed), Model()
    for number in (*LOCAL, REMOTE):
        model.endpoint(number, local=number != REMOTE)
    for _ in range(30):
        for _ in range(dice.randrange(1, 5)):
            model.mutate(dice)
        model.tables.take_changes()
        restarted = model.restarted()
        assert restarted.take_changes() == model.tables.wanted()
        model.policies.listeners.pop()


def test_a_change_touches_as_many_elements_among_many_rules_and_peers_as_among_few():
    def touched(size):
        model = Model()
        model.endpoint(2, "app=db")
        model.isolate("app=db")
        for number in range(10, 10 + size):
            model.endpoint(number, "app=web", local=False)
            model.allow(f"c{number}", "app=db", f"{number}/tcp")
        model.tables.take_changes()
        steps = (
            lambda: model.endpoint(9, "app=web", local=False),
            lambda: model.allow("c9", "app=db", "80/tcp"),
            lambda: model.allow("*", "app=db", "1-65535/udp"),
            lambda: model.remove_endpoint(9),
        )
        return [(step(), len(model.tables.take_changes()))[1] for step in steps]

    assert touched(3) == touched(300) == [0, 4, 1020, 4]


def test_only_tracking_is_left_after_the_last_isolated_port_is_deleted():
    model = Model()
    model.endpoint(2)
    model.endpoint(3, "app=db")
    model.allow("outside", "app=db")
    model.allow("c2", "app=db")
    assert [each.set for each in model.tables.take_changes()] == ["tracking"]
    model.isolate("app=db")
    model.tables.take_changes()
    model.remove_endpoint(3)
    model.tables.take_changes()
    assert model.tables.key("enforced_in", port(3)) in model.tables.wanted()
    model.tables.port_deleted(port(3))
    assert [each.set for each in model.tables.wanted()] == ["tracking"]


def test_classes_whose_hashes_collide_get_different_numbers():
    numbers, peers = ClassNumbers(), PeerClass(4, frozenset([HOST]))
    first, second = (numbers.take(NET, peers) for _ in range(2))
    numbers.release(first)
    assert numbers.take(NET, peers) == first != second
