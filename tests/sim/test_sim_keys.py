"""Ring keys that change under a running cluster, and hosts that are thrown out of it. Virtual time."""

import pytest
from world import cluster, preloaded, size

from meshd.core.swim.events import MemberFailed
from meshd.model import Forgotten, Item, Kind, Version
from tests.lab.labtools import long_except


def keys(world, hosts=None):
    """The ring keys that hosts send with."""
    return {host.ring.primary for host in hosts or world.running()}


@pytest.mark.long
def test_key_rotation_every_ten_seconds_causes_no_false_failures(seed):
    world = cluster(seed, 8, loss=0.05)
    for _ in range(size(3, soak=60)):
        world.rotate(world.random.choice(world.hosts))
        world.run(10)
    assert not world.happened(MemberFailed), f"seed {seed}"
    assert len(keys(world)) == 1
    world.run(60)
    assert {len(host.ring.keys) for host in world.hosts} == {1}, "a former key is still read"


@pytest.mark.parametrize("count", [16, pytest.param(size(200, soak=1000), marks=pytest.mark.long)])
def test_rotated_key_reaches_all_hosts_within_seconds(count):
    world = preloaded(1, count)
    world.run(1.1)
    before = keys(world).pop()
    world.rotate(world.hosts[7])
    world.run(0.01)
    took = world.run_until(lambda: len(keys(world)) == 1 and before not in keys(world), 10)
    print(f"\nrotation of {count} hosts: all send with the new key after {took:.2f} s")


@pytest.mark.long
def test_signed_member_list_larger_than_a_datagram_spreads_with_the_new_key():
    world = preloaded(1, 40)
    world.run(1.1)
    first, thief, *others = world.hosts
    world.expel(first, thief.id)
    world.run_until(lambda: all(host.node.gate.current and host.node.authority.rolls for host in others), 5)
    assert keys(world, others) == {first.ring.primary}
    assert world.carried["fetches"]


def test_host_rejoins_after_missing_several_key_rotations(seed):
    world = cluster(seed, 5)
    absent = world.hosts[3]
    world.crash(absent)
    for _ in range(3):
        world.rotate(world.hosts[0])
        world.run(65)
    world.boot(absent, seeds=())
    world.run_until(lambda: world.all_alive() and world.converged() and len(keys(world)) == 1, 20)


@pytest.mark.long
def test_key_rotations_in_both_partitions_converge_on_one_key(seed):
    world = cluster(seed, 6)
    left, right = world.hosts[:3], world.hosts[3:]
    world.split(left, right)
    world.run(10)
    world.rotate(left[1])
    world.run(10)
    world.rotate(right[1])
    world.run(65)
    assert len(keys(world)) == 2
    world.heal()
    world.run_until(lambda: world.all_alive() and world.converged() and len(keys(world)) == 1, 60)


@pytest.mark.parametrize("loss", long_except([0.0, 0.1], 0.1))
def test_an_expelled_host_is_refused_by_all_within_two_seconds(seed, loss):
    world = cluster(seed, 16, loss=loss)
    thief = world.hosts[5]
    others = [host for host in world.hosts if host is not thief]
    world.expel(world.hosts[0], thief.id)
    world.run(2)
    assert world.all_see(thief, "left")
    assert all(thief.id in host.node.sealer.expelled for host in others)
    assert len(keys(world, others)) == 1
    assert keys(world, others).isdisjoint(thief.ring.keys)
    world.crash(thief)
    world.boot(thief, seeds=range(16))
    world.run(10)
    assert keys(world, others).isdisjoint(thief.ring.keys), "it was given the key"
    assert world.all_see(thief, "left")
    assert {n for _, n, _ in world.happened(MemberFailed)} <= {thief.n}, "the expulsion cost a bystander"


def test_key_given_to_an_expelled_host_during_a_partition_is_replaced(seed):
    world = cluster(seed, 8)
    left, right = world.hosts[:4], world.hosts[4:]
    thief = right[3]
    world.split(left, right)
    world.run(30)
    world.expel(left[0], thief.id)
    world.run(30)
    world.rotate(right[0])
    world.run(30)
    assert thief.ring.primary == right[0].ring.primary
    world.heal()
    others = [host for host in world.hosts if host is not thief]
    world.run_until(lambda: keys(world, others) == keys(world, left), 60)
    assert keys(world, others).isdisjoint(thief.ring.keys)


@pytest.mark.long
def test_expulsions_in_both_partitions_trigger_another_key_rotation(seed):
    world = cluster(seed, 8)
    left, right = world.hosts[:4], world.hosts[4:]
    world.split(left, right)
    world.run(30)
    world.expel(left[0], right[3].id)
    world.expel(right[0], left[3].id)
    world.run(30)
    assert not any(host.node.ring_key_due(world.now) for host in world.hosts)
    world.heal()
    honest = [*left[:3], *right[:3]]
    world.run_until(lambda: any(host.node.ring_key_due(world.now) for host in honest), 60)
    (maker,) = (host for host in honest if host.node.ring_key_due(world.now))
    world.rotate(maker)
    world.run(3)
    assert len(keys(world, honest)) == 1
    assert keys(world, honest).isdisjoint({*left[3].ring.keys, *right[3].ring.keys})
    assert not any(host.node.ring_key_due(world.now) for host in honest)


def test_ring_key_record_with_a_forged_version_is_rejected(seed):
    world = cluster(seed, 4)
    thief, first = world.hosts[3], world.hosts[0]
    item = thief.node.rotate(world.now, 2**62)
    world.put(thief, item)
    world.put(thief, item.__class__(item.kind, item.id, item.version._replace(incarnation=9), item.body))
    world.run(5)
    assert first.store.get(Kind.RING_KEY, item.id) is None
    assert keys(world, [first]).isdisjoint({thief.node.ring.ring(world.now).primary})


@pytest.mark.parametrize("incarnation", [0, 9], ids=["forgotten", "above the expulsion"])
def test_unsigned_record_cannot_undo_an_expulsion(seed, incarnation):
    """One half expels a host, the other forgets it as one that is off, or believes the thief."""
    world = cluster(seed, 6)
    left, right = world.hosts[:3], world.hosts[3:5]
    thief = world.hosts[5]
    world.split(left, [*right, thief])
    world.run(10)
    world.expel(left[0], thief.id)
    world.run(10)
    forgotten = Forgotten("host5", "host3", world.wall_ms())
    version = Version(incarnation, world.wall_ms(), right[0].id)
    world.put(right[0], Item(Kind.FORGOTTEN, thief.id, version, forgotten))
    world.run(2)
    world.heal()
    honest = [*left, *right]
    world.run_until(lambda: keys(world, honest) == keys(world, left), 60)
    world.run(10)
    for host in honest:  # what a restart reads
        assert host.store.get(Kind.FORGOTTEN, thief.id).body.signature
        assert thief.id in host.node.sealer.expelled
    assert keys(world, honest).isdisjoint(thief.ring.keys)
