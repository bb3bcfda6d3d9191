"""A trace on a host other than the client's says what it could not test."""

import pytest

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import NotFound, Unavailable
from meshd.features.diagnose.evidence.evidence import BEGIN, EXAMINE, LOOK
from meshd.features.diagnose.facts import Device, HostEvidence, Reply, Survey
from meshd.features.diagnose.requests import TraceRequest
from meshd.features.networks.networks import create_network
from meshd.features.services import manage
from meshd.features.services.model.spec import ServiceRequest
from meshd.model import Rank, text_ip
from tests.support.trace_site import Site
from tests.unit.features.diagnose.asking import ranked, trace

PROOF = "for a proof, as root on host2: meshctl trace db "


@pytest.fixture
async def site(monkeypatch):
    site = Site(monkeypatch)
    site.blue = (
        await create_network(site.one, NetworkRequest("blue", subnets=("10.1.0.0/20", "fd00:1::/64")))
    ).id
    site.put("web", 0xAA, site.one, "10.1.0.2", "fd00:1::aa", published=("8080:80/tcp",), labels=("app=web",))
    site.put("db", 0xBB, site.two, "10.1.0.3", "fd00:1::3")
    return site


async def traced(site, *arguments, **fields):
    request = TraceRequest("db", *arguments, **fields)
    return await trace(site.one, request)


@pytest.mark.parametrize(
    ("target", "port", "udp", "command"),
    [
        ("shop", 0, False, "shop --port 80"),
        ("logs", 0, False, "aaaaaaaaaaaa --port 5140 --udp"),
        ("web", 53, True, "web --port 53 --udp"),
        ("fd00:1::aa", 0, False, "fd00:1::aa"),
        ("203.0.113.9", 443, False, "203.0.113.9 --port 443"),
        ("{host}", 8080, False, "{host} --port 8080"),
    ],
)
async def test_a_success_without_a_probe_names_the_command_that_sends_one(site, target, port, udp, command):
    for name, ports in (("shop", "80"), ("logs", "514:5140/udp")):
        await manage.create(
            site.one.features.services.ctx,
            ServiceRequest("blue", name, selector=("app=web",), ports=(ports,)),
        )
    host = text_ip(site.one.hosts[site.one.me].vtep)
    found = await traced(site, target.format(host=host), port, udp=udp)
    assert (found.ok, found.remedy) == (True, PROOF + command.format(host=host))
    assert found.steps[-1].detail.startswith("not tried")


async def test_a_dns_name_is_left_to_the_clients_host(site):
    with pytest.raises(NotFound) as error:
        await traced(site, "shop.example")
    assert error.value.hint.endswith("as root on host2: meshctl trace db shop.example")


async def test_a_failure_without_a_probe_lists_suspects_and_points_to_the_clients_host(site):
    site.answers["host1", LOOK] = HostEvidence(answer="silent")
    site.answers["host1", EXAMINE] = Survey({"port " + "aa" * 16: Device("mhaa", filters=True)})
    found = await traced(site, "web", 80)
    assert found.verdict.endswith("suspected: a tc filter on host1's mhaa")
    assert (found.steps[-1].state, found.steps[-1].remedy) == ("warn", PROOF + "web --port 80")
    assert all(step.state != "warn" for step in (await traced(site, "web", 80, Reply("silent"))).steps)


@pytest.mark.parametrize(
    ("third", "verdict"),
    [
        (
            Rank.FAILED,
            "none of the hosts tried (host2, host3) answers host1, so the fault is probably on host1",
        ),
        (Rank.LEFT, "does not answer, unless the fault is on host1"),
    ],
)
async def test_a_host_that_nobody_answers_suspects_itself(site, autojump_clock, third, verdict):
    ranked(site.one, site.three, third)
    site.answers["host2", BEGIN], site.tcp.outcome = Unavailable("no answer"), OSError
    found = await site.trace("db")
    assert verdict in found.verdict
    assert found.remedy.endswith("on host2: meshctl ping host1")
