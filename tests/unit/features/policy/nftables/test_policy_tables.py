"""The elements that a policy puts into the kernel. tests/kernel/policy shows what they do to packets."""

import random

import msgspec
import pytest

from meshd.features.policy.model.selectors import HOST
from meshd.features.policy.nftables.classes import PeerClass, PeerClassNumbers
from meshd.features.policy.nftables.needs import VERDICTS
from tests.support.policy import LOCAL, NET, NETWORK, REMOTE, Model, port


def test_elements_that_follow_changes_equal_those_computed_at_a_start(seed):
    dice, model = random.Random(seed), Model()
    for number in (*LOCAL, REMOTE):
        model.endpoint(number, local=number != REMOTE)
    for _ in range(30):
        for _ in range(dice.randrange(1, 5)):
            model.mutate(dice)
        model.tables.take_changes()
        restarted = model.restarted()
        lingering = {model.tables.key("tracking", VERDICTS): b""}
        assert restarted.take_changes() | lingering == model.tables.wanted() | lingering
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


def test_a_detached_port_stays_isolated_until_it_is_deleted():
    model = Model()
    model.endpoint(2)
    model.endpoint(3, "app=db")
    model.allow("outside", "app=db")
    model.allow("c2", "app=db")
    assert model.form() == "dual"
    model.isolate("app=db")
    model.tables.take_changes()
    model.remove_endpoint(3)
    model.tables.take_changes()
    assert model.tables.key("enforced_in", port(3)) in model.tables.wanted()
    model.tables.port_deleted(port(3))
    assert {each.set for each in model.tables.wanted()} == {"tracking"}


def test_the_tables_grow_with_their_first_use_and_shrink_with_the_isolation_and_the_network():
    model = Model()
    isolation = model.isolate("app=db")
    model.endpoint(REMOTE, "app=db", local=False)
    assert model.form() == "none"
    model.endpoint(2, ipv6=False)
    assert model.form() == "ipv4"
    model.endpoint(3, "app=db", ipv6=False)
    assert model.form() == "full"
    for number in (2, 3):
        model.remove_endpoint(number)
    model.tables.take_changes()
    model.tables.port_deleted(port(3))
    model.tables.remove_unneeded_parts()
    assert model.form() == "full", "the next isolated container would have to wait for the rules"
    model.remove(isolation)
    model.tables.remove_unneeded_parts()
    assert model.form() == "ipv4"
    del model.networks[NET]
    model.tables.network_changed(NET)
    assert model.form() == "none"


@pytest.mark.parametrize("why", ["address", "endpoint forwards", "network forwards", "no record"])
def test_ipv6_is_tracked_once_a_container_can_send_it(why):
    model = Model()
    model.endpoint(2, ipv6=False)
    model.endpoint(3, ipv6=why == "address", allow=("forwarding",) * (why == "endpoint forwards"))
    if why == "network forwards":
        model.networks[NET] = msgspec.structs.replace(NETWORK, options={"allow": "forwarding"})
        model.tables.network_changed(NET)
    if why == "no record":
        model.tables.unadopted = lambda: {port(4): b"?" * 16}
        model.tables.keep_inherited({})
    model.tables.remove_unneeded_parts()
    assert model.form() == "dual"


def test_classes_whose_hashes_collide_get_different_numbers():
    numbers, peers = PeerClassNumbers(), PeerClass(4, frozenset([HOST]))
    first, second = (numbers.take(NET, peers) for _ in range(2))
    numbers.release(first)
    assert numbers.take(NET, peers) == first != second
