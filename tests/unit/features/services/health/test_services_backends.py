"""Health, draining, names and reports of backends, on hosts in memory. Only the check's socket is faked."""

from contextlib import asynccontextmanager
from ipaddress import ip_address

import pytest
import trio
from msgspec.structs import replace

from meshd.core.state.names import Names
from meshd.core.state.readiness import RemoteReachability
from meshd.errors import Unavailable
from meshd.features.diagnose.facts import HostEvidence, NoAnswerReason, Reply
from meshd.features.diagnose.requests import TraceRequest
from meshd.features.diagnose.trace import collect
from meshd.features.dns import message
from meshd.features.dns.zone import QuerySender, Zone
from meshd.features.endpoints import amend
from meshd.features.endpoints.detach import detach
from meshd.features.services import manage
from meshd.features.services.dnsnames import DnsNames
from meshd.features.services.health import checker, probe
from meshd.features.services.health.monitor import NO_BACKENDS
from meshd.features.services.model.spec import ServiceRequest, ServiceUpdate
from meshd.model import text_ip
from tests.support.attaching import ask, made
from tests.support.operations import set_draining
from tests.support.world import World, attach
from tests.unit.features.diagnose.asking import ends, trace


class Site:
    """Two hosts, each with a backend of the service web."""

    def __init__(self):
        self.world = World(2)
        self.one, self.two = self.world.hosts
        self.in_sync = True
        for host in self.world.hosts:
            host.node.in_sync = lambda _now: self.in_sync
        self.results = {}  # by address: why its checks fail, or an exception
        self.probes = []
        self.delay = lambda _address: 0  # the seconds that a check which starts now has to wait

    async def probe(self, route, check):
        self.probes.append((route.address, check))
        if delay := self.delay(route.address):
            await trio.sleep(min(delay, check.timeout_s))
            if delay > check.timeout_s:
                return probe.TimeoutReason("no answer")
        result = self.results.get(route.address, "")
        if isinstance(result, Exception):
            raise result
        return result

    def fails(self, backend, why="port 8000: connection refused"):
        self.results[text_ip(backend.endpoint.ips[0])] = why

    def states(self):
        """Return the states of web1 and web2, as the first host sees them."""
        backends = self.one.features.services.service_table.backends(self.service)
        return [each.state for each in sorted(backends, key=lambda each: each.endpoint.name)]

    def events(self, prefix):
        return [event["kind"] for event in self.one.events.recent() if event["kind"].startswith(prefix)]


@asynccontextmanager
async def running(monkeypatch, check="tcp"):
    site = Site()
    monkeypatch.setattr(probe, "probe", site.probe)
    site.network = await made(site.one)
    site.web1 = await attach(site.one, ask(name="web1", labels={"app": "web"}))
    site.web2 = await attach(site.two, ask(name="web2", labels={"app": "web"}))
    async with trio.open_nursery() as nursery:
        for host in site.world.hosts:
            nursery.start_soon(host.features.services.checker.run)
            nursery.start_soon(host.features.services.monitor.run)
        request = ServiceRequest("blue", "web", ("80:8000",), ("app=web",), check=check)
        site.service = (await manage.create(site.one.features.services.ctx, request)).id
        await trio.sleep(2.5)
        yield site
        nursery.cancel_scope.cancel()


async def test_each_host_checks_its_own_backends_and_writes_only_changes(autojump_clock, monkeypatch):
    async with running(monkeypatch) as site:
        assert site.states() == ["ready", "ready"]
        site.probes.clear()
        written = len(site.two.disk.batches)
        await trio.sleep(10)
        assert len(site.probes) == 20
        assert {check.port for _, check in site.probes} == {8000}
        site.fails(site.web2)
        await trio.sleep(10)
        assert site.states() == ["ready", "unhealthy"]
        assert len(site.two.disk.batches) == written + 1
        site.fails(site.web2, "")
        await trio.sleep(1)
        assert site.states() == ["ready", "ready"]


async def test_a_single_failure_or_a_check_that_cannot_run_changes_nothing(autojump_clock, monkeypatch):
    async with running(monkeypatch) as site:
        written = len(site.two.disk.batches)
        site.fails(site.web2)
        await trio.sleep(0.6)  # until just after its next check
        site.fails(site.web2, "")
        await trio.sleep(5)
        site.fails(site.web2, probe.CheckNotStarted("too many open files"))
        await trio.sleep(5)
        assert len(site.two.disk.batches) == written


@pytest.mark.parametrize(("stall_s", "state"), [(1.35, "ready"), (60, "unhealthy")])
async def test_a_hung_backend_is_out_in_time_but_a_stall_is_tolerated(
    autojump_clock, monkeypatch, stall_s, state
):
    async with running(monkeypatch) as site:
        written, address = len(site.two.disk.batches), text_ip(site.web2.endpoint.ips[0])
        # The worst moments: a stall starts with a check, and a hang right after one.
        await trio.sleep(0.49 if state == "ready" else 0.51)
        ends = trio.current_time() + stall_s
        site.delay = lambda ip: max(0, ends - trio.current_time()) if ip == address else 0
        await trio.sleep(2.45)
        assert site.states() == ["ready", state]
        assert len(site.two.disk.batches) == written + (state == "unhealthy")


async def test_a_backend_that_is_always_slow_stays_in_and_gets_no_extra_checks(autojump_clock, monkeypatch):
    async with running(monkeypatch) as site:
        site.delay = lambda _address: 0.9
        await trio.sleep(3)
        site.probes.clear()
        await trio.sleep(10)
        assert (site.states(), len(site.probes)) == (["ready", "ready"], 20)


async def test_a_result_that_the_disk_refused_is_written_later(autojump_clock, monkeypatch):
    async with running(monkeypatch) as site:
        site.two.disk.full = True
        site.fails(site.web2)
        await trio.sleep(5)
        site.two.disk.full = False
        await trio.sleep(2)
        assert site.states() == ["ready", "unhealthy"]


async def test_a_host_whose_state_may_be_old_writes_results_only_once_it_is_in_sync(
    autojump_clock, monkeypatch
):
    async with running(monkeypatch) as site:
        site.in_sync = False
        site.fails(site.web2)
        await trio.sleep(5)
        assert site.states() == ["ready", "ready"]
        site.in_sync = True
        await trio.sleep(2)
        assert site.states() == ["ready", "unhealthy"]


@pytest.mark.parametrize("how", ["no check", "other selector", "removed"])
async def test_checks_stop_and_results_are_dropped_when_no_service_needs_them(
    autojump_clock, monkeypatch, how
):
    async with running(monkeypatch) as site:
        site.fails(site.web2)
        await trio.sleep(3)
        if how == "removed":
            await manage.remove(site.one.features.services.ctx, "web")
        else:
            change = ServiceUpdate(check="") if how == "no check" else ServiceUpdate(selector=("app=db",))
            await manage.update(site.one.features.services.ctx, "web", change)
        await trio.sleep(1)
        site.probes.clear()
        await trio.sleep(5)
        assert site.probes == []
        passing = ("web",) if how == "no check" else ()  # running backends are not awaited again
        assert [(each.passing, each.failing) for each in site.one.endpoints.values()] == [(passing, ())] * 2


async def test_a_changed_check_takes_effect_without_a_gap_and_a_detached_backend_is_not_checked(
    autojump_clock, monkeypatch
):
    async with running(monkeypatch) as site:
        await detach(site.one.features.endpoints.ctx, site.web1.id)
        await manage.update(site.one.features.services.ctx, "web", ServiceUpdate(check="http:9000:/ready"))
        assert site.states() == ["ready"]
        site.probes.clear()
        await trio.sleep(3)
        assert {(ip, str(check)) for ip, check in site.probes} == {
            (text_ip(site.web2.endpoint.ips[0]), "http:9000:/ready")
        }


async def test_the_rate_of_checks_is_bounded(autojump_clock, monkeypatch):
    monkeypatch.setattr(checker, "CHECKS_PER_S", 0.25)
    async with running(monkeypatch) as site:
        site.probes.clear()
        await trio.sleep(20)
        assert len(site.probes) == 2 * 5


async def test_any_host_drains_and_undrains_a_backend(autojump_clock, monkeypatch):
    async with running(monkeypatch) as site:
        found = await set_draining(site.one, site.web2.id, draining=True)
        assert (found.name, found.host, site.states()) == ("web2", "host2", ["ready", "draining"])
        await amend.update_endpoint_record(
            site.two, site.web2.id, lambda endpoint: replace(endpoint, health="stopping")
        )
        await set_draining(site.one, site.web2.id, draining=False)
        assert site.states() == ["ready", "ready"]
        assert site.events("endpoint-readiness") == ["endpoint-readiness"] * 2


async def test_draining_fails_if_the_backends_host_is_down(autojump_clock, monkeypatch):
    async with running(monkeypatch) as site:
        site.one.peers.streams.silent.add(site.two.me)
        with pytest.raises(Unavailable, match="host host2 does not answer"):
            await set_draining(site.one, site.web2.id, draining=True)
        assert site.states() == ["ready", "ready"]


async def test_a_service_without_a_ready_backend_is_reported_until_one_is_back(autojump_clock, monkeypatch):
    async with running(monkeypatch) as site:
        assert not site.one.alarms.is_active(NO_BACKENDS)
        site.fails(site.web1)
        site.world.down.add(site.two.me)
        await trio.sleep(3)
        assert "service blue/web has no ready backend" in site.one.alarms[NO_BACKENDS.code]
        counts = {
            state: count for (*_, state), count in site.one.features.services.monitor.backends().items()
        }
        assert counts == {"ready": 0, "unhealthy": 1, "failed": 1}
        site.world.down.clear()
        await trio.sleep(1)
        assert not site.one.alarms.is_active(NO_BACKENDS)
        await manage.remove(site.two.features.services.ctx, "web")
        await trio.sleep(1)
        assert site.events("service-")[-3:] == ["service-down", "service-up", "service-removed"]
        assert site.one.features.services.monitor.backends() == {}


async def test_dns_gives_the_services_address_and_on_request_its_backends(autojump_clock, monkeypatch):
    async with running(monkeypatch) as site:
        host, names = site.one, Names()
        namesake = await attach(host, ask(cookie=8, name="web"))
        names.put(namesake.id, None, namesake.endpoint)
        zone = Zone(
            names,
            host.endpoints,
            host.networks,
            {},
            RemoteReachability(),
            DnsNames(host.features.services.service_table),
        )
        client, (address,) = (
            QuerySender((site.network.id,)),
            host.features.services.service_table[site.service].ips,
        )
        await set_draining(host, site.web1.id, draining=True)
        for suffix in ("", ".blue", ".blue.mesh.internal"):
            for name, ip in (("web", address), ("all.web", site.web2.endpoint.ips[0])):
                answer = zone.answer(name + suffix, message.A, client)
                assert (answer.count, answer.data[-4:]) == (1, ip)
        assert zone.answer("web", message.A, QuerySender(())) is None
        assert b"\3web\4blue" in zone.answer(ip_address(address).reverse_pointer, message.PTR, client).data


def hosts_answer(monkeypatch, facts):
    """Make the hosts of a traced path report ``facts``. With None, their daemons do not answer."""

    async def with_evidence(_cluster, path, _network):
        found = facts or NoAnswerReason("no daemon runs", "start it")
        return replace(path, facts={end.host: found for end in (path.source, path.target)})

    monkeypatch.setattr(collect, "collect_path_evidence", with_evidence)


async def test_trace_shows_the_port_mapping_if_a_backend_refuses(autojump_clock, monkeypatch):
    hosts_answer(monkeypatch, HostEvidence(answer="refused"))
    async with running(monkeypatch) as site:
        await attach(site.one, ask(cookie=8, name="client"))
        await manage.update(
            site.one.features.services.ctx, "web", ServiceUpdate(ports=("80:8000", "80:53/udp"))
        )
        found = await trace(site.one, TraceRequest("client", "web", reply=Reply("refused")))
        assert found.verdict.startswith(
            "service web forwards port 80 to port 8000, but connections to port 8000"
        )
        assert "update blue/web --port 80:PORT/tcp --port 80:53/udp; otherwise look inside" in found.remedy


async def test_trace_names_the_target_port_if_all_backends_refuse_it(autojump_clock, monkeypatch):
    async with running(monkeypatch) as site:
        await attach(site.one, ask(cookie=8, name="client"))
        site.fails(site.web1)
        site.fails(site.web2)
        await trio.sleep(3)
        found = await trace(site.one, TraceRequest("client", "web"))
        assert found.verdict.startswith("service web forwards port 80 to port 8000, but the health check's")
        assert "meshctl service update blue/web --port 80:PORT/tcp" in found.remedy


async def test_trace_lists_the_backends_and_why_each_is_out(autojump_clock, monkeypatch):
    async with running(monkeypatch) as site:
        await attach(site.one, ask(cookie=8, name="client"))
        site.fails(site.web2)
        await trio.sleep(3)
        assert (await ends(site.one, "client", "web")).port == 80
        found = await trace(site.one, TraceRequest("client", "web", reply=Reply("answered")))
        out, used = (step for step in found.steps if step.step == "backend")
        assert (found.ok, out.state, out.host, used.state) == (True, "out", "host2", "ok")
        assert out.detail.endswith("fails the service's health check (port 8000: connection refused)")
        assert "no TCP port 81" in (await trace(site.one, TraceRequest("client", "web", 81))).verdict
        await set_draining(site.one, site.web1.id, draining=True)
        found = await trace(site.one, TraceRequest("client", "blue/web"))
        assert (found.ok, found.verdict.partition(":")[0]) == (False, "no backend of service web is ready")
        await manage.update(site.one.features.services.ctx, "web", ServiceUpdate(selector=("app=wbe",)))
        found = await trace(site.one, TraceRequest("client", "web"))
        assert "no endpoint on blue has the labels app=wbe, but web" in found.verdict
        assert "mistyped: meshctl service update blue/web --select app=web;" in found.remedy


async def test_trace_does_not_blame_a_backends_stopped_daemon(autojump_clock, monkeypatch):
    hosts_answer(monkeypatch, None)
    async with running(monkeypatch) as site:
        await attach(site.one, ask(cookie=8, name="client"))
        found = await trace(site.one, TraceRequest("client", "web", reply=Reply("silent")))
        assert found.verdict.startswith("service web port 80 does not answer client; the cause is unknown")


async def test_trace_checks_only_the_port_of_a_backend_that_is_also_the_client(autojump_clock, monkeypatch):
    hosts_answer(monkeypatch, HostEvidence(answer="refused"))
    async with running(monkeypatch) as site:
        await set_draining(site.two, site.web2.id, draining=True)
        found = await trace(site.one, TraceRequest("web1", "web", reply=Reply("refused")))
        assert "to port 8000, but connections to port 8000 of web1 are refused" in found.verdict


async def test_trace_quotes_a_failed_check_that_a_connection_would_not_show(autojump_clock, monkeypatch):
    async with running(monkeypatch, "http:/ready") as site:
        await attach(site.one, ask(cookie=8, name="client"))
        for backend in (site.web1, site.web2):
            site.fails(backend, "GET /ready returns status 404")
        await trio.sleep(3)
        found = await trace(site.one, TraceRequest("client", "web"))
        assert found.verdict.endswith("fails the health check http:/ready (GET /ready returns status 404)")
