"""A host that was set up anew takes the place of the one before, where it is that machine beyond doubt."""

import re

import msgspec
import pytest

from meshd.core.plan import names
from meshd.core.plan.changes.kinds import LINK
from meshd.core.plan.objects import Finding
from meshd.core.swim.members import Member
from meshd.core.swim.suspicion import Suspicion
from meshd.features.hosts.address_checks import HEARD_S, SHARED
from meshd.features.hosts.reinstalled import forget_former_identities, replaced_hosts_alarm
from meshd.model import Rank
from tests.support.alarms import text_of
from tests.support.world import World

CARD, OTHER_CARD = b"\2" + bytes(5), b"\2" + bytes(4) + b"\1"


def reinstalled(name="host3", nic=CARD, rank=Rank.FAILED, number=2, before=CARD):
    """Four hosts; the last stands where the third was. Returns the world, that one and its successor."""
    world = World(4)
    old, new = world.hosts[2:]
    for host in world.hosts:
        was, now = host.members[old.me], host.members[new.me]
        facts = msgspec.structs.replace(now.facts, name=name, address=bytes((192, 0, 2, number + 1)))
        host.members[new.me].facts = facts
        host.knows(old.me, rank, was.facts)
        host.hosts[old.me] = msgspec.structs.replace(host.hosts[old.me], hardware=before)
        host.hosts[new.me] = msgspec.structs.replace(host.hosts[new.me], name=name, hardware=nic)
    if rank == Rank.FAILED:
        world.down.add(old.me)
    return world, old, new


async def test_it_gives_up_the_one_before_and_nobody_else_does():
    world, old, new = reinstalled()
    for host in world.hosts[:2]:
        await forget_former_identities(host)
        assert text_of(replaced_hosts_alarm(host)) == "", "it is being settled"
        assert not host.forgotten
    await forget_former_identities(new)
    for host in (*world.hosts[:2], new):
        assert [*host.forgotten] == [old.me]
        assert host.forgotten[old.me].name == "host3"
        assert host.forgotten[old.me].name == "host3"


@pytest.mark.parametrize(
    "differs",
    [{"nic": OTHER_CARD}, {"nic": b""}, {"nic": b"", "before": b""}, {"name": "host9"}],
    ids=["another card", "a card that is not known", "neither card is known", "another name"],
)
async def test_where_it_may_be_another_machine_an_operator_is_asked_with_the_command(differs):
    world, old, new = reinstalled(**differs)
    for host in (world.hosts[0], new):
        await forget_former_identities(host)
        assert not host.forgotten
        called = "host3" if "name" in differs else old.me.hex()[:8]
        place = f"{differs.get('name', 'host3')} at 192.0.2.3 has replaced {called}, "
        assert text_of(replaced_hosts_alarm(host)).startswith(place)
        assert text_of(replaced_hosts_alarm(host)).endswith(f": meshctl forget {called} --fenced")


def test_nobody_is_asked_to_forget_a_host_that_may_run():
    world, old, new = reinstalled(name="host9")
    host = world.hosts[0]
    host.members[old.me].last_seen = host.clock.now() - 1
    assert text_of(replaced_hosts_alarm(host)) == "", "it was just heard"
    host.members[old.me].last_seen = host.clock.now() - HEARD_S - 1
    assert text_of(replaced_hosts_alarm(host))
    host.alarms.report(SHARED("two hosts have one address"))
    assert text_of(replaced_hosts_alarm(host)) == ""
    world.down |= {each.me for each in world.hosts[:2]}
    assert text_of(replaced_hosts_alarm(new)) == "", "who is alone cannot tell"


@pytest.mark.parametrize("differs", [{"rank": Rank.ALIVE}, {"rank": Rank.LEFT}, {"number": 7}])
async def test_a_host_that_lives_has_left_or_was_elsewhere_has_no_successor(differs):
    world, _, new = reinstalled(**differs)
    for host in (world.hosts[0], new):
        await forget_former_identities(host)
        assert not host.forgotten
        assert text_of(replaced_hosts_alarm(host)) == ""


@pytest.mark.parametrize("named", [names.veth, names.peer, names.container_device])
async def test_it_waits_until_nothing_of_the_one_befores_endpoints_is_left_in_the_kernel(named):
    _, old, new = reinstalled()
    new.kernel.links = dict.fromkeys(["br-lan", named(b"e" * 16)])
    stale = new.reconciler.found["stale"]
    stale += [Finding(*LINK.named(name), "no record") for name in new.kernel.links]
    await forget_former_identities(new)
    assert not new.forgotten
    stale.pop()  # the container was adopted, and only an operator's bridge has no record
    await forget_former_identities(new)
    assert [*new.forgotten] == [old.me]


@pytest.mark.parametrize("doubt", ["shared address", "no old record", "no new record"])
async def test_in_doubt_nobody_is_given_up_and_the_kernel_is_not_read(doubt):
    _, old, new = reinstalled()
    new.reconciler.diff = None
    if doubt == "shared address":
        new.alarms.report(SHARED("two hosts have one address"))
    else:
        del new.hosts[old.me if doubt == "no old record" else new.me]
    await forget_former_identities(new)
    assert not new.forgotten


def test_two_living_hosts_are_enough_to_tell_and_a_failed_one_replaces_nobody():
    world, _, new = reinstalled(name="host9")
    host = world.hosts[0]
    world.down.add(world.hosts[1].me)
    assert text_of(replaced_hosts_alarm(host))
    host.knows(new.me, Rank.FAILED, host.members[new.me].facts)
    assert text_of(replaced_hosts_alarm(host)) == ""


async def test_of_several_hosts_before_each_is_given_up_or_named():
    _, old, new = reinstalled()
    for letter, nic in ((b"c", OTHER_CARD), (b"b", CARD), (b"a", OTHER_CARD)):
        id_ = letter * 16
        new.knows(id_, Rank.FAILED, new.members[old.me].facts)
        new.hosts[id_] = msgspec.structs.replace(new.hosts[old.me], hardware=nic)
    assert re.findall(r"forget (\w+)", text_of(replaced_hosts_alarm(new))) == [
        "61616161",
        "63636363",
    ]
    await forget_former_identities(new)
    assert [*new.forgotten] == [old.me, b"b" * 16]


def test_a_suspect_host_replaces_one_and_a_host_at_another_port_does_not():
    world, _, new = reinstalled(name="host9")
    host, member = world.hosts[0], world.hosts[0].members[new.me]
    member.suspicion = Suspicion(1, 0.0, 1)
    assert text_of(replaced_hosts_alarm(host))
    host.members[new.me] = Member(new.me, member.version, msgspec.structs.replace(member.facts, port=7000))
    assert text_of(replaced_hosts_alarm(host)) == ""
