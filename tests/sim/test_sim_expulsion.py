"""What becomes of particular records and hosts when a half of the cluster learns of an expulsion. Virtual
time."""

from types import SimpleNamespace

import pytest
from addressing import NET, Addressing
from msgspec.structs import replace
from world import CLUSTER, OPERATOR, OPERATORS_KEY, cluster

from meshd.core.state.addresses.grants import grant_to_record
from meshd.core.wire.hostkeys import expulsion_text_to_sign, verify_signature
from meshd.features.policy.model import records
from meshd.model import (
    Forgotten,
    Grant,
    Isolation,
    Item,
    Kind,
    Network,
    Rank,
    RingKeyFacts,
    Rule,
    Subnet,
    Version,
)

BLUE = b"b" * 16


@pytest.fixture
def world():
    """Hosts 0 to 3; 0 expels 1 while it is cut off from the others."""
    made = cluster(1, 4)
    made.put(made.hosts[1], Item(Kind.NETWORK, BLUE, Version(0, 0, b""), Network("blue", "overlay", ())))
    update(made, made.hosts[1], labels={"before": "1"})
    update(made, made.hosts[2], labels={"before": "1", "team": "a"})
    made.split(made.hosts[:1], made.hosts[1:])
    made.expel(made.hosts[0], made.hosts[1].id)
    return made


def update(world, host, **fields):
    item = host.store.get(Kind.NETWORK, BLUE)
    version = Version(0, item.version.counter + 1, host.id)
    world.put(host, replace(item, version=version, body=replace(item.body, **fields)))
    world.run(0.1)


def forget(world, by, host):
    body = Forgotten(f"host{host.n}", f"host{by.n}", world.wall_ms())
    world.put(by, Item(Kind.FORGOTTEN, host.id, Version(0, body.at_ms, by.id), body))
    world.put(by, by.node.swim.members[host.id].item(Rank.LEFT))
    world.run(0.1)


def heal(world):
    """Return the honest hosts that run, once they agree."""
    world.heal()
    honest = [host for host in world.running() if host.n != 1]
    world.run_until(lambda: len({host.store.digest for host in honest}) == 1, 60)
    return honest


def test_expelled_hosts_network_edit_is_reverted_but_a_members_later_edit_survives(world):
    _, thief, unaware, _ = world.hosts
    update(world, thief, labels={"before": "1", "thief": "yes"}, host_access=True)
    update(world, unaware, labels={"before": "1", "thief": "yes", "tier": "web"}, broadcast=True)
    for host in heal(world):
        body = host.store.get(Kind.NETWORK, BLUE).body
        assert body.labels == {"before": "1", "team": "a", "tier": "web"}
        assert (body.host_access, body.broadcast) == (False, True)


def test_expulsion_keeps_the_hosts_earlier_policy_and_reverts_its_later_changes():
    world = cluster(1, 4)
    thief = world.hosts[1]
    entries = Isolation(BLUE, "*"), Rule(BLUE, "web", "db"), Rule(BLUE, "old", "db"), Rule(BLUE, "*", "db")
    isolation, kept, removed, later = (
        records.build_policy_record(each, None, thief.id, local=False) for each in entries
    )
    for item in (isolation, kept, removed, records.build_tombstone(removed, thief.id)):
        world.put(thief, item)
    world.run(1)
    world.split(world.hosts[:1], world.hosts[1:])
    world.expel(world.hosts[0], thief.id)
    revived = replace(removed, version=Version(0, 2, thief.id))
    for item in (
        later,
        revived,
        records.build_tombstone(isolation, thief.id),
        records.build_tombstone(kept, thief.id),
    ):
        world.put(thief, item)
    world.run(1)
    assert world.hosts[2].store.get(Kind.ISOLATION, isolation.id).dead
    for host in heal(world):
        assert [item.id for item in host.store.live(Kind.ISOLATION)] == [isolation.id]
        assert [item.id for item in host.store.live(Kind.RULE)] == [kept.id]


def test_unsigned_policy_rule_from_a_peer_is_refused():
    world = cluster(1, 2)
    first, second = world.hosts
    rule = records.build_policy_record(Rule(BLUE, "*", "db"), None, first.id, local=False)
    first.node.merge(rule, None, world.now)  # bypasses signing
    world.run(2)
    assert second.node.counters["refused record"]
    assert second.store.get(Kind.RULE, rule.id) is None


def test_only_subnets_added_by_a_remaining_member_survive_an_expulsion(world):
    _, thief, unaware, _ = world.hosts
    grants = [grant_to_record(Grant(BLUE, n, 1, BLUE, BLUE, BLUE, opens=(Subnet("", ""),))) for n in range(3)]
    world.put(thief, grants[0])
    world.put(unaware, unaware.node.authority.countersign(grants[1]))
    world.put(unaware, grants[2])
    world.run(1)
    for host in heal(world):
        assert [item.id for item in host.store.all(Kind.GRANT)] == [grants[2].id]


def test_offline_host_forgotten_by_an_expelled_host_is_restored_as_failed(world):
    _, thief, _, off = world.hosts
    world.crash(off)
    forget(world, thief, off)
    honest = heal(world)
    world.run(5)
    assert {str(host.node.swim.members[off.id].state) for host in honest} == {"failed"}


@pytest.mark.long
def test_restarted_host_survives_an_expelled_host_forgetting_it_and_the_expeller(world):
    first, thief, *victims = world.hosts
    forget(world, thief, first)
    for victim in victims:
        world.crash(victim)
        forget(world, thief, victim)
        world.boot(victim, seeds=[1])
    world.run(60)
    assert all(victim.node.dismissal.record is not None for victim in victims)
    for host in heal(world):
        assert [item.id for item in host.store.all(Kind.FORGOTTEN)] == [thief.id]
    world.run(20)
    assert all(victim.node.dismissal.record is None for victim in victims)


@pytest.mark.parametrize("another_was_forgotten", [False, True])
def test_forgotten_host_stops_unless_another_forgotten_host_could_dispute_its_removal(another_was_forgotten):
    world = cluster(1, 3)
    first, other, later = world.hosts
    if another_was_forgotten:
        world.crash(other)
        forget(world, first, other)
    world.crash(later)
    forget(world, first, later)
    later.clock_s += 365 * 24 * 3600
    world.boot(later)
    world.run(10)
    assert (later.store.get(Kind.FORGOTTEN, later.id) is None) == another_was_forgotten
    assert (later.node.dismissal.record is not None) == another_was_forgotten


@pytest.mark.long
def test_host_forgotten_by_an_expelled_host_survives_without_knowing_the_expeller():
    world = cluster(1, 3)
    unaware, thief, victim = world.hosts
    world.crash(victim)
    expeller = world.add()
    world.run(2)
    world.split([expeller], [unaware, thief, victim])
    world.expel(expeller, thief.id)
    forget(world, thief, victim)
    world.rotate(thief)
    world.run(70)  # the victim's key is no longer read
    world.boot(victim)
    world.run(20)
    assert expeller.id not in victim.node.swim.members
    assert victim.node.dismissal.record is not None
    for host in heal(world):
        assert [item.id for item in host.store.all(Kind.FORGOTTEN)] == [thief.id]
    assert victim.node.dismissal.record is None


@pytest.mark.parametrize("expeller_too", [False, True])
def test_forget_command_from_an_expelled_host_causes_no_duplicate_address(expeller_too):
    """If the thief also forgets the only other host that knows better, the blocks are taken but used last."""
    world = cluster(1, 4)
    expeller, thief, heir, victim = world.hosts
    addresses = Addressing(world, heir)
    world.run(1)
    world.split([expeller, victim], [thief, heir])
    world.expel(expeller, thief.id)
    for host in (victim, expeller) if expeller_too else (victim,):
        forget(world, thief, host)
    for _ in range(3):
        world.run(5)
        addresses.keep_house(heir)
    assert bool(addresses.book(heir).owned(NET, victim.id)) != expeller_too
    assert all(addresses.attach(victim) for _ in range(5))
    assert all(addresses.attach(heir) for _ in range(38))  # its own space, and some of the thief's
    assert addresses.duplicates() == set()
    heal(world)
    world.run(20)
    addresses.keep_house(heir)
    assert addresses.book(heir).owned(NET, victim.id)


def test_expulsion_notice_omits_the_signature_that_would_authorise_a_ring_key():
    world = cluster(1, 3)
    first, thief, _ = world.hosts
    world.expel(first, thief.id)
    world.run(1)
    assert thief.store.get(Kind.FORGOTTEN, thief.id).body.number == 1
    bodies = [
        item.body for item in thief.store.everything() if isinstance(item.body, Forgotten | RingKeyFacts)
    ]
    assert not any(
        verify_signature(OPERATORS_KEY, body.signature, expulsion_text_to_sign(CLUSTER, thief.id, 1))
        for body in bodies
    )


def test_ring_key_forged_with_a_leaked_signature_is_replaced(world):
    first, thief, unaware, _ = world.hosts
    body = Forgotten("", "", 1, 1, OPERATOR.sign(expulsion_text_to_sign(CLUSTER, thief.id, 1)))
    forged = SimpleNamespace(expelled={thief.id: body}, without=b"", stamp=b"")
    world.run(1)
    world.put(thief, thief.node.ring.make(forged, world.now, world.wall_ms()))
    thief.node.gate.refusal = lambda *_: None
    world.run(1)
    assert unaware.ring.primary == thief.ring.primary
    world.heal()
    honest = [host for host in world.hosts if host is not thief]
    for _ in range(60):
        world.run(1)
        for host in [host for host in honest if host.node.ring_key_due(world.now)]:
            world.rotate(host)
    assert {host.ring.primary for host in honest} == {first.ring.primary}
    assert {key for host in honest for key in host.ring.keys}.isdisjoint(thief.ring.keys)


def test_host_accepts_a_missed_expulsion_signed_by_its_former_operator_key(world):
    unaware = world.hosts[2]
    unaware.operator, unaware.former = b"n" * 32, (OPERATORS_KEY,)
    heal(world)
    assert world.hosts[1].id in unaware.node.sealer.expelled


def test_host_missing_from_the_signed_member_list_never_rotates_the_key(world):
    stranger = world.add()
    for item in world.hosts[0].store.everything():
        stranger.store.merge(item)
    for _ in range(20):
        world.run(5)
        assert not stranger.node.ring_key_due(world.now)
