"""The live map's banner over whole outages, in a real browser."""

import json
import os
import signal
import time

import pytest

from meshctl.commands.map import render_page
from tests.real.rigs.browser import browser, served_map
from tests.real.rigs.mapdata import Scene

pytestmark = pytest.mark.long

NO_NEWS, WELL = "✕ No news from the cluster", "✓ All is well"
RECORD_BANNERS = """
var banners = [];
new MutationObserver(() => banners.push([Date.now() / 1000, byId("title").textContent])).observe(byId("title"), {childList: true});
"""
# Stands in for map.py. A dead daemon fails at once, and a frozen one after 30 s. The checks take 3 s.
SERVER = """
var outage = {from: 0, to: 0, parts: []}, asked = [];
window.fetch = async part => {
  const isOut = () => outage.parts.includes(part) && Date.now() >= outage.from && Date.now() < outage.to;
  const sleep = ms => new Promise(done => setTimeout(done, ms));
  asked.push(part);
  if (isOut() && outage.frozen) await sleep(Math.min(30000, outage.to - Date.now()));
  if (isOut() && ["now", "records", "flows"].includes(part)) return {ok: false, text: async () => "meshd is not reachable"};
  if (isOut()) return {ok: true, json: async () => ({error: "meshd is not reachable", flows: [], containers: [], warnings: []})};
  await sleep(part === "checks" ? 3000 : 50);
  return {ok: true, json: async () => structuredClone(ANSWERS[part])};
};
"""
PARTS = ["now", "records", "checks", "traffic", "stopped", "flows"]


@pytest.fixture
def window(tmp_path):
    with browser(tmp_path / "browser") as opened:
        yield opened


def advance(window, seconds):
    """Let the page's clock run as fast as it can, and then stop it."""
    until = window.ask("Date.now()") + 1000 * seconds
    window.call("Emulation.setVirtualTimePolicy", policy="advance", budget=1000 * seconds)
    window.wait(f"Date.now() >= {until - 1}")


@pytest.fixture
def simulated(window, tmp_path):
    """The live page of a healthy cluster, in virtual time."""
    answers = Scene().parts | {"flows": {"networks": [], "warnings": []}}
    window.call(
        "Page.addScriptToEvaluateOnNewDocument", source=f"var ANSWERS = {json.dumps(answers)};{SERVER}"
    )
    (file := tmp_path / "map.html").write_text(render_page({}), "utf-8")
    window.open(file.as_uri())
    window.call("Emulation.setVirtualTimePolicy", policy="pause")
    advance(window, 10)
    assert window.ask("byId('title').textContent") == WELL
    window.ask(RECORD_BANNERS)
    yield window
    assert window.said == []


def banners_during(window, seconds, parts, *, frozen, delay_s=0):
    """Simulate an outage. Return each new banner, with the seconds since the outage began."""
    began = window.ask("banners.length = 0; Date.now()") + 1000 * delay_s
    outage = {"from": began, "to": began + 1000 * seconds, "parts": parts, "frozen": frozen}
    window.ask(f"outage = {json.dumps(outage)}")
    advance(window, delay_s + seconds + 40)
    return [(at - began / 1000, words) for at, words in window.ask("banners")]


@pytest.mark.parametrize("frozen", [False, True], ids=["dead", "frozen"])
def test_the_banner_is_red_within_ten_virtual_seconds_and_green_within_five_of_the_recovery(
    simulated, frozen
):
    for delay_s, seconds in (
        (0, 100),
        (0.7, 12),
        (1.5, 31),
        (2.3, 64),
        (2.9, 95),
    ):  # other phases of the polls
        banners = banners_during(simulated, seconds, PARTS, frozen=frozen, delay_s=delay_s)
        *_, (red_at, during) = (each for each in banners if each[0] < seconds)
        assert during == NO_NEWS, banners
        assert red_at <= 10, banners
        assert [words for _, words in banners].index(WELL) == len(banners) - 1, banners
        assert banners[-1][0] <= seconds + 5, banners


@pytest.mark.parametrize("frozen", [False, True], ids=["failing", "hanging"])
@pytest.mark.parametrize("part", PARTS)
def test_the_banner_is_not_green_while_one_source_is_out(simulated, part, frozen):
    *during, (green_at, last) = banners_during(simulated, 200, [part], frozen=frozen)
    assert during[0][0] <= 65, during
    assert WELL not in [words for _, words in during]
    assert last == WELL
    assert 200 <= green_at <= 235
    assert simulated.ask("asked.filter(part => part === 'checks').length") < 20


def test_an_answer_that_cannot_be_shown_is_a_failure_and_stops_no_poll(simulated):
    simulated.ask("ANSWERS.records.networks = null")
    advance(simulated, 35)
    assert simulated.ask("byId('title').textContent") == NO_NEWS
    simulated.ask("ANSWERS.records.networks = []")
    advance(simulated, 35)
    assert simulated.ask("byId('title').textContent") == WELL
    simulated.said.clear()


def test_a_hidden_page_asks_nothing_and_claims_nothing(simulated):
    hide = "Object.defineProperty(document, 'hidden', {{value: {}, configurable: true}}); asked.length = 0"
    simulated.ask(hide.format("true"))
    advance(simulated, 300)
    assert (simulated.ask("document.title").split()[0], simulated.ask("asked")) == ("Paused", [])
    simulated.ask(hide.format("false"))
    advance(simulated, 10)
    banners = [words for _, words in simulated.ask("banners")]
    assert banners[-1] == WELL
    assert NO_NEWS not in banners


def test_a_new_problem_has_the_hosts_examined_at_once(simulated):
    simulated.ask("asked.length = 0; ANSWERS.now.status.health = ['the disk is full']")
    advance(simulated, 5)
    assert simulated.ask("[byId('title').textContent, asked.includes('checks')]") == [
        "! Warnings at h1",
        True,
    ]


@pytest.mark.timeout(300)
def test_the_banner_stays_red_while_a_real_daemon_is_dead_or_frozen(window, lab):
    """Each outage outlasts the slowest poll and the server's timeout. `-s` shows the times."""
    host = lab.hosts[0]
    outages = {
        "dead": (host.kill, host.start),
        "frozen": (lambda: os.kill(host.pid, signal.SIGSTOP), lambda: os.kill(host.pid, signal.SIGCONT)),
    }
    with served_map(host.socket) as url:
        window.open(url)
        for name, (begin, end) in outages.items():
            window.wait("['ok', 'warn'].includes(byId('verdict').className)")
            window.ask(RECORD_BANNERS if name == "dead" else "banners.length = 0")
            began = time.time()
            begin()
            try:
                time.sleep(45)
                during = window.ask("banners.splice(0)")
            finally:
                end()
            ended = time.time()
            window.wait(f"byId('title').textContent !== '{NO_NEWS}'")
            assert [words for _, words in during].index(NO_NEWS) == len(during) - 1, during
            cleared = window.ask("banners")[0][0]
            print(f"{name}: red after {during[-1][0] - began:.1f} s, cleared after {cleared - ended:.1f} s")
            window.wait("SOURCES.every(isFresh)")
