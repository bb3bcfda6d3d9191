"""Traces with an end that is a WireGuard client, whose own machine cannot be inspected."""

import pytest
from msgspec.structs import replace

from meshd.core.state.attachments import CLIENT_IFNAME
from meshd.core.state.networks.request import NetworkRequest
from meshd.features.clients.listing import LIST, ClientShape
from meshd.features.diagnose.evidence.evidence import LOOK
from meshd.features.diagnose.facts import HostEvidence, Reply, Route, Survey
from meshd.features.diagnose.requests import TraceRequest
from meshd.features.networks.networks import create_network
from tests.support.trace_site import Site
from tests.unit.features.diagnose.asking import trace

LAPTOP = b"\xbb" * 16


@pytest.fixture
async def site(monkeypatch):
    site = Site(monkeypatch)
    site.blue = (await create_network(site.one, NetworkRequest("blue", subnets=("10.1.0.0/20",)))).id
    site.put("web", 0xAA, site.one, "10.1.0.2")
    site.put("laptop", 0xBB, site.two, "10.1.0.3")
    site.one.endpoints[LAPTOP] = replace(site.one.endpoints[LAPTOP], ifname=CLIENT_IFNAME)
    site.answers["host2", LOOK] = HostEvidence(answer="silent")
    return site


async def test_a_silent_client_is_blamed_only_if_the_source_has_no_fault(site):
    assert "is a WireGuard client" in (await site.trace("laptop", 80, Reply("silent"))).verdict
    inside = {"aa" * 16: Survey(routes={"out": Route("10.1.0.3", "blackhole", prefix="10.1.0.3/32")})}
    found = await site.trace("laptop", 80, Reply("unreachable"), inside=inside)
    assert "ip route del blackhole" in found.remedy


async def test_a_client_that_answers_some_pings_has_packet_loss(site):
    found = await site.trace("laptop", 80, Reply("answered", sent=250, lost=50))
    assert found.verdict.endswith("between host2 and laptop probably loses packets")


@pytest.mark.parametrize("ends", [("web", "laptop", 80), ("laptop", "web", 80, Reply("answered"))])
@pytest.mark.parametrize(
    ("handshake", "received", "answer", "state"),
    [
        pytest.param(None, [0], "silent", "wrong", id="never connected"),
        pytest.param(1, [180], "silent", "wrong", id="gone"),
        pytest.param(1, [180] * 10 + [212], "silent", "ok", id="firewall on the client"),
        pytest.param(1, [None], "answered", "ok", id="earlier helper"),
        pytest.param(1, [None], "silent", "warn", id="earlier helper, silent client"),
    ],
)
async def test_a_client_is_connected_only_if_it_is_heard(
    site, autojump_clock, ends, handshake, received, answer, state
):
    counts = iter(received)
    client = ClientShape("laptop", "blue", "host2", ["10.1.0.3"], {}, "ready", handshake=handshake)
    site.answers["host2", LIST] = lambda: [replace(client, received_bytes=next(counts, received[-1]))]
    site.answers["host2", LOOK] = HostEvidence(answer=answer)
    found = await trace(site.one, TraceRequest(*ends))
    assert [step.state for step in found.steps if step.step == "client"] == [state]


@pytest.mark.parametrize(
    ("target", "port", "blocked"),
    [("192.168.1.5", 445, True), ("10.1.0.1", 22, True), ("10.1.0.1", 53, False), ("web", 80, False)],
)
async def test_a_client_is_confined_even_if_an_earlier_helper_lets_probes_pass(site, target, port, blocked):
    found = await trace(site.one, TraceRequest("laptop", target, port, Reply("answered")))
    assert (found.ok, found.verdict.startswith("meshd blocks")) == (not blocked, blocked)
