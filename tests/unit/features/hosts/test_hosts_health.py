"""What a host tells its operator and its service manager of itself."""

import pytest
import trio

from meshd.alarms import AlarmKind
from meshd.core.node.pathmtu import MeasuredPath
from meshd.core.plan.host.forwarding import ForwardingSettings
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import KernelError
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.hosts import health, mtuwatch, vm_snapshot
from meshd.features.hosts.health import STATUS_S, systemd_status_line, update_status_line
from meshd.features.networks.networks import create_network
from meshd.model import Network, Rank, Subnet
from meshd.system.kernel.host import sysctls
from tests.support.world import World, attach


def test_the_managers_line_counts_hosts_that_have_not_left_and_what_there_is_to_see_to():
    world = World(4)
    host = world.hosts[0]
    assert (
        systemd_status_line(host, host.features.hosts.mtu_watch)
        == "STATUS=host1: hosts: 4 alive; 0 endpoints here; kernel in sync"
    )
    for other, rank in zip(world.hosts[2:], (Rank.FAILED, Rank.LEFT), strict=True):
        host.sees(other, rank)
    host.alarms.report(AlarmKind("disk")("full"))
    host.reconciler.found |= {"missing": ["a", "b"], "stale": ["c"]}
    assert systemd_status_line(host, host.features.hosts.mtu_watch) == (
        "STATUS=host1: hosts: 2 alive, 1 failed; 0 endpoints here; kernel 2 missing, 1 stale; 1 needing attention (meshctl status)"
    )


async def test_the_manager_is_told_what_has_changed_and_again_what_did_not_reach_it(
    autojump_clock, monkeypatch, nursery
):
    (host,), told, reached = World().hosts, [], False

    def notify(line):
        told.append(line)
        return reached

    monkeypatch.setattr(health, "notify", notify)
    nursery.start_soon(update_status_line, host, host.features.hosts.mtu_watch)
    await trio.sleep(1.5 * STATUS_S)
    assert len(told) > 1
    reached = True
    await trio.sleep(3 * STATUS_S)
    told.clear()
    await trio.sleep(3 * STATUS_S)
    assert told == []
    host.alarms.report(AlarmKind("disk")("full"))
    await trio.sleep(3 * STATUS_S)
    assert told == [systemd_status_line(host, host.features.hosts.mtu_watch)]


def test_a_narrow_path_is_told_of_once_and_once_more_when_it_is_mended():
    host, other = World(2).hosts
    host.networks[b"n" * 16] = Network("blue", "overlay", (Subnet("10.1.0.0/24", "10.1.0.1"),), mtu=1450)
    watch, told = mtuwatch.MtuWatch(), []
    for mtu in (1500, 1400, 1400, 1500, 1500):
        host.node.paths.update({other.me: MeasuredPath(other.me, mtu, 1500)})
        watch.check(host)
        told.append((len(watch.lines()), [event["kind"] for event in host.events.recent()]))
    begun = ["mtu-mismatch"]
    assert told == [(0, []), (1, begun), (1, begun), (0, [*begun, "mtu-mended"]), (0, [*begun, "mtu-mended"])]


async def test_both_ends_of_a_path_advise_the_mtu_of_its_narrower_direction(nursery, autojump_clock):
    world = World(2)
    one, two = world.hosts
    await create_network(one, NetworkRequest("blue"))
    world.nursery = nursery
    for host, other, mtu in ((one, two, 1400), (two, one, 1404)):
        host.node.paths[other.me] = MeasuredPath(other.me, mtu, 1500)
        host.features.hosts.mtu_watch.check(host)
    await trio.sleep(30)
    for host in world.hosts:
        (line,) = host.features.hosts.mtu_watch.lines()
        assert "set `mtu = 1350` under" in line
        assert [each["kind"] for each in host.events.recent() if "mtu" in each["kind"]] == ["mtu-mismatch"]


@pytest.mark.parametrize(("member", "advice"), [(True, "meshctl ping host2"), (False, "routes and firewall")])
def test_a_send_error_says_where_to_look(member, advice):
    host, other = World(2).hosts
    host.gossip.recent_send_error = lambda: "not sent"
    host.gossip.unsent_to = host.members[other.me].address if member else None
    (line,) = health.health(host, host.features.hosts.mtu_watch)
    assert line.endswith(advice)


async def look_every_second(watch, seconds):
    for _ in range(int(seconds)):
        await trio.sleep(1)
        watch.check()


async def test_a_clock_that_is_set_again_and_again_costs_a_session_now_and_then(autojump_clock):
    (host,), renewed = World().hosts, []
    host.node.renew = lambda why, now: renewed.append(why)
    host.gossip.pump = lambda: renewed.append(trio.current_time())
    host.clock.now = trio.current_time
    clocks = vm_snapshot.ClockJumpDetector(lambda: 3 * trio.current_time(), trio.current_time)
    await look_every_second(vm_snapshot.ClockJumpWatch(host, clocks), 2.5 * vm_snapshot.REST_S)
    first, later = "the wall clock jumped by +2.0 s", "the wall clock jumped by +120.0 s"
    assert renewed == [first, 1, later, 61, later, 121]


async def test_forwarding_that_was_turned_on_since_the_last_reading_is_not_reported(monkeypatch, tmp_path):
    monkeypatch.setattr(sysctls, "ROOT", tmp_path)
    (host,) = World(1).hosts
    await create_network(host, NetworkRequest("six", subnets=("fd00:1::/64",)))
    await attach(host, AttachRequest("six", Netns(1)))
    host.forwarding = ForwardingSettings(v4=True, v6=False)
    switch = tmp_path / "net/ipv6/conf/all/forwarding"
    switch.parent.mkdir(parents=True)
    for value, alarms in (("0", 1), ("1", 0)):
        switch.write_text(value)
        assert len(health.health(host, host.features.hosts.mtu_watch)) == alarms


async def test_health_has_a_line_from_each_source(monkeypatch, tmp_path):
    monkeypatch.setattr(sysctls, "ROOT", tmp_path)
    host, other = World(2).hosts
    for cookie, (name, subnet) in enumerate(
        {"four": "10.1.0.0/24", "six": "fd00:1::/64", "gone": "10.2.0.0/24"}.items(), 1
    ):
        last = await create_network(host, NetworkRequest(name, subnets=(subnet,)))
        await attach(host, AttachRequest(name, Netns(cookie)))
    del host.networks[last.id]
    await create_network(host, NetworkRequest("elsewhere"))
    host.alarms.report(AlarmKind("disk")("the disk is full"))
    host.gossip.recent_send_error = lambda: "nothing can be sent"
    host.node.paths[other.me], host.forwarding = (
        MeasuredPath(other.me, 1400, 1500),
        ForwardingSettings(v4=False, v6=False),
    )
    host.features.hosts.mtu_watch.check(host)
    host.reconciler.tunnels.trouble = KernelError("no tunnel")
    host.members[other.me].unanswered_since, host.node.seen_at[other.me] = 1, bytes((203, 0, 113, 7))
    starts = [
        "the disk is full",
        "the path from host1 to host2",
        "encrypted networks reach no other host",
        "IPv4 is not forwarded on this host: endpoints of network four cannot",
        "IPv6 is not forwarded on this host: endpoints of network six cannot",
        "nothing can be sent",
        "NAT changes this host's address",
    ]
    assert [
        line[: len(start)]
        for line, start in zip(health.health(host, host.features.hosts.mtu_watch), starts, strict=True)
    ] == starts
    assert "; 3 endpoints here; kernel in sync; 7 needing attention" in systemd_status_line(
        host, host.features.hosts.mtu_watch
    )
    assert "; 0 endpoints here" in systemd_status_line(other, other.features.hosts.mtu_watch)


@pytest.mark.parametrize(("narrow", "more"), [(5, []), (6, ["the MTU of 1 more paths is also too small"])])
def test_five_narrow_paths_are_named_and_each_is_an_event_with_its_sizes(narrow, more):
    host, *others = World(narrow + 1).hosts
    host.networks[b"n" * 16] = Network("blue", "overlay", (Subnet("10.1.0.0/24", "10.1.0.1"),), mtu=1450)
    host.node.paths.update({other.me: MeasuredPath(other.me, 1400, 1500) for other in others})
    host.features.hosts.mtu_watch.check(host)
    events = host.events.recent()
    assert host.features.hosts.mtu_watch.lines() == [event["text"] for event in events[:5]] + more
    assert [events[0][key] for key in ("mismatch", "hosts", "carried", "needed")] == [
        "narrow",
        ["host1", "host2"],
        1400,
        1500,
    ]
    host.world.down |= {other.me for other in others}
    host.features.hosts.mtu_watch.check(host)
    assert host.events.recent()[narrow:] == [event | {"kind": "mtu-mended"} for event in events]


async def test_a_clock_that_nobody_sets_costs_no_session(autojump_clock):
    (host,), renewed = World().hosts, []
    host.node.renew = lambda why, now: renewed.append(why)
    await look_every_second(
        vm_snapshot.ClockJumpWatch(host, vm_snapshot.ClockJumpDetector(trio.current_time, trio.current_time)),
        5,
    )
    assert renewed == []


async def test_a_peers_query_does_not_prolong_a_running_mtu_measurement(autojump_clock):
    host, other = World(2).hosts
    ends_at = [trio.current_time() + 1]
    host.node.measure_path = lambda _peer, _now: ends_at.append(trio.current_time() + 5)
    host.node.measuring = lambda _peer: trio.current_time() < ends_at[-1]
    host.node.known_path_mtu = lambda peer: 1384 if host.node.measuring(peer) else 1400
    await trio.sleep(0.5)
    assert await mtuwatch.smallest_path_mtu(host, other.me) == 1400
    assert len(ends_at) == 1
