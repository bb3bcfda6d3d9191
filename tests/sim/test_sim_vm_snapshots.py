"""A virtual machine that is put back to a snapshot of its memory goes on with counters that its peers have seen; a copy of a
disk that boots, under another host's identity."""

import copy

import pytest

from meshd.core.node import SessionRenewed
from meshd.core.state.store import Store
from meshd.core.swim.events import Cloned, MemberFailed
from meshd.model import Kind
from tests.lab.labtools import long_except
from tests.sim.world import cluster, size

NOTICED_S = 15  # two of its pings in vain, each with a stream after it


def snapshot(host):
    """Keep the state of a running host. What cannot be copied are ciphers and a keyed hash, and these never change."""
    sealer = host.node.sealer
    fixed = [sealer._send_cipher, *sealer._receive_ciphers.values(), host.store.digests._hasher]
    return copy.deepcopy(host.node, {id(each): each for each in fixed})


def put_back(world, host, kept):
    host.node, host.store = kept, kept.store
    host.armed = float("inf")
    world._drain(host)


@pytest.mark.parametrize("count", long_except([2, 3, size(5, soak=8)], 3))
def test_host_restored_from_a_vm_snapshot_rejoins_with_a_new_session(seed, count):
    world = cluster(seed, count)
    host = world.hosts[-1]
    kept, session = snapshot(host), host.node.sealer.session
    world.run(600)
    later = world.write(host, "later")
    world.run(5)
    began = world.now
    put_back(world, host, kept)
    assert host.store.get(Kind.HOST, host.id) != later
    world.run_until(lambda: host.node.sealer.session != session, NOTICED_S)
    world.run_until(lambda: world.all_alive() and world.converged(), 10)
    assert host.store.get(Kind.HOST, host.id) == later, "it learns what it did and has forgotten"
    world.run(60)
    renewed = [n for _, n, _ in world.happened(SessionRenewed, since=began)]
    # Of two hosts neither can tell which one of them is not read.
    assert sorted(renewed) == ([0, 1] if count == 2 and 0 in renewed else [host.n]), f"seed {seed}"
    assert not world.happened(MemberFailed, since=began), f"seed {seed}"
    assert not any(m.degraded for each in world.hosts for m in each.node.swim.members.values())


@pytest.mark.parametrize("count", long_except([2, 3, size(5, soak=8)], 3))
def test_host_with_blocked_udp_renews_its_session_only_once(seed, count):
    world = cluster(seed, count)
    host, began = world.hosts[0], world.now
    for other in world.hosts[1:]:
        world.block_udp(host, other)
        world.block_udp(other, host)
    world.run(120)
    renewed = [n for _, n, _ in world.happened(SessionRenewed, since=began)]
    assert sorted(renewed) == ([0, 1] if count == 2 else [0]), f"seed {seed}"
    assert not world.accused(since=began)
    world.heal()
    world.run(30)
    assert world.all_alive()
    assert world.converged()


def test_clone_booted_from_a_disk_copy_yields_to_the_original_host(seed):
    world = cluster(seed, 5)
    first = world.hosts[2]
    disk = Store(b"cluster secret")
    for item in first.store.everything():
        disk.merge(item)
    world.run(30)
    began, copied = world.now, world.add(identity=first.id)
    copied.store = disk
    world.run_until(lambda: any(event.yields for _, _, event in world.happened(Cloned, since=began)), 30)
    assert {n for _, n, event in world.happened(Cloned, since=began) if event.yields} == {copied.n}, (
        f"seed {seed}"
    )
    world.crash(copied)
    world.hosts.remove(copied)
    world.run_until(lambda: world.all_alive() and world.converged(), 30)
    address = {host.node.swim.members[first.id].address for host in world.running()}
    assert address == {first.address}, f"seed {seed}"
    world.run(30)
    assert world.all_alive()


def test_clone_of_a_running_vm_yields_once_its_address_changes(seed):
    world = cluster(seed, 5)
    first = world.hosts[2]
    kept = snapshot(first)
    world.run(5)
    began, copied = world.now, world.add(identity=first.id)
    world.run(0)
    put_back(world, copied, kept)
    kept.move(copied.address, world.now)
    world._drain(copied)
    world.run_until(lambda: any(event.yields for _, _, event in world.happened(Cloned, since=began)), 30)
    assert {n for _, n, event in world.happened(Cloned, since=began) if event.yields} == {copied.n}, (
        f"seed {seed}"
    )
    world.crash(copied)
    world.hosts.remove(copied)
    world.run_until(lambda: world.all_alive() and world.converged(), 30)
    assert {host.node.swim.members[first.id].address for host in world.running()} == {first.address}
