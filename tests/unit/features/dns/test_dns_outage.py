"""The alarm about resolvers that answer nothing."""

from types import SimpleNamespace

import pytest
import trio

from meshd.features.dns import outage
from tests.support.world import World

IDLE = "." * int(outage.IDLE_S / outage.PERIOD_S)
OLD, NEW, UPSTREAM = "192.0.2.53", "192.0.2.54", "192.0.2.55"


@pytest.fixture
async def site(nursery, monkeypatch):
    """A host that watches its resolvers. Those in ``working`` answer meshd's queries, which go to ``checked``."""
    (host,) = World(1).hosts
    site = SimpleNamespace(alarms=host.alarms, own_resolvers=[OLD], upstream=[], working=[], checked=[])
    site.relay = SimpleNamespace(asked=False, answered=False)
    site.docker_lookups = outage.DockerLookups()
    relayed = outage.ResolverCheck(site.relay, lambda: site.upstream or site.own_resolvers)
    docker = outage.ResolverCheck(site.docker_lookups, lambda: site.own_resolvers)

    async def any_answers(servers):
        site.checked.append(servers)
        return any(each in site.working for each in servers)

    monkeypatch.setattr(outage, "any_server_answers", any_answers)
    nursery.start_soon(outage.watch_resolver_outage, host, relayed, docker)
    await trio.sleep(outage.PERIOD_S / 2)
    return site


async def play(site, lookups, periods):
    """Let a period pass for each character, and return the alarm's text.

    ".": no queries. "a": answers. "x": no answers. "d": no answers, but meshd's own query gets one, as with one
    broken domain. "r": no queries, and the resolver works. "n": the host gets a new resolver, which is dead too.
    """
    for period in periods:
        lookups.asked = period in "axd"
        lookups.answered = period == "a"
        site.working = [OLD] if period in "dr" else []
        if period == "n":
            site.own_resolvers = [NEW]
        await trio.sleep(outage.PERIOD_S)
    return site.alarms.get(outage.ALARM.code, "")


@pytest.mark.parametrize("path", ["relay", "docker_lookups"])
@pytest.mark.parametrize(
    ("periods", "blamed", "checks"),
    [
        pytest.param("...aaa...", [], 0, id="well"),
        pytest.param("x.....", [], 0, id="one lost query"),
        pytest.param("xxaxxa", [], 2, id="short outages"),
        pytest.param("dddddd", [], 3, id="one domain"),
        pytest.param("axxx", [OLD], 2, id="dead"),
        pytest.param("x..x..x...", [OLD], 5, id="few queries"),
        pytest.param("xxxa", [], 2, id="answers return"),
        pytest.param("xxxd", [], 3, id="only the resolvers return"),
        pytest.param("xxxr...", [], 3, id="the resolvers return while nobody asks"),
        pytest.param("xxxn...", [], 2, id="replaced while nobody asks"),
        pytest.param("xxnx", [], 1, id="a new resolver inherits no failures"),
        pytest.param("xxxnxxx", [NEW], 4, id="the new resolver fails too"),
        pytest.param(f"xxx{IDLE}{IDLE}", [], 2 + len(IDLE), id="queries stop"),
    ],
)
async def test_the_alarm_needs_lasting_evidence(autojump_clock, site, path, periods, blamed, checks):
    alarm = await play(site, getattr(site, path), periods)
    assert ([each for each in (OLD, NEW) if each in alarm], len(site.checked)) == (blamed, checks)


async def test_a_host_without_resolvers_has_no_alarm(autojump_clock, site):
    site.own_resolvers = []
    assert (await play(site, site.relay, "xxxxx"), site.checked) == ("", [])


async def test_upstream_neither_ends_nor_is_advised_for_dockers_failures(autojump_clock, site):
    site.upstream = [UPSTREAM]
    for _ in range(outage.PERIODS_MIN):
        site.relay.asked = site.relay.answered = True
        alarm = await play(site, site.docker_lookups, "x")
    assert f"({OLD})" in alarm
    assert "upstream" not in alarm


async def test_dockers_answers_do_not_hide_a_dead_upstream(autojump_clock, site):
    site.upstream = [UPSTREAM]
    for _ in range(outage.PERIODS_MIN + 1):
        site.docker_lookups.asked = site.docker_lookups.answered = True
        alarm = await play(site, site.relay, "x")
    assert f"({UPSTREAM})" in alarm
