"""The settings of health checks, and the alarms about their results. Only the check's socket is faked."""

from contextlib import asynccontextmanager

import pytest
import trio
from msgspec.structs import replace

from meshd.core.state import readiness
from meshd.core.state.checkresults import HealthCheckResult, get_check_result
from meshd.errors import BadRequest
from meshd.features.endpoints import amend
from meshd.features.services import manage
from meshd.features.services.health import probe, required
from meshd.features.services.health.checker import INCONCLUSIVE_MAX_S
from meshd.features.services.health.debounce import LASTING_S, STEADY_S
from meshd.features.services.health.monitor import LOST_BACKENDS, NO_BACKENDS
from meshd.features.services.health.verdict import SLOW_MAX_S
from meshd.features.services.model import labelspec
from meshd.features.services.model.spec import ServiceRequest, ServiceUpdate
from meshd.model import text_ip
from tests.support.attaching import ask, made
from tests.support.operations import set_draining
from tests.support.world import World, attach

HANGS, REFUSES = "hangs", "port 80: connection refused"


class Shop:
    """One host with the backends of the service shop."""

    def __init__(self):
        (self.host,) = World(1).hosts
        self.host.node.in_sync = lambda _now: True
        self.backends = []
        self.behaviour = {}  # by address: HANGS, a failure, an exception, or a function of the port
        self.runs = []

    async def probe(self, route, check):
        self.runs.append(route.address)
        behaviour = self.behaviour.get(route.address, "")
        if callable(behaviour):
            behaviour = behaviour(check.port)
        if isinstance(behaviour, Exception):
            raise behaviour
        if behaviour == HANGS:
            await trio.sleep(check.timeout_s)
            return probe.TimeoutReason("no answer")
        return behaviour

    def set(self, number, behaviour, family=0):
        self.behaviour[text_ip(self.backends[number].endpoint.ips[family])] = behaviour

    async def add(self, *behaviours):
        """Attach one more backend, with a behaviour for each of its addresses."""
        number = len(self.backends)
        wanted = ask(cookie=10 + number, name=f"shop{number}", labels={"app": "shop"})
        self.backends.append(await attach(self.host, wanted))
        for family, behaviour in enumerate(behaviours):
            self.set(number, behaviour, family)

    async def update(self, **changes):
        await manage.update(self.host.features.services.ctx, "shop", ServiceUpdate(**changes))

    def states(self):
        backends = self.host.features.services.service_table.backends(self.id)
        return {each.endpoint.name: (each.state, each.reason) for each in backends}

    def result(self, number, version=4):
        return get_check_result(self.host.endpoints[self.backends[number].id], "shop", version)

    def active(self):
        return sorted(
            b.endpoint.name for b in self.host.features.services.service_table.backends(self.id) if b.active
        )

    def alarms(self):
        return [
            each.summary for each in self.host.alarms.active() if each.kind in (NO_BACKENDS, LOST_BACKENDS)
        ]

    def events(self):
        kinds = ("alarm", "service-down", "service-up")
        return [event["kind"] for event in self.host.events.recent() if event["kind"] in kinds]

    async def flap(self, number, times):
        for behaviour in (REFUSES, "") * times:
            self.set(number, behaviour)
            await trio.sleep(2)


@asynccontextmanager
async def running(monkeypatch, count, check="tcp", **network):
    shop = Shop()
    monkeypatch.setattr(probe, "probe", shop.probe)
    await made(shop.host, **network)
    for _ in range(count):
        await shop.add()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(shop.host.features.services.checker.run)
        request = ServiceRequest("blue", "shop", ("80",), ("app=shop",), check=check)
        shop.id = (await manage.create(shop.host.features.services.ctx, request)).id
        await trio.sleep(0.5)
        nursery.start_soon(shop.host.features.services.monitor.run)
        yield shop
        nursery.cancel_scope.cancel()


async def test_the_interval_and_both_counts_are_followed(autojump_clock, monkeypatch):
    async with running(monkeypatch, 1, "tcp interval=10s failures=3 successes=2") as shop:
        seen = []
        for behaviour in ("", REFUSES, REFUSES, "", REFUSES, REFUSES, REFUSES, "", REFUSES, "", ""):
            shop.set(0, behaviour)
            await trio.sleep(10)
            seen.append(shop.result(0))
        assert seen == [HealthCheckResult.PASSING] * 6 + [HealthCheckResult.FAILING] * 4 + [
            HealthCheckResult.PASSING
        ]
        assert len(shop.runs) == 12


async def test_a_backend_stays_in_for_as_long_as_the_timeout_allows(autojump_clock, monkeypatch):
    async with running(monkeypatch, 2, "tcp timeout=10s") as shop:
        shop.set(0, HANGS)
        await trio.sleep(20)
        assert shop.active() == ["shop0", "shop1"]
        await trio.sleep(1)
        assert shop.active() == ["shop1"]


async def test_busy_backends_are_the_last_resort_until_they_count_as_hung(autojump_clock, monkeypatch):
    async with running(monkeypatch, 2) as shop:
        shop.set(0, HANGS)
        await trio.sleep(3)
        assert shop.active() == ["shop1"]
        shop.set(1, HANGS)
        await trio.sleep(10)
        assert (shop.active(), shop.events()) == (["shop0", "shop1"], [])
        await trio.sleep(LASTING_S)
        assert shop.alarms() == ["service blue/shop has no ready backend"]
        await trio.sleep(SLOW_MAX_S)
        assert shop.active() == []


async def test_dns_and_trace_treat_a_busy_backend_as_unhealthy(autojump_clock, monkeypatch):
    async with running(monkeypatch, 2) as shop:
        shop.set(0, HANGS)
        await trio.sleep(3)
        host, table = shop.host, shop.host.features.services.service_table
        chosen = readiness.select_dns_replicas(
            host.endpoints.values(), host.networks, readiness.RemoteReachability()
        )
        assert [each.name for each in chosen] == ["shop1"]
        found = await required.fetch_failure_reasons(host, table[shop.id], table.backends(shop.id))
        assert found == {shop.backends[0].id: "no answer"}


async def test_a_backend_that_has_refused_is_no_last_resort(autojump_clock, monkeypatch):
    async with running(monkeypatch, 1) as shop:
        for behaviour, active in ((HANGS, ["shop0"]), (REFUSES, []), (HANGS, [])):
            shop.set(0, behaviour)
            await trio.sleep(4)
            assert shop.active() == active


async def test_each_address_family_has_its_own_result(autojump_clock, monkeypatch):
    async with running(monkeypatch, 3, ipv6=True) as shop:
        shop.set(0, REFUSES, family=0)
        shop.set(1, REFUSES, family=1)
        await trio.sleep(LASTING_S + 3)
        assert [(shop.result(n, 4), shop.result(n, 6)) for n in range(3)] == [
            ("failing", "passing"),
            ("passing", "failing"),
            ("passing", "passing"),
        ]
        assert shop.alarms() == ["2 of 3 backends of service blue/shop are down or unstable"]


async def test_an_application_that_listens_only_on_ipv4_raises_no_alarm(autojump_clock, monkeypatch):
    async with running(monkeypatch, 2, ipv6=True) as shop:
        shop.set(0, REFUSES, family=1)
        shop.set(1, REFUSES, family=1)
        await trio.sleep(LASTING_S + 3)
        assert (shop.active(), shop.events()) == (["shop0", "shop1"], [])


async def test_an_address_that_cannot_be_checked_follows_the_first(autojump_clock, monkeypatch):
    async with running(monkeypatch, 1, ipv6=True) as shop:
        shop.set(0, probe.CheckNotStarted("no such address"), family=1)
        for behaviour, expected in ((REFUSES, HealthCheckResult.FAILING), ("", HealthCheckResult.PASSING)):
            shop.set(0, behaviour)
            await trio.sleep(3)
            assert shop.result(0, 6) is expected


async def test_lost_backends_are_reported_after_a_while_and_drained_ones_never(autojump_clock, monkeypatch):
    async with running(monkeypatch, 3) as shop:
        await set_draining(shop.host, shop.backends[2].id, draining=True)
        shop.set(0, REFUSES)
        await trio.sleep(LASTING_S)
        assert shop.alarms() == []
        await trio.sleep(2)
        assert shop.alarms() == ["1 of 3 backends of service blue/shop is down or unstable"]
        shop.set(0, "")
        await trio.sleep(2)
        assert shop.alarms() == []


async def test_replicas_that_restart_one_after_another_raise_no_alarm(autojump_clock, monkeypatch):
    async with running(monkeypatch, 3) as shop:
        for number in range(3):
            shop.set(number, REFUSES)
            await trio.sleep(10)
            shop.set(number, "")
        assert shop.events() == []


@pytest.mark.parametrize(
    ("count", "events", "alarm"),
    [
        (2, ["alarm"], "1 of 2 backends of service blue/shop is down or unstable"),
        (
            1,
            ["service-down", "service-up"] * 2 + ["service-down"],
            "service blue/shop repeatedly has no ready backend",
        ),
    ],
)
async def test_a_flapping_backend_raises_one_steady_alarm(autojump_clock, monkeypatch, count, events, alarm):
    async with running(monkeypatch, count) as shop:
        await shop.flap(0, 20)
        assert (shop.events(), shop.alarms()) == (events, [alarm])
        await trio.sleep(STEADY_S)
        assert shop.alarms() == []
        assert shop.events()[len(events) :] == ["service-up"] * (count == 1)


def test_a_label_has_the_checks_settings_as_words():
    settings = labelspec.parse("check-timeout=5 80 check=https:/up check-host=a.example", "shop").settings
    assert settings.check == "https:/up host=a.example timeout=5s"
    assert labelspec.parse(labelspec.format_label("shop", settings), "").settings == settings
    for label in ("80 check-timeout=5s", "80 check=tcp check-failures=2 check-failures=3", "80 check-x=1"):
        with pytest.raises(BadRequest):
            labelspec.parse(label, "shop")


async def test_new_backend_without_a_check_waits_until_it_listens(autojump_clock, monkeypatch):
    async with running(monkeypatch, 1, check="") as shop:
        await shop.add(REFUSES)
        assert shop.active() == ["shop0"]
        await trio.sleep(3600)
        assert shop.states()["shop1"] == ("unhealthy", "it is not yet known to listen")
        assert len(shop.runs) < 800
        shop.set(1, "")
        await trio.sleep(6)
        assert shop.states() == dict.fromkeys(("shop0", "shop1"), ("ready", ""))
        shop.runs.clear()
        shop.set(1, REFUSES)
        await shop.update(ports=("80", "81"))
        await trio.sleep(60)
        assert (shop.active(), shop.runs) == (["shop0", "shop1"], [])


async def test_lone_backend_gets_calls_before_it_listens(autojump_clock, monkeypatch):
    async with running(monkeypatch, 0, check="") as shop:
        await shop.add(REFUSES)
        await trio.sleep(60)
        assert shop.states() == {"shop0": ("ready", "it is not yet known to listen")}
        assert (shop.active(), shop.alarms()) == (["shop0"], [])


async def test_backend_that_an_earlier_release_attached_is_not_awaited(autojump_clock, monkeypatch):
    async with running(monkeypatch, 1, check="") as shop:
        await shop.add(REFUSES)
        await amend.update_endpoint_record(
            shop.host, shop.backends[1].id, lambda old: replace(old, check_details=())
        )
        assert shop.active() == ["shop0", "shop1"]


@pytest.mark.parametrize(
    ("ports", "behaviours", "wait_s"),
    [
        (("80/udp",), (REFUSES, REFUSES), 0.1),
        (("80", "81"), (lambda port: "" if port == 81 else REFUSES, REFUSES), 0.1),
        (("80",), (REFUSES, ""), 0.1),
        (("80",), (HANGS, HANGS), INCONCLUSIVE_MAX_S + 5),
        (("80",), (probe.CheckNotStarted(), REFUSES), INCONCLUSIVE_MAX_S + 5),
        (("80", "80/udp"), (REFUSES, REFUSES), INCONCLUSIVE_MAX_S + 5),
    ],
)
async def test_backend_that_may_serve_gets_its_share(autojump_clock, monkeypatch, ports, behaviours, wait_s):
    async with running(monkeypatch, 1, check="", ipv6=True) as shop:
        await shop.update(ports=ports)
        await shop.add(*behaviours)
        await trio.sleep(wait_s)
        assert shop.active() == ["shop0", "shop1"]
