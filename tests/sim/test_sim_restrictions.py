"""After any ordinary commands and events, a restriction still holds unless a command has lifted it."""

from random import Random

import pytest
import trio
from restrictions import History
from world import size

from meshctl.compose.local import teardown
from meshctl.compose.model import networks as compose
from meshctl.compose.model.survey import Survey
from meshd.features.encryption.tunneltest import TunnelTester
from meshd.features.hosts.narrowpaths import PathMtuAdjuster
from meshd.features.networks import views
from meshd.features.policy.model import decide, requests
from meshd.features.services.ports.newcomer import Newcomer
from meshd.runtimes.docker import binding, kept

SEEDS = 8


@pytest.fixture
def run_history(monkeypatch, tmp_path):
    """Return a function that runs a seed's history on hosts whose probes all arrive, and which have no Docker."""

    async def nothing(*_):
        return []

    monkeypatch.setattr(TunnelTester, "probe", nothing)
    monkeypatch.setattr(PathMtuAdjuster, "settled", nothing)
    monkeypatch.setattr(compose, "inspect", lambda *_: {})
    monkeypatch.setattr(teardown.survey, "query_hosts", lambda *_: Survey({}, {}))
    monkeypatch.setattr(teardown, "GOSSIP_S", 0)
    return lambda seed: trio.to_thread.run_sync(History(Random(seed), tmp_path).run, size(60, soak=200))


@pytest.mark.seeds(SEEDS)
async def test_restriction_lasts_until_a_command_lifts_it(seed, run_history):
    await run_history(seed)


def new_host_opens_all(monkeypatch):
    monkeypatch.setattr(Newcomer, "_published_marks", lambda _: set())


def isolation_ignores_its_service(monkeypatch):
    monkeypatch.setattr(decide, "service_for_selector", lambda *_: None)
    monkeypatch.setattr(requests, "backend_isolations", lambda *_: [])


def compose_down_drops_encryption(monkeypatch):
    real = views.restrictions_of
    monkeypatch.setattr(views, "restrictions_of", lambda *args: real(*args) - {"encryption"})


def docker_removes_any_network(monkeypatch):
    monkeypatch.setattr(binding, "restrictions_of", lambda *_: set())


def kept_network_is_found_only_by_subnet(monkeypatch):
    monkeypatch.setattr(kept, "restrictions_of", lambda *_: set())


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "symptom"),
    [
        (new_host_opens_all, "the ports of"),
        (isolation_ignores_its_service, "the verdict from"),
        (compose_down_drops_encryption, "shop is in clear text"),
        (docker_removes_any_network, "is wrong|the ports of|in clear text"),
        (kept_network_is_found_only_by_subnet, "is wrong|the ports of|in clear text"),
    ],
)
async def test_histories_catch_an_inserted_fault(run_history, monkeypatch, fault, symptom):
    async def run_all():
        for number in range(1, SEEDS + 1):
            await run_history(number)

    fault(monkeypatch)
    with pytest.raises(AssertionError, match=symptom):
        await run_all()
