"""Traces whose target is a WireGuard client, whose own machine cannot be inspected."""

import pytest
from msgspec.structs import replace

from meshd.core.state.attachments import CLIENT_IFNAME
from meshd.core.state.networks.request import NetworkRequest
from meshd.features.diagnose.evidence import LOOK
from meshd.features.diagnose.facts import Facts, Reply, Route, Survey
from meshd.features.networks.networks import create_network
from tests.support.trace_site import Site

LAPTOP = b"\xbb" * 16


@pytest.fixture
async def site(monkeypatch):
    site = Site(monkeypatch)
    site.blue = (await create_network(site.one, NetworkRequest("blue", subnets=("10.1.0.0/20",)))).id
    site.put("web", 0xAA, site.one, "10.1.0.2")
    site.put("laptop", 0xBB, site.two, "10.1.0.3")
    site.one.endpoints[LAPTOP] = replace(site.one.endpoints[LAPTOP], ifname=CLIENT_IFNAME)
    site.answers["host2", LOOK] = Facts(answer="silent")
    return site


async def test_a_silent_client_is_blamed_only_if_the_source_has_no_fault(site):
    assert "is a WireGuard client" in (await site.trace("laptop", 80, Reply("silent"))).verdict
    inside = {"aa" * 16: Survey(routes={"out": Route("10.1.0.3", "blackhole", prefix="10.1.0.3/32")})}
    found = await site.trace("laptop", 80, Reply("unreachable"), inside=inside)
    assert "ip route del blackhole" in found.remedy


async def test_without_a_probe_the_trace_says_that_the_tunnel_was_not_tested(site):
    found = await site.trace("laptop", 80)
    assert ("client", "unknown") in [(step.step, step.state) for step in found.steps]
