"""How hosts learn that a backend is gone, and which of its connections they end."""

from contextlib import asynccontextmanager
from ipaddress import ip_address

import pytest
import trio
from msgspec.structs import replace

from meshd.core.plan.changes.stale_flows import ConntrackEntry, TcpConnection
from meshd.core.plan.elements import DynamicElementStats
from meshd.core.state.readiness import Flows
from meshd.core.swim.events import MemberRestarting
from meshd.errors import KernelError
from meshd.features.endpoints import amend
from meshd.features.monitor import frames
from meshd.features.services import drain, manage
from meshd.features.services.balancing import dataplane, resets
from meshd.features.services.health import liveness
from meshd.features.services.model.spec import ServiceRequest
from meshd.messages import Restarting
from meshd.model import Rank
from meshd.system.agent.reports import VethStateChanged
from tests.support.attaching import ask, made
from tests.support.world import World, attach

CLIENT = bytes((192, 0, 2, 9))
LONG_S = 30


class Site:
    """Two hosts with a backend each. The first has an attempt and an open connection to each backend."""

    def __init__(self):
        self.world = World(2)
        self.one, self.two = self.world.hosts
        self.answers, self.error, self.frames, self.probes = True, None, 0, 0
        self.tracked = []
        for host in self.world.hosts:
            host.node.in_sync = lambda _now: True
        self.one.reconciler.learned = self.learned
        self.one.kernel.redirected_tcp = lambda ips: [c for c in self.tracked if c.tracked.reply_src in ips]
        self.one.kernel.forget_tcp = lambda ended: [self.tracked.remove(each) for each in ended]

    def send_frame(self, *_):
        if self.error:
            raise self.error
        self.probes += 1
        self.frames += self.answers

    async def learned(self, ruleset, name):
        return {ruleset.key(name, self.web2.endpoint.mac): DynamicElementStats(self.frames, 1)}

    def left(self):
        return [each.name.decode() for each in self.tracked]

    def refused(self):
        return sum(
            each.set == "ended4" for each in self.one.features.services.data_plane.balancer.rules.wanted()
        )

    def states(self):
        return {
            each.endpoint.name: each.state
            for each in self.one.features.services.service_table.backends(self.service)
        }

    async def stop_daemon(self):
        """Let the second host announce a restart."""
        host = self.two.me
        announcement = Restarting(host, self.one.members[host].incarnation, 30_000)
        self.one.node.swim._peer_states.handle_restart_notice(host, announcement, self.one.clock.now())
        self.one.features.services.absence.restarting(MemberRestarting(host, 30))
        await trio.sleep(LONG_S)

    async def port_changed(self):
        self.two.features.services.link_watch.changed(VethStateChanged({self.web2.attachment.host_if}))
        await trio.sleep(1)


@asynccontextmanager
async def running(monkeypatch):
    site = Site()
    monkeypatch.setattr(frames, "send_vxlan_frame", site.send_frame)
    await made(site.one)
    web1 = await attach(site.one, ask(name="web1", labels={"app": "web"}))
    site.web2 = await attach(site.two, ask(name="web2", labels={"app": "web"}))
    site.service = (
        await manage.create(
            site.one.features.services.ctx, ServiceRequest("blue", "web", ("80:8000",), ("app=web",))
        )
    ).id
    for host, backend in ((site.one, web1), (site.two, site.web2)):
        await amend.update_endpoint_record(host, backend.id, lambda old: replace(old, passing=("web",)))
    address = site.one.features.services.service_table[site.service].ips[0]
    for backend in (web1.endpoint, site.web2.endpoint):
        for kind in ("attempt", "open"):
            entry, is_open = ConntrackEntry(6, CLIENT, address, 80, backend.ips[0], 8000), kind == "open"
            name = f"{backend.name} {kind}".encode()
            site.tracked.append(TcpConnection(entry, len(site.tracked), is_open, is_open, name))
    plane = site.one.features.services.data_plane
    async with trio.open_nursery() as nursery:
        site.world.nursery = nursery
        for task in (
            plane.follow,
            plane.run_cleanup,
            site.one.features.services.liveness.run,
            site.two.features.services.link_watch.run,
        ):
            nursery.start_soon(task)
        await trio.sleep(1)
        yield site
        nursery.cancel_scope.cancel()


async def test_connections_to_a_failed_host_end_only_when_its_backend_falls_silent(
    autojump_clock, monkeypatch
):
    async with running(monkeypatch) as site:
        assert site.probes == 0
        site.one.features.services.service_table.set_failed_hosts({site.two.me})
        await trio.sleep(LONG_S)
        assert len(site.left()) == 4
        site.answers = False
        await trio.sleep((liveness.SETTLED_EVERY + liveness.BRIEF_MISSES + 0.5) * liveness.ROUND_S)
        assert (site.left(), site.refused()) == (["web1 attempt", "web1 open", "web2 open"], 0)
        await trio.sleep(LONG_S)
        assert (site.left(), site.refused()) == (["web1 attempt", "web1 open"], 1)
        site.one.features.services.service_table.set_failed_hosts(set())
        await trio.sleep(LONG_S)
        assert site.one.features.services.liveness.ruleset.wanted() == {}


@pytest.mark.parametrize("refuted", [True, False])
async def test_under_overload_backends_are_probed_only_if_the_failure_lasts(
    autojump_clock, monkeypatch, refuted
):
    async with running(monkeypatch) as site:
        services, site.answers = site.one.features.services, False
        site.one.node.swim.overload.slowdown = 4
        services.service_table.set_failed_hosts({site.two.me})
        await trio.sleep(5)
        assert (site.states()["web2"], services.liveness.ruleset.wanted()) == ("failed", {})
        if refuted:
            services.service_table.set_failed_hosts(set())
        await trio.sleep(LONG_S)
        assert (bool(site.probes), site.refused()) == ((False, 0) if refuted else (True, 1))


@pytest.mark.parametrize("silent", ["machine", "container"])
async def test_a_stopped_daemon_keeps_its_backends_until_they_fall_silent(
    autojump_clock, monkeypatch, silent
):
    async with running(monkeypatch) as site:
        await site.stop_daemon()
        assert (site.states()["web2"], len(site.left())) == ("ready", 4)
        if silent == "machine":
            site.one.peers.streams.off.add(site.two.me)
        else:
            site.answers = False
        await trio.sleep(5)
        assert site.states()["web2"] == "failed"
        site.one.peers.streams.off.clear()  # the machine boots
        await trio.sleep(5)
        assert site.states()["web2"] == "failed"
        record = site.one.members[site.two.me].item(Rank.ALIVE)
        site.one.take(
            replace(record, version=record.version._replace(incarnation=record.version.incarnation + 1))
        )
        await trio.sleep(5)
        assert site.states()["web2"] == "ready"
        assert site.one.features.services.liveness.ruleset.wanted() == {}


async def test_a_firewall_that_blocks_tcp_does_not_make_a_restart_a_shutdown(autojump_clock, monkeypatch):
    async with running(monkeypatch) as site:
        site.one.peers.streams.failures[site.two.me] = 10
        site.one.peers.streams.off.add(site.two.me)
        await site.stop_daemon()
        assert site.states()["web2"] == "ready"


async def test_a_flush_of_the_counting_rule_is_not_taken_for_silence(autojump_clock, monkeypatch):
    async def nothing(*_):
        return {}

    async with running(monkeypatch) as site:
        site.one.reconciler.learned = site.one.reconciler.read_elements = nothing
        site.one.features.services.service_table.set_failed_hosts({site.two.me})
        await trio.sleep(LONG_S)
        assert len(site.left()) == 4


async def test_a_drained_backend_has_a_moment_to_answer_before_an_attempt_moves(autojump_clock, monkeypatch):
    async with running(monkeypatch) as site:
        services = site.two.features.services
        await drain.set_draining(
            site.two, services.propagation, services.data_plane, site.web2.id, draining=True
        )
        await trio.sleep(dataplane.ANSWERED_WITHIN_S / 2)
        assert len(site.left()) == 4
        await trio.sleep(dataplane.ANSWERED_WITHIN_S)
        assert site.left() == ["web1 attempt", "web1 open", "web2 open"]


async def test_a_late_tombstone_cuts_no_connection_of_the_addresss_present_backend(
    autojump_clock, monkeypatch
):
    async with running(monkeypatch) as site:
        plane = site.one.features.services.data_plane
        plane.balancer.gone.update(site.web2.endpoint.ips)
        await plane.settled()
        assert len(site.left()) == 4


@pytest.mark.parametrize(("errno", "stays"), [(24, True), (101, False)], ids=["no descriptors", "no route"])
async def test_a_probe_that_cannot_be_sent_counts_only_if_the_path_is_to_blame(
    autojump_clock, monkeypatch, errno, stays
):
    async with running(monkeypatch) as site:
        site.error = OSError(errno, "refused")
        site.one.features.services.service_table.set_failed_hosts({site.two.me})
        await trio.sleep(LONG_S)
        assert ("web2 open" in site.left()) == stays


async def test_other_hosts_learn_within_a_second_that_a_container_has_ended(autojump_clock, monkeypatch):
    async with running(monkeypatch) as site:
        del site.two.kernel.links[site.web2.attachment.host_if]
        await site.port_changed()
        assert site.states() == {"web1": "ready", "web2": "unhealthy"}
        assert (site.left(), site.refused()) == (["web1 attempt", "web1 open"], 1)
        site.world.time += resets.REMEMBERED_S
        await site.one.features.services.data_plane.recheck()
        assert site.refused() == 0


async def test_an_interface_that_is_down_is_recorded_once_the_disk_allows(autojump_clock, monkeypatch):
    async with running(monkeypatch) as site:
        site.two.kernel.down.add(site.web2.attachment.host_if)
        site.two.disk.full = True
        await site.port_changed()
        site.two.disk.full = False
        await trio.sleep(LONG_S)
        assert site.states()["web2"] == "unhealthy"
        site.two.kernel.down.clear()
        await site.port_changed()
        assert site.states()["web2"] == "ready"


async def test_a_reset_spares_other_services_connections_to_the_same_backend(autojump_clock, monkeypatch):
    async with running(monkeypatch) as site:
        request = ServiceRequest("blue", "shop", ("80:8000",), ("app=web",), published=("80:80",))
        table, id_ = (
            site.one.features.services.service_table,
            (await manage.create(site.one.features.services.ctx, request)).id,
        )
        backend, host = site.web2.endpoint.ips[0], bytes((192, 0, 2, 1))
        called = {
            "own address": (table[id_].ips[0], 80),
            "own port": (host, 80),
            "other address": (table[site.service].ips[0], 80),
            "other port": (host, 81),
        }
        site.tracked[:] = [
            TcpConnection(ConntrackEntry(6, CLIENT, *to, backend, 8000), 1, True, True, name.encode())
            for name, to in called.items()
        ]
        plane = site.one.features.services.data_plane
        plane.balancer.ending.note(table[id_], {}, {backend: Flows.RESET})
        await plane.settled()
        assert site.left() == ["other address", "other port"]


async def test_cleanup_is_retried_after_a_kernel_error(autojump_clock, monkeypatch):
    def refuse(_):
        raise KernelError("cannot read conntrack")

    async with running(monkeypatch) as site:
        plane, detached = site.one.features.services.data_plane, bytes((192, 0, 2, 77))
        with monkeypatch.context() as patch:
            patch.setattr(site.one.kernel, "redirected_tcp", refuse)
            plane.balancer.gone.add(detached)
            await manage.create(
                site.one.features.services.ctx, ServiceRequest("blue", "dns", ("53/udp",), ("app=web",))
            )
            del site.two.kernel.links[site.web2.attachment.host_if]
            await site.port_changed()
        assert len(site.left()) == 4
        assert (plane.balancer.gone, plane.balancer.stale_flows.ports()) == ({detached}, {53})
        await plane.recheck()
        assert site.left() == ["web1 attempt", "web1 open"]
        assert (plane.balancer.gone, plane.balancer.stale_flows.ports()) == (set(), set())


def test_a_neighbour_solicitation_has_a_valid_checksum():
    frame = liveness.build_probe_frame(b"\2" * 6, b"\4" * 6, ip_address("fd00::5").packed)
    summed = frame[22:] + len(frame[54:]).to_bytes(2) + b"\0\x3a"
    assert sum(int.from_bytes(summed[at : at + 2]) for at in range(0, len(summed), 2)) % 0xFFFF == 0
