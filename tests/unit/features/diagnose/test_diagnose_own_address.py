"""Traces within one container, and the objects that no remedy may delete."""

import pytest

from meshd.features.diagnose.checks import causes
from meshd.features.diagnose.facts import Device, End, PathEvidence, Qdisc, Reply, Route, Survey
from meshd.features.diagnose.faults import FaultLocation
from tests.unit.features.diagnose.asking import judge

WEB = End("web", "10.1.0.2", "aa", "02:01", "h1", "host1")
HOST, CONTAINER = FaultLocation("host1"), FaultLocation.of(WEB)


@pytest.mark.parametrize(
    ("listening", "ending"),
    [
        ((), ""),
        ((("0.0.0.0", 80), ("127.0.0.11", 4053), ("::", 82)), ", which listens only on port 80"),
        ((("*", 443), (WEB.ip, 80)), ", which listens only on ports 80, 443"),
        ((("127.0.0.1", 81),), " at 10.1.0.2: the service listens only on 127.0.0.1"),
    ],
)
def test_a_closed_port_of_the_source_itself_is_no_routing_fault(listening, ending):
    route = Route(WEB.ip, "local", "lo", subnet="10.1.0.0/20", subnet_device="eth0")
    inside = {WEB.id: Survey(routes={"out": route}, listening=listening)}
    found = judge(
        PathEvidence(WEB, WEB, "blue", 1450, 50, 81, reply=Reply("refused"), inside=inside, looped=True)
    )
    assert found.verdict == f"nothing listens on port 81 of web{ending}"
    assert not any(step.command for step in found.steps)


@pytest.mark.parametrize("place", [HOST, CONTAINER])
@pytest.mark.parametrize("device", ["eth0", "lo"])
@pytest.mark.parametrize("to_endpoint", [False, True])
def test_only_another_endpoints_address_on_a_containers_loopback_is_deleted(place, device, to_endpoint):
    route = Route("10.1.0.3", "local", "lo", subnet_device=device)
    (step,) = causes.misrouting_faults(place, route, to_endpoint=to_endpoint)
    assert bool(step.command) == ((place, device, to_endpoint) == (CONTAINER, "lo", True))


@pytest.mark.parametrize(
    ("place", "name", "deleted"),
    [(CONTAINER, "eth0", False), (HOST, "mh0123abcd", False), (HOST, "eth0", True)],
)
def test_a_containers_bandwidth_limit_is_never_deleted(place, name, deleted):
    (step,) = causes.tc_drop_faults(place, [Device(name, dropping=(Qdisc("tbf", "root", 3),))], "packets")
    assert bool(step.command) == deleted
