"""Living hosts of one name, and a host that hears nobody, are told of."""

import re

import msgspec
import pytest
import trio.testing

from meshd.config import SOLITUDE_TOLD_S
from meshd.core.plan.topology import NatTopology
from meshd.core.swim.members import hosts_by_name
from meshd.core.swim.suspicion import Suspicion
from meshd.features.hosts.peers import (
    NO_TCP,
    TCP_FAILURES,
    NoPeersWatch,
    duplicate_names_alarm,
    update_tcp_failure_alarm,
)
from meshd.model import Rank
from tests.support.alarms import text_of
from tests.support.world import World


def called(world, number, name, rank=Rank.ALIVE):
    """Have everybody see a host under a name, in a state."""
    for host in world.hosts:
        was = host.members[world.hosts[number].me]
        facts = msgspec.structs.replace(was.facts, name=name)
        host.knows(was.id, rank, facts)


def test_living_hosts_of_one_name_are_named_with_what_tells_them_apart():
    world = World(4)
    members = world.hosts[0].members
    assert text_of(duplicate_names_alarm(members.values())) == ""
    called(world, 2, "host2")
    said = text_of(duplicate_names_alarm(members.values()))
    assert said.startswith("several hosts have the same name: host2 (")
    for host, address in ((world.hosts[1], "192.0.2.2"), (world.hosts[2], "192.0.2.3")):
        assert f"{host.me.hex()[:8]} at {address}" in said
    members[world.hosts[2].me].suspicion = Suspicion(1, 0.0, 1)
    assert text_of(duplicate_names_alarm(members.values())) == "", "it may just have been set up anew"
    called(world, 2, "host2", Rank.FAILED)
    assert text_of(duplicate_names_alarm(members.values())) == "", "it was set up anew"
    called(world, 2, "host2")
    before = members[world.hosts[2].me]
    before.facts = msgspec.structs.replace(before.facts, address=bytes((192, 0, 2, 2)))
    assert text_of(duplicate_names_alarm(members.values())) == "", (
        "nobody has noticed yet that the one before is gone"
    )


@pytest.mark.parametrize(
    ("one", "other", "meant"),
    [
        (Rank.ALIVE, Rank.FAILED, 1),
        (Rank.FAILED, Rank.ALIVE, 2),
        (Rank.LEFT, Rank.FAILED, 2),
        (Rank.ALIVE, Rank.ALIVE, None),
        (Rank.FAILED, Rank.FAILED, None),
        (Rank.LEFT, Rank.LEFT, None),
    ],
)
def test_a_name_that_several_hosts_had_means_the_one_that_is_there_and_the_others_go_by_their_ids(
    one, other, meant
):
    world = World(4)
    here = world.hosts[0]
    called(world, 1, "web", one)
    called(world, 2, "web", other)
    found = hosts_by_name(here.members.values(), here.gone())
    assert found["web"] == (world.hosts[meant].me if meant else None)
    for number in (1, 2):
        host = world.hosts[number].me
        assert here.host_name(host) == ("web" if number == meant else host.hex()[:8])
        assert here.bare_name(host) == "web"
    assert here.host_name(here.me) == "host1"


def test_a_host_that_hears_none_of_those_it_knows_says_so_after_a_while_and_until_it_does():
    world = World(3)
    one, two, three = world.hosts
    solitude = NoPeersWatch()
    assert text_of(solitude.check(one)) == ""
    world.down |= {two.me, three.me}
    assert text_of(solitude.check(one)) == ""
    world.time += SOLITUDE_TOLD_S - 1
    assert text_of(solitude.check(one)) == ""
    world.time += 1
    assert text_of(solitude.check(one)).startswith("none of the other hosts is reachable: host2, host3; ")
    assert "same address" not in text_of(solitude.check(one))
    world.down.remove(two.me)
    assert text_of(solitude.check(one)) == ""
    world.down.add(two.me)
    assert text_of(solitude.check(one)) == "", "it begins anew"


def test_a_host_whose_others_have_all_gone_for_good_is_no_lonely_one():
    world = World(2)
    one, two = world.hosts
    solitude = NoPeersWatch()
    world.down.add(two.me)
    called(world, 1, "host2", Rank.LEFT)
    for _ in range(2):
        assert text_of(solitude.check(one)) == ""
        world.time += SOLITUDE_TOLD_S


def test_a_lonely_host_names_who_is_known_at_its_own_address():
    world = World(3)
    one, two, three = world.hosts
    was = one.members[two.me]
    facts = msgspec.structs.replace(was.facts, address=one.members[one.me].facts.address)
    one.knows(two.me, Rank.FAILED, facts)
    world.down |= {two.me, three.me}
    solitude = NoPeersWatch()
    solitude.check(one)
    world.time += SOLITUDE_TOLD_S
    one.members[two.me] = one.members.pop(two.me)  # behind host3
    assert text_of(solitude.check(one)).startswith("none of the other hosts is reachable: host2, host3; ")
    assert text_of(solitude.check(one)).endswith(
        "; host2 has the same address as this host, 192.0.2.1: change one of the two"
    )


@pytest.mark.parametrize(
    ("down", "lost"),
    [([0], "no host with a public address is reachable: host1; "), ([0, 2], "reachable: host1, host3; "), ([2], "")],
)  # fmt: skip
def test_a_host_behind_nat_that_has_lost_its_server_is_told_of_a_new_token(down, lost):
    world = World(3)
    here, solitude = world.hosts[1], NoPeersWatch()
    for host in world.hosts[1:]:
        here.knows(host.me, Rank.ALIVE, msgspec.structs.replace(here.members[host.me].facts, hidden=True))
    world.down |= {world.hosts[number].me for number in down}
    solitude.check(here)
    world.time += SOLITUDE_TOLD_S
    said = text_of(solitude.check(here))
    assert lost in said
    assert ("meshctl join TOKEN" in said) == bool(said) == bool(lost)


def test_a_host_that_hears_one_other_is_never_lonely():
    one, _ = (world := World(2)).hosts
    solitude = NoPeersWatch()
    for world.time in (0, 1000):
        assert text_of(solitude.check(one)) == ""


def test_shared_names_are_in_order_and_five_at_most():
    world = World(12)
    for number, name in enumerate("ffeeddccbbaa"):
        called(world, number, name)
    said = text_of(duplicate_names_alarm(world.hosts[0].members.values()))
    assert re.findall(r"(\w) \(", said) == ["a", "b", "c", "d", "e"]
    assert ") and 1 more;" in said
    assert text_of(duplicate_names_alarm(reversed(world.hosts[0].members.values()))) == said


@pytest.mark.parametrize("ends", ["repaired", "off"])
async def test_tcp_is_retried_only_after_a_failure_and_a_lasting_failure_is_reported(nursery, ends):
    world = World(3)
    (here, two, three), world.nursery = world.hosts, nursery

    async def rounds(count):
        for _ in range(count):
            update_tcp_failure_alarm(here, set())
            await trio.testing.wait_all_tasks_blocked()
        return here.alarms.get(NO_TCP.code, "")

    here.peers.streams.silent = {two.me, three.me}
    here.peers.streams.failures[two.me] = 1
    assert not await rounds(TCP_FAILURES - 1)
    assert re.fullmatch("TCP connections to host2 fail, .*: meshctl ping host2", await rounds(1))
    assert [*here.peers.streams.failures] == [two.me]
    if ends == "off":
        world.down.add(two.me)
    else:
        here.peers.streams.silent.clear()
    assert not await rounds(2)
    assert not here.peers.streams.failures


@pytest.mark.parametrize("away", ["restarting", "suspect"])
async def test_connections_that_fail_while_a_peers_daemon_is_down_raise_no_alarm(nursery, away):
    world = World(2)
    (here, other), world.nursery = world.hosts, nursery
    member = here.members[other.me]
    if away == "restarting":
        member.restart_incarnation, member.restart_until = member.incarnation, here.clock.now() + 30
    else:
        member.suspicion = object()
    here.peers.streams.silent, here.peers.streams.failures[other.me] = {other.me}, 1
    for number in range(2 * TCP_FAILURES):
        if number == TCP_FAILURES + 1:
            member.restart_until, member.suspicion, here.peers.streams.silent = 0.0, None, set()
        update_tcp_failure_alarm(here, set())
        await trio.testing.wait_all_tasks_blocked()
        assert not here.alarms.is_active(NO_TCP)
    assert not here.peers.streams.failures


def test_tcp_across_nat_is_reported_only_if_it_still_fails_in_a_later_round():
    here, there = World(2).hosts
    here.node.routes.topology, retried = NatTopology(indirect=frozenset({there.me})), set()
    for reported in (False, True):
        here.peers.streams.failures[there.me] = TCP_FAILURES
        update_tcp_failure_alarm(here, retried)
        assert here.alarms.is_active(NO_TCP) == reported


@pytest.mark.parametrize(
    ("kind", "lost", "reported"),
    [("relay", False, True), ("relay", True, False), ("nat", True, False), ("none", False, False)],
)
def test_tcp_is_not_blamed_while_gossip_has_no_path_either(monkeypatch, kind, lost, reported):
    here, there = World(2).hosts
    reach = here.node.routes.reach(there.me)._replace(kind=kind, lost=lost)
    monkeypatch.setattr(here.node.routes, "reach", lambda _: reach)
    here.peers.streams.failures[there.me] = TCP_FAILURES
    update_tcp_failure_alarm(here, {there.me})
    assert here.alarms.is_active(NO_TCP) == reported
