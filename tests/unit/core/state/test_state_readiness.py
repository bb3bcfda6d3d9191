"""Which backends get new connections, and what happens to their existing ones."""

from ipaddress import ip_address

import pytest
from msgspec.structs import replace

from meshd.core.state import checkresults, readiness
from meshd.core.state.checkresults import HealthCheckResult
from meshd.core.state.readiness import Flows, ProbeSilenceLevel, RemoteReachability
from meshd.model import Endpoint, Network, Service

NET, A, B, C = (letter * 16 for letter in (b"n", b"a", b"b", b"c"))
PLAIN = Network("blue", "overlay", ())
ENCRYPTED = replace(PLAIN, options={"encrypted": "yes"})
PASSING, SLOW, FAILING = HealthCheckResult.PASSING, HealthCheckResult.SLOW, HealthCheckResult.FAILING


def ips(number):
    return ip_address(f"10.0.0.{number}").packed, ip_address(f"fd00::{number}").packed


WEB = Service(NET, "web", 99, ips(99), A, ports=("80:80/tcp",), check="tcp")


def endpoint(number, host=A, results=(PASSING, PASSING), **fields):
    made = Endpoint(NET, host, f"e{number}", number, ips(number), bytes(6), "eth0", **fields)
    return checkresults.with_check_results(made, ["web"], results)


def decide(*endpoints, service=WEB, network=PLAIN, **reach):
    pairs = [(each.name.encode(), each) for each in endpoints]
    return readiness.evaluate_backends(service, network, pairs, RemoteReachability(**reach))


def used(backends, version=4):
    return [each.endpoint.name for each in backends if each.address(version)]


def test_unready_backends_are_used_as_fallback_in_order_of_likely_health():
    left = [
        endpoint(1),
        endpoint(2, results=(SLOW, SLOW)),
        endpoint(3, B),
        endpoint(4, C),
        endpoint(5, results=(FAILING, FAILING)),
        endpoint(6, link="gone"),
        endpoint(7, link="down"),
        endpoint(8, C, draining=True),
    ]
    reach = {"failed": {B}, "broken": {(C, False)}}
    states = [each.state for each in decide(*left, **reach)]
    assert states == ["ready", "unhealthy", "failed", "unreachable", *["unhealthy"] * 3, "unreachable"]
    for name in ("e1", "e2", "e3", "e4"):
        assert used(decide(*left, **reach)) == [name]
        del left[0]
    assert used(decide(*left, **reach)) == []


def test_responding_backend_is_preferred_when_all_backend_hosts_have_failed():
    found = decide(endpoint(1, B), endpoint(2, C), failed={B, C}, silent={b"e1": ProbeSilenceLevel.BRIEF})
    assert used(found) == ["e2"]


@pytest.mark.parametrize(("network", "expected"), [(PLAIN, ["e1", "e2"]), (ENCRYPTED, ["e1"])])
def test_broken_tunnel_excludes_backends_only_on_encrypted_networks(network, expected):
    assert used(decide(endpoint(1), endpoint(2, B), network=network, broken={(B, True)})) == expected


def test_each_ip_version_uses_the_backends_that_pass_its_health_check():
    found = decide(
        endpoint(1), endpoint(2, results=(PASSING, FAILING)), endpoint(3, results=(FAILING, PASSING))
    )
    assert (used(found, 4), used(found, 6)) == (["e1", "e2"], ["e1", "e3"])
    assert (found[1].state, found[1].reason) == ("ready", "over IPv6, it fails the service's health check")
    assert [found[1].existing_flow_action(ip) for ip in ips(2)] == [Flows.KEEP, Flows.MOVE]


def test_fallback_backend_serves_only_the_ip_version_without_a_ready_backend():
    found = decide(endpoint(1, results=(PASSING, FAILING)), endpoint(2, B), failed={B})
    assert (used(found, 4), used(found, 6)) == (["e1"], ["e2"])


def test_backend_healthy_only_in_an_unused_ip_version_is_not_ready():
    (found,) = decide(endpoint(1, results=(FAILING, PASSING)), service=replace(WEB, ips=WEB.ips[:1]))
    assert (found.state, found.active) == ("unhealthy", False)


@pytest.mark.parametrize(
    ("fields", "reach", "beside_a_ready_one", "alone"),
    [
        ({"draining": True}, {}, Flows.MOVE, Flows.KEEP),
        ({"health": "stopping"}, {}, Flows.MOVE, Flows.KEEP),
        ({"health": "paused"}, {}, Flows.MOVE, Flows.MOVE),
        ({}, {"failed": {B}}, Flows.KEEP, Flows.KEEP),
        ({"draining": True}, {"failed": {B}}, Flows.MOVE, Flows.KEEP),
        ({}, {"stopped": {B}}, Flows.KEEP, Flows.KEEP),
        ({}, {"stopped": {B}, "silent": {b"e1": ProbeSilenceLevel.BRIEF}}, Flows.MOVE, Flows.KEEP),
        ({}, {"stopped": {B}, "silent": {b"e1": ProbeSilenceLevel.LASTING}}, Flows.RESET, Flows.KEEP),
        ({}, {"failed": {B}, "silent": {b"e1": ProbeSilenceLevel.BRIEF}}, Flows.MOVE, Flows.KEEP),
        ({}, {"failed": {B}, "silent": {b"e1": ProbeSilenceLevel.LASTING}}, Flows.RESET, Flows.KEEP),
        ({}, {"broken": {(B, False)}}, Flows.MOVE, Flows.KEEP),
        ({}, {"broken": {(B, False)}, "silent": {b"e1": ProbeSilenceLevel.LASTING}}, Flows.RESET, Flows.KEEP),
        (
            {},
            {"silent": {b"e1": ProbeSilenceLevel.LASTING}},
            Flows.KEEP,
            Flows.KEEP,
        ),  # its host has just returned
        ({"link": "down"}, {}, Flows.RESET, Flows.MOVE),
        ({"link": "gone"}, {}, Flows.RESET, Flows.RESET),
        ({"link": "gone", "draining": True}, {}, Flows.RESET, Flows.RESET),
    ],
)
def test_open_connections_are_reset_only_if_the_backend_is_gone(fields, reach, beside_a_ready_one, alone):
    backend = endpoint(1, B, **fields)
    assert decide(backend, endpoint(2), **reach)[0].existing_flow_action(backend.ips[0]) == beside_a_ready_one
    assert decide(backend, **reach)[0].existing_flow_action(backend.ips[0]) == alone


def test_dns_prefers_reachable_replicas_and_omits_those_without_an_interface():
    left = [endpoint(1), endpoint(2, C), endpoint(3, link="down"), endpoint(4, B), endpoint(5, link="gone")]
    reach = RemoteReachability(failed={B}, broken={(C, False)})
    for _ in range(4):
        assert readiness.select_dns_replicas(left, {NET: PLAIN}, reach) == left[:1]
        del left[0]
    assert readiness.select_dns_replicas(left, {NET: PLAIN}, reach) == []


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({}, ""),
        ({"draining": True}, "drained"),
        ({"health": "starting"}, "starting"),
        ({"health": "stopping"}, "stopping"),
        ({"health": "paused"}, "paused"),
        ({"health": "unhealthy"}, "runtime-check"),
        ({"link": "gone"}, "ended"),
        ({"results": (FAILING, FAILING)}, "service-check"),
    ],
)
def test_an_endpoint_and_its_backend_have_the_same_cause(fields, cause):
    web = endpoint(1, **fields)
    assert (readiness.overall_readiness(web).cause, decide(web)[0].cause) == (cause, cause)
