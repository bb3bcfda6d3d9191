"""Attach over hosts in memory; fake are kernel, journal and gossip (tests/support/world.py)."""

import errno
import os

import pytest
import trio
import trio.testing

from meshd.core.plan import names
from meshd.core.plan.changes.ops import PutAddr, PutLink
from meshd.core.plan.desired import host_veth_objects
from meshd.core.plan.objects import Addr, Link
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import BadRequest, Conflict, KernelError, NotFound, Unavailable
from meshd.features.addresses.answers import grant_or_refuse
from meshd.features.addresses.space import prefetch_blocks
from meshd.features.endpoints.detach import (
    detach,
)
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import networks
from meshd.messages import BlockAnswer, BlockAsk
from meshd.model import MOVED, Attachment, Endpoint, Kind, Version, text_ip
from meshd.system.kernel.devices.links import VethPeerSpec
from tests.support.attaching import ask, made
from tests.support.cluster import BOOT
from tests.support.kernel import REFUSED_BY_KERNEL
from tests.support.world import World, attach, free_counts
from tests.unit.interleave import before


def ip(attached):
    return text_ip(attached.endpoint.ips[0])


# --- the plain way --------------------------------------------------------------------------------------------
async def test_attach_makes_one_endpoint_with_its_link_its_records_and_its_rows_before_it_answers():
    world = World()
    (host,) = world.hosts
    network = await made(host)
    batches, being_made = len(host.disk.batches), set()
    before(host.disk, "commit", lambda: being_made.update(host.reconciler.being_made))
    found = await attach(host, ask(name="web", aliases=("a", "b", "a")))
    assert found.created
    assert found.endpoint.name == "web"
    assert found.endpoint.aliases == ("a", "b")
    assert found.endpoint.host == host.me
    birth = host.kernel.links[found.attachment.host_if]
    assert birth == VethPeerSpec(found.attachment.peer_if, found.endpoint.mac, 1450)
    assert len(host.disk.batches) == batches + 1  # both records in one batch: all or nothing
    assert [item.kind for item in host.disk.batches[-1]] == [Kind.ENDPOINT, Kind.ATTACHMENT]
    endpoint = host.disk.batches[-1][0]
    assert (endpoint.origin, endpoint.seq, endpoint.version.writer) == (host.me, 1, host.me)
    assert (network.id, found.id) in host.reconciler.told
    assert host.reconciler.settles == 1
    assert being_made == {found.attachment.host_if}  # not stale while the record is on its way
    assert host.reconciler.being_made == set()


async def test_an_endpoint_without_a_name_is_called_after_its_id():
    (host,) = World().hosts
    await made(host)
    found = await attach(host, ask())
    assert found.endpoint.name == f"ep-{found.id.hex()[:8]}"


async def test_a_bridge_network_needs_no_grants_and_its_endpoints_stay_on_this_host():
    world = World(2)
    one, two = world.hosts
    await networks.ensure_default_bridge(one)
    found = await attach(one, ask("bridge"))
    assert one.disk.batches[-1][0].kind == Kind.LOCAL_ENDPOINT
    assert not list(one.store.live(Kind.GRANT))
    assert found.id not in two.endpoints
    assert await detach(one.features.endpoints.ctx, found.id)
    assert one.store.get(Kind.LOCAL_ENDPOINT, found.id).dead


# --- idempotency ----------------------------------------------------------------------------------------------
async def test_attaching_again_gives_the_same_endpoint_and_writes_nothing():
    (host,) = World().hosts
    await made(host)
    request = ask(name="web", aliases=("a",), ips=("10.1.0.9",), mac="02:00:00:00:00:01")
    first = await attach(host, request)
    batches, links = len(host.disk.batches), dict(host.kernel.links)
    again = await attach(host, request)
    plain = await attach(host, ask())
    assert not again.created
    assert not plain.created
    assert again.id == plain.id == first.id
    assert again.endpoint == first.endpoint
    assert (len(host.disk.batches), host.kernel.links) == (batches, links)


@pytest.mark.parametrize(
    "flags, difference",
    [
        ({"name": "db"}, "name is web, not db"),
        ({"ips": ("10.1.0.10",)}, "ip is 10.1.0.9, not 10.1.0.10"),
        ({"mac": "02:00:00:00:00:02"}, "mac is 02:00:00:00:00:01, not 02:00:00:00:00:02"),
        ({"aliases": ("b",)}, "alias is a, not b"),
        ({"allow": ("forwarding",)}, "allow is none, not forwarding"),
    ],
)
async def test_the_same_place_with_other_flags_is_a_conflict_that_names_the_difference(flags, difference):
    (host,) = World().hosts
    await made(host)
    await attach(host, ask(name="web", aliases=("a",), ips=("10.1.0.9",), mac="02:00:00:00:00:01"))
    before = len(host.disk.batches)
    with pytest.raises(Conflict, match=difference):
        await attach(host, ask(**flags))
    assert len(host.disk.batches) == before


async def test_conflict_names_empty_settings_as_none():
    (host,) = World().hosts
    await made(host)
    await attach(host, ask())
    with pytest.raises(Conflict) as raised:
        await attach(host, ask(aliases=("a",), published=("8081:80",), labels={"app": "web"}))
    assert raised.value.what.endswith(
        ": alias is none, not a; publish is none, not 8081:80/tcp; label is none, not app=web"
    )


async def test_one_interface_name_is_one_endpoint_even_on_another_network():
    (host,) = World().hosts
    await made(host)
    await made(host, "red", subnet="10.2.0.0/24")
    await attach(host, ask(name="web"))
    with pytest.raises(Conflict, match="eth0 of this namespace is endpoint web of network blue"):
        await attach(host, ask("red"))
    other = await attach(host, ask("red", ifname="eth1"))
    assert other.created


async def test_two_callers_at_once_about_one_interface_make_one_endpoint():
    (host,) = World().hosts
    await made(host)
    found = []

    async def caller():
        found.append(await attach(host, ask()))

    async with trio.open_nursery() as nursery:
        for _ in range(10):
            nursery.start_soon(caller)
    assert len({one.id for one in found}) == 1
    assert sum(one.created for one in found) == 1
    assert len(host.kernel.links) == 1


async def test_what_an_endpoint_may_send_besides_its_own_is_this_host_s_record_and_in_its_firewall():
    (host,) = World().hosts
    await made(host)
    found = await attach(host, ask(allow=("dhcp-server,forwarding", "forwarding")))
    assert found.attachment.allow == ("forwarding", "dhcp-server")
    guarded = host_veth_objects(
        host.view(), found.id, found.endpoint, networks.settings_from_record(found.network)
    ).elements
    assert {of.set for of in guarded} >= {"forwarding", "dhcp"}
    assert "advertising" not in {of.set for of in guarded}


# --- what is refused ------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    "request_, error, words",
    [
        (ask("none"), BadRequest, "network none is a namespace without any network"),
        (ask("host"), BadRequest, "network host is this host's own namespace"),
        (ask("nosuch"), NotFound, "nosuch"),
        (ask(boot="another"), BadRequest, "netns.boot_id"),
        (ask(ifname="lo"), BadRequest, "ifname"),
        (ask(ifname=".."), BadRequest, "ifname"),
        (ask(mac="01:00:5e:00:00:01"), BadRequest, "mac: .* not a unicast"),
        (ask(mac="00:00:00:00:00:00"), BadRequest, "mac: .* not a unicast"),
        (ask(mac="02-00-00-00-00-01"), BadRequest, "mac: .* not of the form"),
        (ask(mac="02:00:00:00:00:01:02"), BadRequest, "mac: .* not of the form"),
        (ask(mac="2:0:0:0:0:1"), BadRequest, "mac: .* not of the form"),
        (ask(ips=("10.9.0.1",)), BadRequest, "10.9.0.1 is not in any subnet"),
        (ask(ips=("banana",)), BadRequest, "banana"),
        (ask(ips=("10.1.0.1",)), BadRequest, "10.1.0.1 .* the gateway"),
        (ask(ips=("10.1.0.255",)), BadRequest, "broadcast"),
        (ask(ips=("10.1.0.5", "10.1.0.6")), BadRequest, "too many addresses"),
        (ask(allow=("everything",)), BadRequest, "allow: 'everything' is not a valid value"),
    ],
)
async def test_what_cannot_be_is_refused_with_nothing_changed(request_, error, words):
    (host,) = World().hosts
    await made(host)
    before = len(host.disk.batches)
    with pytest.raises(error, match=words):
        await attach(host, request_)
    assert (len(host.disk.batches), host.kernel.links, free_counts(host)) == (before, {}, {})


async def test_a_mac_that_somebody_on_the_network_has_is_refused_naming_whom():
    world = World(2)
    one, two = world.hosts
    await made(one)
    for n in (1, 2):
        await attach(one, ask(cookie=n, name=f"web{n}", mac=f"02:00:00:00:00:0{n}"))
    for n in (1, 2):
        with pytest.raises(Conflict, match=f"endpoint web{n} on host1"):
            await attach(two, ask(mac=f"02:00:00:00:00:0{n}"))


async def test_a_host_that_must_not_allocate_says_why():
    (host,) = World().hosts
    await made(host)
    await host.features.hosts.own_record.drain(True)
    with pytest.raises(Unavailable, match="draining"):
        await attach(host, ask())
    await host.features.hosts.own_record.drain(False)
    host.alarms.suspend_allocation("this disk was cloned")
    with pytest.raises(Unavailable, match="this disk was cloned"):
        await attach(host, ask())


# --- rolled back whole ----------------------------------------------------------------------------------------
async def test_nothing_is_left_when_the_kernel_refuses_the_link():
    (host,) = World().hosts
    await made(host)
    before = len(host.disk.batches)
    host.kernel.fail_create = REFUSED_BY_KERNEL
    with pytest.raises(KernelError):
        await attach(host, ask())
    assert (len(host.disk.batches), host.kernel.links, free_counts(host), host.reconciler.being_made) == (
        before,
        {},
        {},
        set(),
    )
    host.kernel.fail_create = None
    assert ip(await attach(host, ask())) == "10.1.0.2"  # the address it would have had


async def test_nothing_is_left_when_the_journal_refuses():
    (host,) = World().hosts
    network = await made(host)
    host.disk.full = True
    with pytest.raises(Unavailable, match="disk is full"):
        await attach(host, ask())
    assert (host.kernel.links, free_counts(host), host.endpoints, host.attachments) == ({}, {}, {}, {})
    assert host.reconciler.being_made == set()
    host.disk.full = False
    assert (await attach(host, ask())).created
    assert network.id in host.networks


@pytest.mark.parametrize(
    ("number", "pid", "error", "words"),
    [
        (errno.EEXIST, 7, Conflict, "the namespace already has an interface eth0"),
        (errno.ESRCH, 7, BadRequest, "netns.pid: there is no process 7 here"),
        (errno.EEXIST, 0, KernelError, "File exists"),
        (errno.ENOMEM, 7, KernelError, "no memory"),
    ],
)
async def test_why_a_link_cannot_be_created_in_the_callers_namespace_is_said(number, pid, error, words):
    (host,) = World().hosts
    await made(host)
    said = "no memory" if number == errno.ENOMEM else os.strerror(number)
    host.kernel.fail_create = KernelError("device mh", errno=number, words=said)
    with pytest.raises(error, match=words):
        await attach(host, AttachRequest("blue", Netns(7, BOOT, pid=pid)))
    assert (host.kernel.links, host.endpoints) == ({}, {})


async def test_nothing_is_left_when_the_caller_is_cancelled_while_the_link_is_made():
    (host,) = World().hosts
    await made(host)
    with trio.CancelScope() as scope:
        scope.cancel()
        await attach(host, ask())
    assert scope.cancelled_caught
    assert (host.kernel.links, free_counts(host), host.endpoints) == ({}, {}, {})


async def test_the_endpoint_goes_again_when_the_kernel_refuses_its_bridge():
    (host,) = World().hosts
    network = await made(host)
    bridge = Link(f"mo{network.id.hex()[:8]}", "bridge", "", 1450)
    host.reconciler.refused = {PutLink(bridge): REFUSED_BY_KERNEL}
    with pytest.raises(KernelError, match="operation not supported"):
        await attach(host, ask())
    assert (host.kernel.links, free_counts(host), host.endpoints, host.attachments) == ({}, {}, {}, {})


async def test_where_ipv6_is_turned_off_the_refusal_says_how_to_turn_it_on():
    (host,) = World().hosts
    network = await made(host)
    gateway = Addr(f"mo{network.id.hex()[:8]}", bytes(15) + b"\1", 64)
    off = KernelError("address ::1/64", errno=errno.EACCES, words="ipv6: IPv6 is disabled on this device")
    host.reconciler.refused = {PutAddr(gateway): off}
    with pytest.raises(KernelError, match=r"^address ::1/64: ipv6: IPv6 is disabled") as caught:
        await attach(host, ask())
    assert "net.ipv6.conf.default.disable_ipv6=0" in caught.value.hint
    assert caught.value.errno == errno.EACCES


async def test_what_the_kernel_refuses_elsewhere_does_not_fail_an_attach():
    (host,) = World().hosts
    await made(host)
    host.reconciler.refused = {PutLink(Link("mo00000000", "bridge", "", 1450)): REFUSED_BY_KERNEL}
    assert (await attach(host, ask())).created


# --- addresses ------------------------------------------------------------------------------------------------
async def test_fifty_attaches_at_once_get_fifty_addresses():
    (host,) = World().hosts
    await made(host)
    found = []

    async def one(cookie):
        found.append(await attach(host, ask(cookie=cookie)))

    async with trio.open_nursery() as nursery:
        for cookie in range(1, 51):
            nursery.start_soon(one, cookie)
    assert len({ip(attached) for attached in found}) == 50
    assert len({attached.endpoint.mac for attached in found}) == 50


async def test_attaches_on_all_hosts_at_once_never_share_an_address_although_blocks_run_out():
    world = World(4)
    await made(world.hosts[0], subnet="10.1.0.0/25")
    found, failed = [], []

    async def one(host, cookie):
        try:
            found.append(await attach(host, ask(cookie=cookie)))
        except Unavailable as error:
            failed.append(error)

    async with trio.open_nursery() as nursery:
        for host in world.hosts:
            for cookie in range(1, 26):
                nursery.start_soon(one, host, cookie)
    addresses = [ip(attached) for attached in found]
    assert len(set(addresses)) == len(addresses)
    assert len(found) + len(failed) == 100
    assert len(found) >= 80  # of 125; who fails says whom to ask
    for error in failed:
        assert "blue" in error.what


async def test_a_host_without_space_asks_an_owner_and_then_has_the_address():
    world = World(2)
    one, two = world.hosts
    world.cut_off.add(two.me)
    await made(one)
    world.heal()  # the network was made without host2: it was dealt nothing
    found = await attach(two, ask())
    assert two.asked[0] == (one.me, None)
    assert one.grants.owner_of(found.endpoint.network, found.endpoint.index) == two.me
    assert two.grants.owner_of(found.endpoint.network, found.endpoint.index) == two.me


async def test_an_owner_that_does_not_answer_is_passed_over_for_the_next():
    world = World(3)
    one, two, three = world.hosts
    world.cut_off.add(three.me)
    await made(one)
    world.heal()
    one.disk.full = True  # it cannot make a grant durable, so it must not give one
    found = await attach(three, ask())
    asked = [owner for owner, _ in three.asked]
    assert asked[-1] == two.me
    assert one.grants.owner_of(found.endpoint.network, found.endpoint.index) == three.me


async def test_without_anybody_to_ask_the_error_says_who_holds_the_free_addresses():
    world = World(2)
    one, two = world.hosts
    world.cut_off.add(two.me)
    await made(one)
    world.heal()
    world.down.add(one.me)
    with pytest.raises(Unavailable, match=r"is reachable: host1 has \d+"):
        await attach(two, ask())
    assert two.asked == []


async def test_an_answer_that_is_lost_costs_no_addresses_and_never_gives_one_twice():
    world = World(2)
    one, two = world.hosts
    world.cut_off.add(two.me)
    network = await made(one)
    world.heal()
    world.gossip = False
    two.drop_answers = True
    with pytest.raises(Unavailable):
        await attach(two, ask())
    given = [item.body for item in one.store.live(Kind.GRANT) if item.body.owner == two.me]
    assert len(given) == 1
    for cookie in range(1, 100):  # the donor goes on; what it gave away is out of its reach
        attached = await attach(one, ask(cookie=cookie))
        assert not given[0].start <= attached.endpoint.index < given[0].start + given[0].size
    world.heal()
    two.drop_answers = False
    found = await attach(two, ask())
    assert given[0].start <= found.endpoint.index < given[0].start + given[0].size
    assert network.id == found.endpoint.network


async def test_an_explicit_address_in_another_hosts_block_is_handed_on_alone():
    world = World(2)
    one, two = world.hosts
    await made(one)
    found = await attach(two, ask(ips=("10.1.0.5",)))
    assert ip(found) == "10.1.0.5"
    assert two.asked == [(one.me, 5)]
    assert one.grants.owner_of(found.endpoint.network, 5) == two.me
    assert one.grants.owner_of(found.endpoint.network, 6) == one.me


async def test_an_explicit_address_whose_owner_is_away_is_an_error_that_names_the_owner():
    world = World(2)
    one, two = world.hosts
    await made(one)
    world.down.add(one.me)
    with pytest.raises(Unavailable, match="host1"):
        await attach(two, ask(ips=("10.1.0.5",)))
    assert free_counts(two) == {}


async def test_an_explicit_address_that_is_in_use_is_a_conflict_that_names_the_endpoint():
    world = World(2)
    one, two = world.hosts
    await made(one)
    held = await attach(one, ask(ips=("10.1.0.5",)))
    with pytest.raises(Conflict, match=f"{held.endpoint.name} on host1"):
        await attach(two, ask(ips=("10.1.0.5",)))


async def test_an_owner_does_not_hand_on_what_it_is_just_giving_out_itself():
    world = World(2)
    one, two = world.hosts
    network = await made(one)
    one.usage.reserve(network.id, 5, b"e" * 16)  # an attach is under way: nothing is committed yet
    answer = await grant_or_refuse(
        one.features.addresses.ctx, two.me, BlockAsk(9, network.id, 1, exact=True, start=5)
    )
    assert (answer.request, answer.grants) == (9, ())
    assert "10.1.0.5" in answer.refusal


@pytest.mark.parametrize(("start", "size"), [(5, 2**62), (255, 2), (256, 1)])
async def test_what_is_asked_for_beyond_the_subnet_is_refused(start, size):
    world = World(2)
    one, two = world.hosts
    network = await made(one)
    answer = await grant_or_refuse(
        one.features.addresses.ctx, two.me, BlockAsk(9, network.id, size, exact=True, start=start)
    )
    assert answer == BlockAnswer(9, (), "no subnet known to this host contains these addresses")


async def test_an_owner_answers_only_what_is_on_its_disk():
    world = World(2)
    one, two = world.hosts
    network = await made(one)
    one.disk.full = True
    answer = await grant_or_refuse(
        one.features.addresses.ctx, two.me, BlockAsk(9, network.id, 16, exact=False, start=0)
    )
    assert answer.grants == ()
    assert "disk is full" in answer.refusal


@pytest.mark.parametrize("stranger", [b"x" * 16, None])
async def test_only_another_member_is_given_space(stranger):
    (host,) = World().hosts
    network = await made(host)
    answer = await grant_or_refuse(
        host.features.addresses.ctx, stranger or host.me, BlockAsk(1, network.id, 16, exact=False, start=0)
    )
    assert answer.grants == ()
    assert answer.refusal


async def test_space_is_fetched_ahead_before_it_runs_out():
    world = World(2)
    one, two = world.hosts
    await made(one, subnet="10.1.0.0/26")  # host2 is dealt 32 of 64
    async with trio.open_nursery() as nursery:
        world.nursery = nursery
        for cookie in range(1, 29):
            await attach(two, ask(cookie=cookie))
            await trio.testing.wait_all_tasks_blocked()
            if two.asked:
                break
    assert two.asked == [(one.me, None)]
    assert len(two.endpoints) < 32  # no attach had to wait for it


@pytest.mark.parametrize(("subnet", "asked"), [("10.1.0.0/26", True), ("10.1.0.0/28", False)])
async def test_a_host_that_came_after_the_network_has_space_before_it_needs_any(subnet, asked):
    world = World(3)
    one, two, three = world.hosts
    world.down = {two.me, three.me}
    network = await made(one, subnet=subnet)
    world.down.clear()
    world.heal()
    async with trio.open_nursery() as nursery:
        world.nursery = nursery
        await two.features.hosts.own_record.drain(True)
        prefetch_blocks(two, two.features.networks.grant_requests)
        await trio.testing.wait_all_tasks_blocked()
        assert two.asked == []
        await two.features.hosts.own_record.drain(False)
        for _ in range(3):
            prefetch_blocks(two, two.features.networks.grant_requests)
            await trio.testing.wait_all_tasks_blocked()
    world.nursery = None
    assert two.asked == [(one.me, None)] * asked, "once; and not where a share would be less than an address"
    if asked:
        world.down.add(one.me)
        await attach(two, ask())
    assert bool(two.grants.owned(network.id, two.me)) == asked


# --- moving ---------------------------------------------------------------------------------------------------
async def test_an_address_detached_here_a_moment_ago_is_attached_there_with_its_id_and_mac():
    world = World(3)
    one, two, three = world.hosts
    await made(one)
    found = await attach(one, ask(name="web", ips=("10.1.0.5",)))
    incarnation = three.store.get(Kind.ENDPOINT, found.id).version.incarnation
    for here, there in ((one, two), (two, three), (three, one)):  # and back home again
        world.time -= 7.0  # whatever their clocks say
        assert await detach(here.features.endpoints.ctx, found.id)
        moved = await attach(there, ask(name="web", ips=("10.1.0.5",)))
        assert (moved.id, moved.endpoint.mac, ip(moved)) == (found.id, found.endpoint.mac, "10.1.0.5")
        assert all(host.endpoints[found.id].host == there.me for host in world.hosts)
        assert three.store.get(Kind.ENDPOINT, found.id).version.counter >= MOVED, "its tombstone is to stay"
        version = three.store.get(Kind.ENDPOINT, found.id).version
        assert version.incarnation > incarnation
        incarnation = version.incarnation
        assert [len(host.kernel.links) for host in world.hosts] == [host is there for host in world.hosts]
    assert two.asked == [(one.me, 5)]
    assert one.asked == [(three.me, 5)]


async def test_an_address_chosen_by_the_host_is_a_new_endpoint_whoever_had_it():
    (host,) = World().hosts
    await made(host, subnet="10.1.0.0/30")  # one address for endpoints
    found = await attach(host, ask())
    assert await detach(host.features.endpoints.ctx, found.id)
    again = await attach(host, ask())
    assert (ip(again), again.id == found.id) == (ip(found), False)


async def test_an_address_still_in_use_is_not_moved():
    world = World(2)
    one, two = world.hosts
    await made(one)
    await attach(one, ask(name="web", ips=("10.1.0.5",)))
    with pytest.raises(Conflict, match="in use by endpoint"):
        await attach(two, ask(name="web", ips=("10.1.0.5",)))
    assert two.asked == []


async def test_attaching_again_here_waits_until_the_former_link_is_gone():
    world = World()
    (host,) = world.hosts
    await made(host)
    found = await attach(host, ask(ips=("10.1.0.5",)))
    entered, leave = trio.Event(), trio.Event()
    committed = host.writer.commit

    async def slow(items, forget=()):
        await committed(items, forget)
        host.writer.commit = committed
        entered.set()
        await leave.wait()

    host.writer.commit = slow
    async with trio.open_nursery() as nursery:
        nursery.start_soon(detach, host.features.endpoints.ctx, found.id)
        await entered.wait()  # the record has ended, the link is still there
        nursery.start_soon(attach, host, ask(cookie=8, ips=("10.1.0.5",)))
        await trio.testing.wait_all_tasks_blocked()
        assert host.attachments == {}
        leave.set()
    assert host.attachments[found.id].netns_cookie == 8
    assert list(host.kernel.links) == [found.attachment.host_if]


async def test_a_detach_that_comes_twice_does_not_end_what_has_the_address_by_then():
    """With its address comes its id."""
    (host,) = World().hosts
    await made(host)
    found = await attach(host, ask(ips=("10.1.0.5",)))
    settled, entered, leave = host.reconciler.settled, trio.Event(), trio.Event()

    async def slow():
        host.reconciler.settled = settled
        entered.set()
        await leave.wait()

    host.reconciler.settled = slow
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(detach, host.features.endpoints.ctx, found.id)
        await entered.wait()
        nursery.start_soon(attach, host, ask(cookie=8, ips=("10.1.0.5",)))
        await trio.testing.wait_all_tasks_blocked()
        leave.set()
    assert host.attachments[found.id].netns_cookie == 8


async def test_an_endpoint_that_comes_back_to_its_only_host_leaves_no_lasting_tombstone():
    (host,) = World().hosts
    await made(host)
    for turn in range(2):
        found = await attach(host, ask(ips=("10.1.0.5",)))
        assert host.store.get(Kind.ENDPOINT, found.id).version == Version(
            host.clock.wall_ms() + turn, 0, host.me
        )
        await detach(host.features.endpoints.ctx, found.id)


@pytest.mark.parametrize("driver", ["overlay", "bridge"])
async def test_an_address_that_several_had_comes_with_the_id_of_the_last(driver):
    (host,) = World().hosts
    await made(host, driver=driver, subnet="10.1.0.0/30")
    for _ in range(3):
        host.world.time += 1
        last = await attach(host, ask())
        await detach(host.features.endpoints.ctx, last.id)
    assert (await attach(host, ask(ips=("10.1.0.2",)))).id == last.id


async def test_a_former_id_is_not_used_where_another_endpoint_has_its_device_name():
    (host,) = World().hosts
    await made(host)
    former = await attach(host, ask(ips=("10.1.0.5",)))
    await detach(host.features.endpoints.ctx, former.id)
    drawn = iter([former.id[:8] + bytes(8), b"n" * 16])
    host.entropy = lambda size: next(drawn)
    await attach(host, ask(cookie=8))
    assert (await attach(host, ask(ips=("10.1.0.5",)))).id == b"n" * 16


# --- the records ----------------------------------------------------------------------------------------------
async def test_the_records_say_all_that_was_asked_for():
    (host,) = World().hosts
    network = await made(host)
    host.entropy = lambda size: b"\xab" * size
    request = ask(
        ifname="net1", boot="", name="web", aliases=("b", "a"), published=("81:80",), allow=("forwarding",)
    )
    found = await attach(host, request, "cni/blue/c1/net1", caller=4711)
    assert host.endpoints[found.id] == Endpoint(
        network.id, host.me, "web", 2, (bytes((10, 1, 0, 2)),), names.endpoint_mac(found.id), "net1",
        ("b", "a"), ("81:80/tcp",), 1_700_001_000_000, check_details=("*",),
    )  # fmt: skip
    assert host.attachments[found.id] == Attachment(
        BOOT,
        7,
        "/run/netns/7",
        "net1",
        "mhabababab",
        "mpabababab",
        "cni/blue/c1/net1",
        allow=("forwarding",),
        on_link=(),
    )
    assert host.locks.callers == {found.id: 4711}


async def test_a_mac_is_one_networks_and_never_its_gateways():
    (host,) = World().hosts
    gateway = names.gateway_mac((await made(host)).id).hex(":")
    await made(host, "red", subnet="10.2.0.0/24")
    with pytest.raises(Conflict, match="is used by the gateway of network blue"):
        await attach(host, ask(mac=gateway))
    for cookie, network in enumerate(("blue", "red"), 1):
        await attach(host, ask(network, cookie, mac="02:00:00:00:00:01"))
    assert (host.locks.macs, host.locks.callers) == ({}, {})


async def test_an_encrypted_network_takes_no_endpoint_without_a_working_tunnel():
    (host,) = World().hosts
    network = await made(host, options={"encrypted": "yes"})
    host.reconciler.tunnels.trouble = KernelError("the tunnel's port is taken")
    bridge = Link(f"mo{network.id.hex()[:8]}", "bridge", "", 1450)
    host.reconciler.refused = {PutLink(bridge): REFUSED_BY_KERNEL}  # the tunnel's error explains more
    with pytest.raises(KernelError, match="the tunnel's port is taken"):
        await attach(host, ask())
    host.wireguard.kind = lambda name: ""
    with pytest.raises(Unavailable, match="it has no WireGuard"):
        await attach(host, ask())
    assert (host.kernel.links, host.endpoints, free_counts(host)) == ({}, {}, {})


async def test_the_attach_that_leaves_little_space_fetches_more_in_the_background():
    one, two = World(2).hosts
    await made(one, subnet="10.1.0.0/29")
    jobs = []
    two.tasks.background = lambda *job: jobs.append(job)
    for cookie in (1, 2, 3):
        await attach(two, ask(cookie=cookie))
    assert two.asked == []
    fetch, *args = jobs[-1]
    await fetch(*args)
    assert two.asked == [(one.me, None)]


async def test_the_record_has_both_indices_of_addresses_that_do_not_share_one():
    (host,) = World().hosts
    await networks.create_network(host, NetworkRequest("blue", subnets=("10.1.0.0/24", "fd00:1::/64")))
    found = await attach(host, ask(ips=("10.1.0.9", "fd00:1::8")))
    assert host.endpoints[found.id].apart == (9, 8)
