"""Seeds may be names: looked up side by side, again while nobody else is alive, and never waited for."""

import re
import socket
import threading

import pytest
import trio

from meshd import config
from meshd.config import SOLITUDE_TOLD_S
from meshd.features.hosts.seeds import (
    AGAIN_S,
    ALARM,
    AT_ONCE,
    LOOKUP_S,
    REFRESH_S,
    UNANSWERED,
    Seeds,
    parse_all,
    resolve,
)
from meshd.model import Address
from tests.support.alarms import text_of
from tests.support.world import World

ONE, TWO, SIX = (Address(host, 7947) for host in ("192.0.2.2", "192.0.2.3", "2001:db8::2"))


class Resolver:
    def __init__(self, **names):
        self.names = names
        self.asked = []

    async def __call__(self, name):
        self.asked.append(name)
        found = self.names.get(name)
        if found == "hangs":
            await trio.sleep_forever()
        if found is None:
            raise OSError(-2, "Name or service not known")
        return found


async def test_a_name_stands_for_all_its_addresses_of_this_hosts_family(autojump_clock):
    seeds = Seeds(["192.0.2.3:7947", "host2"], Resolver(host2=[ONE.host, TWO.host, SIX.host]))
    assert seeds.addresses == [TWO], "at once"
    await seeds.resolve()
    assert seeds.addresses == [TWO, ONE, SIX]
    seeds.family = 4
    assert seeds.addresses == [TWO, ONE]
    assert text_of(seeds.trouble()) == ""
    seeds.use(parse_all(["host2:7000"]))
    assert seeds.addresses == [], "another port is another seed"


async def test_a_name_that_is_not_there_or_hangs_holds_up_no_other_and_is_told(autojump_clock):
    resolver = Resolver(good=[ONE.host], slow="hangs", six=[SIX.host])
    seeds = Seeds(["slow", "gone", "good", "six"], resolver)
    seeds.family = 4
    before = trio.current_time()
    await seeds.resolve()
    assert trio.current_time() - before == LOOKUP_S
    assert seeds.addresses == [ONE]
    said = text_of(seeds.trouble())
    for part in (
        "gone (Name or service not known)", f"slow (no answer within {LOOKUP_S:g} s)",
        "six (has no IPv4 address, which this host needs)",
    ):  # fmt: skip
        assert part in said
    assert "good" not in said
    resolver.names["good"] = None
    await seeds.resolve()
    assert seeds.addresses == [ONE], "the resolver may be away"
    seeds.use(parse_all(["good"]))
    assert "gone" not in text_of(seeds.trouble())


async def test_very_many_names_wait_their_turn_and_end_by_the_same_time(autojump_clock):
    names = [f"host{number}" for number in range(3 * AT_ONCE)]
    resolver = Resolver(**dict.fromkeys(names, "hangs"))
    seeds = Seeds(names, resolver)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(seeds.resolve)
        await trio.sleep(1)
        assert len(resolver.asked) == AT_ONCE
    assert (trio.current_time(), len(resolver.asked)) == (LOOKUP_S, len(names))


async def test_names_are_looked_up_again_while_this_host_is_alone_and_at_a_reload(autojump_clock):
    world = World(2)
    host, other = world.hosts
    world.down.add(other.me)
    resolver, told = Resolver(), []
    seeds = Seeds(["host2"], resolver)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(seeds.run, host, told.append)
        await trio.sleep(1)
        assert "host2 (Name or service not known)" in host.alarms[ALARM.code]
        resolver.names["host2"] = [ONE.host]
        await trio.sleep(AGAIN_S)
        assert told[-1] == [ONE]
        assert ALARM.code not in host.alarms
        world.down.clear()
        asked = len(resolver.asked)
        await trio.sleep(REFRESH_S / 2)
        assert len(resolver.asked) <= asked + 1
        seeds.use(parse_all(["host2", "192.0.2.3"]))
        await trio.sleep(0.1)
        assert told[-1] == [ONE, TWO]
        nursery.cancel_scope.cancel()


def test_a_host_that_names_itself_as_a_seed_misses_nobody():
    seeds = Seeds(["192.0.2.2:7947", "192.0.2.3"])
    assert seeds.seeds_excluding_own(ONE) == ["192.0.2.3:7947"]
    assert Seeds(["192.0.2.2"]).seeds_excluding_own(ONE) == []


async def test_a_host_that_never_met_anybody_names_its_seeds_after_a_while(autojump_clock):
    world = World(1)
    (host,) = world.hosts
    own = host.members[host.me].address.host
    seeds = Seeds([own, "host2"], Resolver(host2=[TWO.host]))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(seeds.run, host, lambda _: None)
        await trio.sleep(1)
        assert UNANSWERED.code not in host.alarms
        world.time += SOLITUDE_TOLD_S
        await trio.sleep(AGAIN_S)
        assert host.alarms[UNANSWERED.code].startswith(f"none of the seeds answers: host2 ({TWO.host}); ")
        seeds.use(parse_all([own]))
        await trio.sleep(0.1)
        assert UNANSWERED.code not in host.alarms, "it is the first host"
        nursery.cancel_scope.cancel()


async def test_what_only_this_host_can_reach_is_no_address_of_a_seed(monkeypatch):
    """Its own name leads to loopback, and avahi gives link-local addresses."""
    found = ("127.0.1.1", "::1", "fe80::1%eth0", ONE.host, ONE.host, SIX.host)
    answer = [(0, 0, 0, "", (host, 0)) for host in found]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: answer)
    assert await resolve("host2") == [ONE.host, SIX.host]


async def test_a_name_of_several_hosts_is_elsewhere_unless_this_host_is_all_that_it_means():
    seeds = Seeds(["all", "own", "192.0.2.3:7947"], Resolver(all=[ONE.host, TWO.host], own=[ONE.host]))
    await seeds.resolve()
    assert seeds.seeds_excluding_own(ONE) == ["all (192.0.2.2, 192.0.2.3)", str(TWO)]


@pytest.mark.parametrize(("hosts", "period_s"), [(1, 10), (2, 600)])
async def test_names_are_looked_up_often_while_alone_and_else_seldom(autojump_clock, hosts, period_s):
    resolver, told = Resolver(host2=[ONE.host]), []
    seeds = Seeds(["host2:7000", "192.0.2.3"], resolver)
    with trio.move_on_after(2.5 * period_s):
        await seeds.run(World(hosts).hosts[0], lambda found: told.append((trio.current_time(), found)))
    assert told == [(turn * period_s, [Address(ONE.host, 7000), TWO]) for turn in range(3)]
    assert resolver.asked == ["host2"] * 3


async def test_a_host_that_has_met_another_does_not_blame_its_seeds(autojump_clock):
    host, _ = World(2).hosts
    host.clock.now = trio.current_time
    with trio.move_on_after(700):
        await Seeds(["192.0.2.9"]).run(host, lambda _: None)
    assert host.alarms == {}


@pytest.mark.parametrize("error", [UnicodeError("label too long"), OSError("label too long")])
async def test_an_error_without_a_number_is_told_in_its_words_until_the_seed_is_dropped(error):
    async def refuse(name):
        raise error

    seeds = Seeds(["b", "a"], refuse)
    seeds.family = 4
    await seeds.resolve()
    assert "seeds: a (label too long), b (label too long);" in text_of(seeds.trouble())
    seeds.use(parse_all(["a"]))
    seeds.use(parse_all(["a", "b"]))
    assert "seeds: a (label too long);" in text_of(seeds.trouble())


@pytest.mark.parametrize("found", [[ONE.host], None])
async def test_a_seed_that_is_dropped_while_it_is_looked_up_stays_dropped(found):
    async def reloaded_meanwhile(name):
        seeds.use(parse_all([]))
        return await Resolver(host2=found)(name)

    seeds = Seeds(["host2"], reloaded_meanwhile)
    await seeds.resolve()
    assert (seeds.addresses, text_of(seeds.trouble())) == ([], "")


async def test_a_name_keeps_its_addresses_over_a_reload_and_any_family_will_do_at_first():
    seeds = Seeds(["host2"], Resolver(host2=[SIX.host]))
    await seeds.resolve()
    seeds.use(parse_all(["host2", "192.0.2.3"]))
    assert (seeds.addresses, text_of(seeds.trouble())) == ([SIX, TWO], "")
    seeds.family = 6
    assert seeds.addresses == [SIX]


async def test_a_resolver_that_hangs_is_left_behind(monkeypatch):
    released, ended, loop = threading.Event(), [], trio.lowlevel.current_trio_token()

    def hangs(*_, **__):
        loop.run_sync_soon(caller.cancel)
        ended.append(released.wait(30))
        return []

    monkeypatch.setattr(socket, "getaddrinfo", hangs)
    with trio.CancelScope() as caller:
        await resolve("host2")
    assert ended == []
    released.set()


async def test_names_without_any_address_of_this_hosts_family_are_told_in_order():
    seeds = Seeds(["c", "b", "a"], Resolver(c=[ONE.host], b=[ONE.host, SIX.host], a=[TWO.host]))
    seeds.family = 6
    await seeds.resolve()
    assert re.findall(r"(\w) \(has no IPv6", text_of(seeds.trouble())) == ["a", "c"]


async def test_a_lookup_takes_none_of_the_threads_that_other_work_shares(monkeypatch):
    shared, taken = trio.to_thread.current_default_thread_limiter(), []
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: taken.append(shared.borrowed_tokens) or [])
    await resolve("host2")
    assert taken == [0]


async def test_the_alarm_about_silent_seeds_ends_soon_after_a_peer_answers(autojump_clock):
    world = World(2)
    host, other = world.hosts
    world.down.add(other.me)
    peer = host.members.pop(other.me)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Seeds(["192.0.2.77"]).run, host, lambda _: None)
        await trio.sleep(1)
        world.time += SOLITUDE_TOLD_S
        await trio.sleep(AGAIN_S)
        assert UNANSWERED.code in host.alarms
        host.members[other.me] = peer
        world.down.clear()
        await trio.sleep(AGAIN_S)
        assert UNANSWERED.code not in host.alarms
        nursery.cancel_scope.cancel()


async def test_the_alarm_about_a_name_ends_soon_after_it_resolves_although_all_peers_answer(autojump_clock):
    host, other = World(2).hosts
    resolver = Resolver()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Seeds(["host2"], resolver).run, host, lambda _: None)
        await trio.sleep(1)
        assert ALARM.code in host.alarms
        resolver.names["host2"] = [host.members[other.me].address.host]
        await trio.sleep(AGAIN_S)
        assert ALARM.code not in host.alarms
        nursery.cancel_scope.cancel()


async def test_a_later_tokens_addresses_are_contacted_after_a_restart(tmp_path, autojump_clock):
    host, _ = World(2).hosts
    host.settings = config.parse(f'[gossip]\nkeyring = "{tmp_path}/keyring"', "meshd.toml")
    (tmp_path / "cluster.toml").write_text('extra_seeds = ["192.0.2.9:7947"]')
    told = []
    with trio.move_on_after(1):
        await Seeds([]).run(host, told.extend)
    assert told == [Address("192.0.2.9", 7947)]


@pytest.mark.parametrize(("named", "down", "lookups"), [(1, 1, 7), (1, 2, 1), (0, 2, 1), (None, 2, 7)])
async def test_a_name_is_looked_up_often_only_while_it_may_lead_to_a_missing_host(
    autojump_clock, named, down, lookups
):
    world = World(3)
    host = world.hosts[0]
    world.down.add(world.hosts[down].me)
    resolver = Resolver(home=None if named is None else [host.members[world.hosts[named].me].address.host])
    with trio.move_on_after(65):
        await Seeds(["home"], resolver).run(host, lambda _: None)
    assert len(resolver.asked) == lookups
