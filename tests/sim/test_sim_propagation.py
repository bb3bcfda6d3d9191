"""How news travels and heals, with whole nodes in a simulated network. Figures are printed (pytest -s)."""

import pytest
from world import cluster, size

from meshd.model import Item, Kind, Network, Subnet, Version


def everywhere(world, item):
    return all(
        (held := host.store.get(item.kind, item.id)) is not None and held.version >= item.version
        for host in world.running()
    )


def test_update_reaches_all_hosts_within_a_few_round_trips():
    world = cluster(1, size(16, soak=60))
    worst = 0.0
    for n in range(20):
        item = world.write(world.hosts[n % len(world.hosts)], f"-{n}")
        worst = max(worst, world.run_until(lambda i=item: everywhere(world, i), 1.0, world.latency_s / 4))
    print(
        f"\nnews at the last of {len(world.hosts)}: worst of 20 {worst / (2 * world.latency_s):.1f} round trips"
    )
    assert worst < 10 * 2 * world.latency_s


def test_anti_entropy_repairs_updates_lost_to_packet_loss(seed):
    world = cluster(seed, size(10, soak=20), loss=0.3)
    for step in range(40):
        world.write(world.hosts[step % len(world.hosts)], f"-{step}")
        world.run(0.1)
    took = world.run_until(world.converged, 20)
    print(f"\nseed {seed}: equal {took:.2f} s after the last write, at 30 % loss")


def test_partitioned_host_catches_up_on_missed_updates(seed):
    world = cluster(seed, 10, loss=0.05)
    away = world.hosts[7]
    world.split(world.hosts[:7] + world.hosts[8:])
    steps = size(25, soak=100)
    for step in range(steps):
        world.write(world.hosts[step % 7], f"-{step}")
        world.write(away, f"-{step}")
        world.run(0.2)
    world.heal()
    took = world.run_until(lambda: world.converged() and world.all_alive(), 30)
    print(f"\nseed {seed}: caught up {took:.2f} s after coming back")
    assert world.hosts[0].store.get(Kind.HOST, away.id).body.name == f"host7-{steps - 1}"


def test_record_larger_than_a_datagram_reaches_all_hosts_over_tcp():
    count = size(16, soak=30)
    world = cluster(2, count, loss=0.05)
    fetched = world.carried["fetches"]
    labels = {f"label-{n}": "v" * 1000 for n in range(50)}
    body = Network("big", "overlay", (Subnet("10.1.0.0/20", "10.1.0.1"),), labels=labels)
    item = Item(Kind.NETWORK, b"n" * 16, Version(0, 0, world.hosts[0].id), body)
    world.put(world.hosts[0], item)
    took = world.run_until(lambda: everywhere(world, item), 5.0, world.latency_s)
    print(f"\n50 kB at the last of {count}: {took:.3f} s, {world.carried['fetches'] - fetched} fetches")
    assert world.carried["fetches"] - fetched <= 2 * count, "each fetches it of one neighbour, not of all"


@pytest.mark.long
def test_idle_traffic_per_host_does_not_grow_with_the_cluster(seed):
    rates, many = [], size(25, soak=40)
    for count in (10, many):
        world = cluster(seed, count)
        world.run(10)
        before = world.carried["bytes"]
        world.run(30)
        rates.append((world.carried["bytes"] - before) / 30 / count)
    print(f"\nidle: {rates[0]:.0f} and {rates[1]:.0f} bytes a second a host, at 10 and {many} hosts")
    assert rates[1] < 1.2 * rates[0]
