"""When `meshctl trace` blames acceleration. tests/lab/acceleration has the same with real packets."""

import itertools
import threading
from contextlib import nullcontext

import pytest

from meshctl.namespaces import accelerated, probe

ENDS = {"source": {"name": "web", "ip": "10.1.0.2"}, "target": {"name": "db", "ip": "10.1.0.3"}}
WATCHED_PROBES = 4


class Path:
    """Stands for the daemon and the network. Its answers come from two iterators."""

    def __init__(self, watched, unwatched):
        self._answers = {True: watched, False: unwatched}
        self._probes_left = 0
        self._watch_ended = threading.Event()
        self.ports = set()

    def post(self, _route, body):
        self._watch_ended.clear()
        self._probes_left = WATCHED_PROBES
        assert self._watch_ended.wait(30)

    def answers_syn(self, _source, _target, port):
        self.ports.add(port)
        if not self._probes_left:
            return next(self._answers[False])
        self._probes_left -= 1
        if not self._probes_left:
            self._watch_ended.set()
        return next(self._answers[True])


@pytest.fixture
def revise(monkeypatch):
    monkeypatch.setattr(probe, "AGAIN_S", 0.001)
    monkeypatch.setattr(probe, "endpoint_namespace_runner", lambda _: nullcontext(lambda work: work()))

    def run(path, port, hosts=("host2",), steps=()):
        monkeypatch.setattr(probe, "answers_syn", path.answers_syn)
        verdict = {"ok": not port, "verdict": "as before", "steps": [*steps], "accelerating_hosts": [*hosts]}
        reply = {"answer": "silent" if port else "answered"}
        return accelerated.revise_verdict(path, ENDS, {"port": port}, reply, verdict)

    return run


@pytest.mark.parametrize(("port", "probed"), [(80, 80), (0, probe.DISCARD)])
def test_a_path_that_works_only_while_watched_fails_the_trace(revise, port, probed):
    path = Path(itertools.repeat(True), itertools.repeat(False))
    verdict = revise(path, port)
    assert not verdict["ok"]
    assert verdict["remedy"].startswith("on host2, set `enabled = false`")
    assert path.ports == {probed}


@pytest.mark.parametrize(
    "watched",
    [[False], [True, False], [True] * WATCHED_PROBES + [False] * WATCHED_PROBES],
    ids=["never", "rate limit", "only in one round"],
)
def test_chance_answers_do_not_blame_acceleration(revise, watched):
    path = Path(itertools.cycle(watched), itertools.repeat(False))
    assert revise(path, 80)["verdict"] == "as before"


def test_a_path_that_has_recovered_does_not_blame_acceleration(revise):
    unwatched = itertools.chain([False] * accelerated.UNWATCHED_PROBES, itertools.repeat(True))
    assert revise(Path(itertools.repeat(True), unwatched), 80)["verdict"] == "as before"


@pytest.mark.parametrize("options", [{"hosts": ()}, {"steps": [{"step": "policy", "state": "ok"}]}])
def test_no_closed_port_is_probed_without_acceleration_or_under_a_policy(revise, options):
    path = Path(itertools.repeat(True), itertools.repeat(False))
    assert revise(path, 0, **options)["ok"]
    assert not path.ports
