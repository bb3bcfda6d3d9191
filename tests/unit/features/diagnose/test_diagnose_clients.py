"""Traces to a published port for a client outside the cluster."""

import pytest
import trio

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import NotFound, Unavailable
from meshd.features.diagnose.evidence.evidence import BEGIN, END, EXAMINE
from meshd.features.diagnose.facts import Reply, Route, Rule, Seen, Survey
from meshd.features.diagnose.requests import TraceRequest
from meshd.features.diagnose.trace import relay
from meshd.features.networks.networks import create_network
from meshd.model import text_ip
from tests.support.trace_site import Site
from tests.unit.features.diagnose.asking import ends, trace

CLIENT = "203.0.113.9"
PASSED = Seen(frozenset({"arrives", "routed", "leaves"}))
DROPPED = Seen(frozenset({"arrives", "routed"}), "'drop' in chain c", Rule("ip", "site", "c", 2))
BLACKHOLE = Survey(routes={"out": Route(CLIENT, "blackhole", prefix="203.0.113.0/24")})


@pytest.fixture
async def site(monkeypatch):
    site = Site(monkeypatch)
    site.blue = (await create_network(site.one, NetworkRequest("blue", subnets=("10.1.0.0/20",)))).id
    site.put("web", 0xAA, site.one, "10.1.0.2")
    site.put("db", 0xBB, site.two, "10.1.0.3", published=("8080:80/tcp",))
    site.address = text_ip(site.one.hosts[site.two.me].vtep)
    site.answers["host2", BEGIN] = True
    return site


async def traced(site, **seen):
    site.answers["host2", END] = seen
    return await trace(site.one, TraceRequest(CLIENT, site.address, 8080))


@pytest.mark.parametrize(
    ("seen", "ok", "words"),
    [
        ({"out_bare": PASSED, "back_bare": PASSED, "acknowledged": PASSED}, True, "completed a handshake"),
        ({"out_bare": PASSED, "back_bare": PASSED}, False, "no acknowledgement was seen"),
        ({"acknowledged": PASSED}, False, "no connection attempt"),
        ({"out_bare": DROPPED}, False, f"host2 drops connections from {CLIENT}"),
        ({"out_bare": PASSED, "back_bare": DROPPED}, False, "host2 drops the answers"),
    ],
)
async def test_only_a_whole_handshake_is_a_success(site, autojump_clock, seen, ok, words):
    found = await traced(site, **seen)
    assert (found.ok, words in found.verdict) == (ok, True), found


async def test_watching_is_reported_only_while_a_slow_host_watches(site, autojump_clock, monkeypatch):
    ask = relay.Hosts.ask

    async def ask_slowly(*arguments, **options):
        await trio.sleep(3)
        return await ask(*arguments, **options)

    async def watching(port=8080):
        return (await ends(site.one, CLIENT, site.address, port)).watching

    monkeypatch.setattr(relay.Hosts, "ask", ask_slowly)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(traced, site)
        await trio.sleep(2)
        assert not await watching()
        await trio.sleep(8)
        assert await watching()
        assert not await watching(port=22)
    assert not await watching()


async def test_a_bad_route_back_is_only_a_warning_if_no_packet_arrives(site, autojump_clock):
    site.answers["host2", EXAMINE] = BLACKHOLE
    found = await traced(site)
    assert found.verdict.startswith("no connection attempt")
    assert [step.command for step in found.steps if step.state == "warn"] == [
        "ip route del blackhole 203.0.113.0/24"
    ]


@pytest.mark.parametrize("answer", [False, Unavailable("host2 did not answer", "try again")])
async def test_a_host_that_did_not_watch_is_not_said_to_have_seen_nothing(site, autojump_clock, answer):
    site.answers["host2", BEGIN] = answer
    assert "the cause is unknown: host2 could not be asked" in (await traced(site)).verdict


async def test_an_endpoint_or_another_address_family_is_no_outside_client(site):
    for source, waits in ((CLIENT, True), ("10.1.0.2", False), ("web", False)):
        assert bool((await ends(site.one, source, site.address)).watch_s) == waits
    with pytest.raises(NotFound):
        await ends(site.one, "2001:db8::9", site.address)


@pytest.mark.parametrize(("port", "limited"), [(8080, True), (22, False)])
async def test_a_success_from_a_container_says_that_other_clients_were_not_tested(site, port, limited):
    request = TraceRequest("web", site.address, port, Reply("answered"))
    found = await trace(site.one, request)
    assert ("other addresses were not tested" in found.verdict) == ("CLIENT_IP" in found.remedy) == limited
