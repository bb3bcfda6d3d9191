"""``meshctl service drain`` and ``undrain``. tests/real/compose/test_real_move.py runs them under a steady client."""

import json
from functools import partial

import pytest

from meshctl.commands import endpoint, servicedrain


class Services:
    """The fake daemon's services. A backend whose name starts with "here" is on the daemon's host."""

    def __init__(self, daemon):
        self.answers, self.backends, self.services = daemon.answers, {}, []
        self.answers["GET /v1/status"] = (200, {"host": {"id": "a1"}})
        self.answers["GET /v1/services"] = (200, self.services)
        self.answers["GET /v1/endpoints?host=a1"] = lambda _: (
            200,
            [{"id": name} for name in self.backends if name.startswith("here")],
        )

    def add(self, name, https=(), **states):
        for id_, state in states.items():
            self.backends.setdefault(id_, {"id": id_, "endpoint": id_, "reason": "some reason"})
            self.set(id_, state)
            self.answers[f"POST /v1/endpoints/drain/{id_}"] = partial(self.set, id_, "draining")
            self.answers[f"POST /v1/endpoints/undrain/{id_}"] = partial(self.set, id_, "ready")
            self.answers[f"GET /v1/endpoints/connections/{id_}"] = (200, {"open": 0, "unanswered": []})
        backends = [self.backends[id_] for id_ in states]
        self.services.append({"name": name, "network": "blue", "https": https, "backends": backends})
        self.answers[f"GET /v1/services/{name}"] = (200, self.services[-1])

    def set(self, id_, state, _request=None):
        self.backends[id_] |= {"state": state, "active": state == "ready"}
        return 200, {"id": id_, "name": id_, "unconfirmed": []}

    def draining(self):
        return [name for name, each in self.backends.items() if each["state"] == "draining"]


@pytest.fixture
def services(daemon, clock, monkeypatch):
    for module in (endpoint, servicedrain):
        monkeypatch.setattr(module, "time", clock)
    return Services(daemon)


def test_only_this_hosts_backends_of_the_named_services_are_drained_and_undrained(services, meshctl):
    services.add("web", here1="ready", here2="ready", there1="ready", there2="draining")
    services.add("api", here3="ready", there3="ready")
    services.add("db", here4="ready")
    done = meshctl("service", "drain", "web", "api")
    assert done.stdout == "here1 is drained\nhere2 is drained\nhere3 is drained\n"
    assert services.draining() == ["here1", "here2", "there2", "here3"]
    done = meshctl("-o", "json", "service", "undrain", "web", "api")
    assert [each["state"] for each in json.loads(done.stdout)] == ["ready"] * 3
    assert services.draining() == ["there2"]


@pytest.mark.parametrize("names", [("web", "admin"), ("web",)])
def test_the_last_ready_backend_of_any_service_is_not_drained(services, meshctl, names):
    services.add("web", here1="ready", there1="ready")
    services.add("admin", here1="ready", there2="unhealthy")
    done = meshctl("service", "drain", *names)
    assert (done.exit_code, services.draining()) == (1, [])
    assert "blue/admin has no ready backend on another host" in done.stderr


def test_a_misspelt_name_drains_nothing(services, meshctl):
    services.add("web", here1="ready", there1="ready")
    assert meshctl("service", "drain", "web", "aip").exit_code != 0
    assert services.draining() == []


def test_broken_missing_and_vanishing_backends_do_not_block_their_replacement(services, meshctl):
    services.add("web", here1="unhealthy", here2="unhealthy")
    services.add("api")
    del services.answers["POST /v1/endpoints/drain/here1"]
    done = meshctl("service", "drain", "web", "api")
    assert (done.exit_code, services.draining()) == (0, ["here2"])
    assert "api has no backend on this host" in done.stderr


def test_drain_fails_if_connections_outlast_the_timeout(services, meshctl, clock):
    services.add("web", here1="ready", there1="ready")
    services.answers["GET /v1/endpoints/connections/here1"] = (200, {"open": 2, "unanswered": []})
    done = meshctl("service", "drain", "web", "--timeout", "5s")
    assert (done.exit_code, round(clock.slept)) == (1, 5)
    assert "here1 is still draining (open connections: 2)" in done.stderr


def test_drain_gives_traefik_time_to_read_its_feed(services, meshctl, clock):
    services.add("web", https=["shop.example.com"], here1="ready", there1="ready")
    assert meshctl("service", "drain", "web").exit_code == 0
    assert clock.slept > 1


def test_undrain_waits_for_the_health_check(services, meshctl, clock, monkeypatch):
    services.add("web", here1="ready", here2="unhealthy")
    monkeypatch.setattr(clock, "sleep", partial(services.set, "here2", "ready"))
    assert meshctl("service", "undrain", "web").exit_code == 0
    assert services.backends["here2"]["state"] == "ready"


@pytest.mark.parametrize(
    ("states", "said"),
    [({"here1": "unhealthy"}, "here1 is unhealthy (some reason)"), ({}, "web has no backend on this host")],
)
def test_undrain_fails_unless_this_host_serves_again(services, meshctl, states, said):
    services.add("web", there1="ready", **states)
    done = meshctl("service", "undrain", "web")
    assert (done.exit_code, said in done.stderr) == (1, True), done.stderr
