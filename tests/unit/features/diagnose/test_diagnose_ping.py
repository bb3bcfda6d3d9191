"""The verdicts of `meshctl ping` on blocked TCP and on a narrow path."""

import itertools

import pytest
from msgspec.structs import replace

from meshd.features.diagnose.evidence.evidence import LOOK
from meshd.features.diagnose.facts import End, HostEvidence, PathEvidence, Seen
from meshd.features.diagnose.trace import relay
from tests.support.world import World
from tests.unit.features.diagnose.asking import judge_hosts

WEB = End("web", "10.1.0.2", "aa", "02:01", "h1", "host1")
DB = End("db", "10.1.0.3", "bb", "02:02", "h2", "host2")
BANNED = Seen(frozenset({"arrives"}), "'tcp dport 7947 drop' in chain input of table inet other")


def ping(here, there, **more):
    path = PathEvidence(WEB, DB, "blue", 1450, 50, facts={"h1": here, "h2": there})
    return judge_hosts(replace(path, **more), endpoint=False)


@pytest.mark.parametrize(
    ("more", "mtu"), [({}, 1350), ({"mtu": 1370, "overhead": 130, "wireguard_port": 17947}, 1258)]
)
def test_the_advised_mtu_fits_both_directions_and_wireguards_padding(more, mtu):
    found = ping(HostEvidence(carried=1404), HostEvidence(carried=1400), **more)
    assert {f"set `mtu = {mtu}`" in step.remedy for step in found.steps if step.step == "mtu"} == {True}


@pytest.mark.parametrize(
    ("seen", "verdict"),
    [
        ({"control_asked": BANNED}, "host2 drops TCP connections from host1 to host2"),
        ({}, "host1 cannot connect to TCP 7947 of host2"),
    ],
)
def test_a_ping_that_needed_a_third_host_reports_that_tcp_is_blocked(seen, verdict):
    found = ping(HostEvidence(), HostEvidence(seen=seen), relayed=frozenset({"h2"}))
    assert not found.ok
    assert found.verdict.startswith(verdict)


@pytest.mark.parametrize(("answer", "lossy"), [("answered", True), ("refused", False)])
async def test_rate_limited_rejections_are_not_taken_for_packet_loss(
    monkeypatch, autojump_clock, answer, lossy
):
    here, there = World(2).hosts
    here.peers.streams.silent, turns = {there.me}, itertools.cycle((answer, "silent"))

    async def connect(*_):
        return next(turns)

    monkeypatch.setattr(relay, "probe_tcp_port", connect)
    hosts = relay.Hosts(here, [there.me.hex()])
    assert not await hosts.ask(LOOK, {there.me.hex(): None})
    assert (hosts.connections_lost is not None) == lossy
