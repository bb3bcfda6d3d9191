"""Failed DNS queries to a resolver on the container's loopback interface."""

import pytest

from meshd.features.diagnose.facts import Route, Rule, Seen, Survey
from meshd.features.diagnose.requests import Lookup, TraceRequest
from tests.support.attaching import ask, made
from tests.support.world import World, attach
from tests.unit.features.diagnose.asking import trace

TO_UPSTREAM = {"sent": ("10.1.0.2", "192.0.2.53", 53)}
FORWARDED = Seen(frozenset({"sent", "leaves"}), headers=TO_UPSTREAM)
DROPPED = Seen(frozenset({"sent"}), "policy drop", Rule("ip", "filter", "OUTPUT"), headers=TO_UPSTREAM)
# Docker's DNAT rule moves the queries to another port.
TRANSLATED = Seen(frozenset({"sent", "taken"}), changed="'dnat to 127.0.0.11:4000'", change="dnat")


@pytest.mark.parametrize(
    ("resolver", "answer", "direct", "seen", "says", "remedy"),
    [
        ("127.0.0.11", "silent", "answered", {"forwarded": FORWARDED}, "to 192.0.2.53, and no answer", "--dns"),
        ("127.0.0.11", "unknown", "answered", {}, "no forwarded query was seen in app (without --dns", "--dns"),
        ("127.0.0.1", "unknown", "answered", {"forwarded": FORWARDED}, "to 192.0.2.53", "resolv.conf"),
        ("127.0.0.11", "failed", "silent", {"forwarded": DROPPED}, "app drops the queries", "OUTPUT -p udp"),
        ("127.0.0.53", "refused", "answered", {}, "nothing listens at its resolver", "resolv.conf"),
        ("127.0.0.11", "refused", "answered", {}, "dockerd is not running", "restart the container"),
        ("127.0.0.11", "unknown", "unknown", {"forwarded": FORWARDED}, "forwards to 192.0.2.53", "check the name"),
    ],
)  # fmt: skip
async def test_the_upstream_is_named_and_dockers_rules_are_not_blamed(
    resolver, answer, direct, seen, says, remedy
):
    (host,) = World().hosts
    await made(host, "blue")
    app = await attach(host, ask("blue", 7, name="app"))
    inside = Survey(routes={"out": Route(resolver, "local", "lo")}, seen={"out": TRANSLATED, **seen})
    request = TraceRequest(
        "app",
        resolver,
        inside={app.id.hex(): inside},
        lookup=Lookup("web.blue.mesh.internal", answer, direct),
    )
    found = await trace(host, request)
    assert found.verdict.startswith("app cannot resolve web.blue.mesh.internal: ")
    assert says in found.verdict
    assert remedy in found.remedy
