"""The graph of `meshctl map` in a real browser, with made-up data."""

import json
import re
import shlex

import pytest

from meshctl.commands import mappolicy
from meshctl.commands.map import render_page
from tests.real.rigs.browser import browser
from tests.real.rigs.mapdata import MARKUP, Scene, applications, documents, host_id, not_ready
from tests.support.answers_policy import DENIED, ENTRIES, SERVICES

pytestmark = pytest.mark.long

DAY_S = 24 * 3600


class Map:
    """The page in a laptop's window."""

    def __init__(self, window, file):
        self.window, self.file = window, file

    def open(self, scene, width=1366):
        self.file.write_text(render_page(scene.parts), "utf-8")
        self.window.open(self.file.as_uri(), width, 768)
        self.window.ask("accept(said); render()")

    def refresh(self, scene):
        """Update the page as a poll does."""
        scene.parts["traffic"]["time"] += 5
        scene.parts["now"]["time"] += 5
        self.window.ask(f"accept({json.dumps(scene.parts)}); render()")

    def each(self, selector, value):
        return self.window.ask(f"[...document.querySelectorAll({json.dumps(selector)})].map(e => {value})")

    def nodes(self, value="e.title.split(': ')[1]"):
        return dict(self.each("#nodes > *", f"[e.title.split(': ')[0], {value}]"))

    def boxes(self):
        return self.nodes("e.getBoundingClientRect().toJSON()")

    def edges(self):
        return sorted(self.each("#edges title", "e.textContent"))

    def commands(self):
        return self.each("#picked code", "e.textContent")

    def focused(self):
        return self.window.ask("document.activeElement.dataset.key ?? document.activeElement.id")

    def text(self, element):
        return self.window.ask(f"byId('{element}').innerText")


@pytest.fixture(scope="module")
def window(tmp_path_factory):
    with browser(tmp_path_factory.mktemp("browser")) as opened:
        yield opened


@pytest.fixture
def shown(window, tmp_path):
    window.said.clear()
    yield Map(window, tmp_path / "map.html")
    assert window.said == []


def test_an_attached_host_is_one_node_with_its_connections(shown):
    scene = Scene()
    scene.run("shop", db=1, web=1)
    host = next(each for each in scene.parts["now"]["members"] if each["id"] == host_id(2))["name"]
    scene.attach("proxy", host_id=host_id(2), kind="host")
    scene.call(f"host:{host}", "shop/db")
    scene.call("shop/web", f"host:{host}")
    shown.open(scene)
    assert sorted(shown.nodes()) == ["blue/proxy (host)", "shop/db", "shop/web"]
    assert ["proxy (host)" in each for each in shown.edges()] == [True, True]


def test_replicas_and_interfaces_are_folded_into_nodes_with_hosts_and_health(shown):
    scene = Scene()
    scene.run("shop", web=3)
    scene.endpoints[0] |= not_ready("drained")
    for pod in ("api-7d4b9c8f6d-x2x9z", "api-7d4b9c8f6d-q5w7k", "pg-0", "pg-1", "my-redis"):
        scene.attach(f"{pod}.prod.pod", host_id=host_id(1))
    scene.attach("dns", host_id=host_id(1))
    scene.attach("dns", host_id=host_id(1), network_id="another")
    scene.attach("dns", host_id=host_id(2))
    scene.call("pod:api-7d4b9c8f6d-x2x9z.prod.pod", "endpoint:dns")
    shown.open(scene)
    assert shown.nodes() == {
        "shop/web": "2 of 3 ready, h1, h2, h3",
        "prod/api": "2 of 2 ready, h1",
        "prod/pg": "2 of 2 ready, h1",
        "prod/my-redis": "ready, h1",
        "blue/dns": "2 of 2 ready, h1, h2",
    }
    assert shown.edges() == ["prod/api → blue/dns 80: ok"]
    scene.parts["now"]["members"][1]["state"] = "failed"
    shown.refresh(scene)
    assert shown.nodes()["blue/dns"] == "1 of 2 ready, h2 failed"


def test_a_crashed_replica_counts_although_its_namesake_runs_on_another_host(shown):
    scene = Scene()
    scene.run("shop", api=2)
    scene.crash("shop", "api")
    scene.endpoints[0]["name"] = "shop-api-1"
    shown.open(scene)
    assert shown.nodes() == {"shop/api": "1 crashed, h2, exit code 137"}
    assert shown.nodes("e.dataset.level") == {"shop/api": "warn"}
    shown.window.click("#alerts button")
    assert "On h2: docker logs shop-api-1" in shown.text("picked")


def service(name, *backends):
    return {
        "id": name, "name": name, "network": "blue", "project": "shop", "ips": [], "ports": [], "published": [],
        "backends": [*backends],
    }  # fmt: skip


def test_deliberate_stops_and_removals_are_no_problem(shown):
    scene = Scene()
    scene.run("shop", web=2, db=1, api=1)
    scene.stop("shop", "web")
    scene.stop("shop", "db")
    scene.stop("archive", "db")
    scene.stopped[-1]["exit_code"] = 1  # a dismissed crash
    scene.parts["records"]["services"] = [service("db"), service("removed")]
    shown.open(scene)
    assert shown.text("title") == "✓ All is well"
    assert shown.nodes("e.dataset.level") == {
        **dict.fromkeys(("shop/web", "shop/api"), "ok"),
        **dict.fromkeys(("shop/db", "shop/removed", "archive/db"), "idle"),
    }
    shown.window.click("[data-tab=hosts]")
    assert shown.each("#service-tiles > *", "e.className") == ["idle", "idle"]

    scene.status["services_down"] = ["blue/db", "blue/removed"]
    shown.refresh(scene)
    assert shown.each("#service-tiles > *", "e.className") == ["fail", "fail"]
    assert shown.text("alerts").splitlines() == [
        "✕ shop/db: no backends · service",
        "✕ shop/removed: no backends · service",
    ]


@pytest.mark.parametrize(
    ("cause", "alone", "beside_a_replica"),
    [
        ("stopping", "idle", "ok"),
        ("drained", "idle", "ok"),
        ("starting", "idle", "ok"),
        ("runtime-check", "fail", "warn"),
        ("paused", "fail", "warn"),
    ],
)
def test_a_container_that_is_not_ready_is_a_problem_only_if_it_has_a_fault(
    shown, cause, alone, beside_a_replica
):
    scene = Scene()
    scene.run("shop", db=1, web=2)
    for endpoint in scene.endpoints[:2]:
        endpoint |= not_ready(cause)
    shown.open(scene)
    assert shown.nodes("e.dataset.level") == {"shop/db": alone, "shop/web": beside_a_replica}


def test_a_crash_is_shown_although_its_container_is_not_listed(shown):
    scene = Scene()
    scene.crash("shop", "db")
    scene.stopped.clear()
    scene.status["crashed"].append(
        {"name": "dns", "host": "h3", "reason": "Docker is not running", "restarting": False, "service": ""}
    )
    scene.parts["records"]["services"] = [service("db")]
    scene.status["services_down"] = ["blue/db"]
    shown.open(scene)
    assert shown.nodes() == {
        "shop/db": "crashed, h2, exit code 137",
        "h3/dns": "crashed, h3, Docker is not running",
    }
    shown.window.click("#nodes [title^='h3/dns']")
    assert "dns on h3: Docker is not running" in shown.text("picked")


def test_a_service_shares_only_the_node_of_its_own_name(shown):
    scene = Scene()
    scene.run("shop", old=1, new=1, client=1)
    backends = [{"id": each["id"], "state": "ready"} for each in scene.endpoints]
    scene.parts["records"]["services"] = [
        {"id": name, "name": name, "network": "blue", "backends": backends[:count]}
        for name, count in (("old", 1), ("both", 2))
    ]
    scene.call("shop/client", "service:old")
    scene.call("shop/client", "service:both")
    shown.open(scene)
    assert shown.edges() == [
        "shop/both → shop/new: backend",
        "shop/both → shop/old: backend",
        "shop/client → shop/both 80: ok",
        "shop/client → shop/old 80: ok",
    ]
    del scene.endpoints[1], scene.parts["records"]["services"][1]["backends"][1]
    shown.refresh(scene)
    assert shown.nodes()["shop/both"] == "1 of 1 ready, service"
    assert shown.nodes()["shop/new"] == "ended, h3"
    assert "shop/both → shop/new: past" in shown.edges()


def test_todays_crash_is_the_only_problem_and_is_on_the_first_screen(shown):
    scene = applications(9)
    scene.crash("wiki", "db")
    scene.stop("blog", "cache", 3 * DAY_S)
    scene.stop("blog", "migrate", finished=True)
    scene.stop("archive", "db")
    shown.open(scene)
    assert shown.text("title") == "✕ wiki/db: crashed"
    assert shown.boxes()["wiki/db"]["bottom"] < 700
    assert re.fullmatch(r"stopped, last ran on h2, until \d+ \w+ .*\d\d:\d\d", shown.nodes()["blog/cache"])
    shown.window.click("#nodes [data-level=fail]")
    assert "meshctl trace wiki-app-1 wiki-db-1" in shown.text("picked")


def test_a_crash_on_an_open_page_is_announced_and_moves_nothing(shown):
    scene = applications(9)
    shown.open(scene)
    shown.window.click("#nodes [title^='blog/app']")
    shown.window.ask("scrollTo(0, 120)")
    before = shown.boxes()
    scene.crash("wiki", "db")
    scene.run("added", web=1)
    scene.run("blog", cron=1)
    shown.refresh(scene)
    after = shown.boxes()
    assert {name: after[name] for name in before} == before
    assert len({(box["x"], box["y"]) for box in after.values()}) == len(before) + 2
    assert shown.text("found").startswith("blog/app")
    assert shown.window.ask("document.activeElement.title").startswith("blog/app")
    assert "wiki/db: crashed · h2, exit code 137" in shown.text("alerts")
    shown.window.click("#alerts button")
    assert 0 < shown.boxes()["wiki/db"]["bottom"] < shown.window.ask("byId('picked').offsetTop")


def test_a_full_card_grows_downwards(shown):
    scene = applications(9)
    shown.open(scene)
    before = shown.boxes()
    scene.run("blog", a=1, b=1)
    shown.refresh(scene)
    after = shown.boxes()
    assert len(shown.each("#cards > *", "e.innerText")) == 10
    assert after["blog/app"] == before["blog/app"]
    assert all(after[name]["x"] == pytest.approx(box["x"], abs=0.1) for name, box in before.items())


def test_problems_that_do_not_fit_the_header_are_a_click_away(shown):
    scene = applications(9)
    for project in ("blog", "chat", "git", "mail", "wiki"):
        scene.crash(project, "db")
    shown.open(scene)
    shown.window.click("#all-alerts")
    shown.window.click("#alerts > :last-child")
    assert shown.text("found").startswith("wiki/db: crashed")


def test_a_paused_container_a_ping_and_an_unused_address_do_not_look_healthy(shown):
    scene = Scene()
    scene.run("shop", db=1, app=1)
    scene.endpoints[0] |= not_ready("paused")
    scene.call("shop/app", "shop/db")
    scene.flows[0] |= {"port": "icmp", "state": "sent", "trace_host": "h3"}
    scene.call("shop/app", "unknown:10.1.9.9")
    shown.open(scene)
    assert "shop/app → shop/db icmp: sent" in shown.edges()
    assert shown.text("alerts").splitlines() == [
        "✕ shop/db: paused · h2",
        "! shop/unused IP: still called · 10.1.9.9",
    ]
    shown.window.click("#alerts button")
    assert "On h3: meshctl trace" in shown.text("picked")


def test_a_node_returns_to_its_place_after_its_container_is_recreated(shown):
    scene = Scene()
    scene.run("shop", db=1, web=1)
    shown.open(scene)
    before = shown.boxes()
    scene.endpoints.clear()
    for service in ("web", "db"):
        shown.refresh(scene)
        scene.run("shop", **{service: 1})
    shown.refresh(scene)
    assert shown.boxes() == before


def test_failing_calls_are_marked_with_words_and_dashes_until_they_end(shown):
    scene = Scene()
    scene.run("shop", app=1, db=1, cache=1)
    scene.call("shop/app", "shop/db", "denied")
    scene.call("shop/app", "shop/cache", "unanswered")
    shown.open(scene)
    assert shown.each("#edges text", "e.textContent") == ["? unanswered", "✕ denied"]
    assert "none" not in shown.each("#edges .wire", "getComputedStyle(e).strokeDasharray")
    shown.window.click("#edges [data-state=unanswered] rect")
    assert scene.flows[1]["trace"] in shown.text("picked")
    shown.window.press("Tab", "Enter")
    assert scene.flows[0]["remedy"] in shown.text("picked")
    scene.flows.clear()
    shown.refresh(scene)
    assert shown.each("#edges g", "e.dataset.state") == ["past", "past"]
    assert "last seen" in shown.text("picked")
    assert shown.text("title") == "✓ All is well"


def test_a_scraper_has_one_line_to_a_project_until_it_is_picked(shown):
    shown.open(applications(1))
    lines = "#edges [data-key*=prometheus] .wire", "e.getAttribute('d')"
    assert len(set(shown.each(*lines))) == 1
    shown.window.click("#nodes [title*=prometheus]")
    assert len(set(shown.each(*lines))) == 3


def test_the_history_of_flows_is_bounded(shown):
    shown.open(applications(1))
    flows = "Array.from({length: 12000}, (_, port) => ({...said.traffic.flows[0], port}))"
    assert shown.window.ask(f"rememberFlows({{time: 1, flows: {flows}}}); flowHistory.size") == 10_000


def test_outside_addresses_share_a_node_that_lists_them(shown):
    shown.open(applications(1))
    assert len(shown.each("#nodes .caller", "e.title")) == 1
    shown.window.click("#nodes .caller")
    assert len(set(re.findall(r"203\.0\.113\.\d+", shown.text("picked")))) == 40


def test_an_unresolved_name_is_a_node_and_a_problem(shown):
    scene = applications(1)
    scene.call("infra/proxy", "name:cahce", "unresolved")
    shown.open(scene)
    assert "infra/proxy → cahce: unresolved" in shown.text("alerts")
    assert shown.each("#nodes .callee", "e.title") == ["cahce: not found, DNS name"]


def test_the_page_says_what_it_could_not_see(shown):
    scene = applications(1)
    scene.parts["traffic"] |= {"cut": True, "warnings": ["h3 did not answer"]}
    shown.open(scene)
    assert re.search("is cut.*\nh3 did not answer", shown.text("graph-notes"))
    assert "TCP 10 s" in shown.text("look-back")
    scene.parts["traffic"] = {"flows": [], "warnings": ["the daemon is too old"]}
    shown.open(scene)
    assert (len(shown.nodes()), shown.text("graph-notes")) == (5, "the daemon is too old")


def test_hostile_names_and_circular_calls_are_drawn_on_a_phone(shown):
    scene = Scene()
    services = (MARKUP, "__proto__", "x" * 200)
    scene.run(MARKUP, **dict.fromkeys(services, 1))
    scene.crash(MARKUP, "$(reboot)")
    for caller in services:
        for callee in services:
            scene.call(f"{MARKUP}/{caller}", f"{MARKUP}/{callee}", "denied")
    scene.parts["traffic"]["warnings"] = [MARKUP]
    shown.open(scene, 360)
    assert len(shown.edges()) == 9
    for level in ("ok", "fail"):
        shown.window.click(f"#nodes [data-level={level}]")
        assert MARKUP in shown.text("picked")
        assert shown.window.ask("[document.images.length, document.documentElement.scrollWidth]") == [0, 360]
    assert shlex.split(shown.commands()[0]) == ["docker", "logs", f"{MARKUP}-$(reboot)-1"]


def test_all_of_1000_containers_are_drawn(shown):
    scene = applications(130)
    scene.crash("wiki9", "db")
    shown.open(scene)
    assert shown.text("graph-notes") == ""
    assert shown.boxes()["wiki9/db"]["bottom"] < 700


def test_among_20000_endpoints_the_broken_one_is_drawn_and_search_finds_the_others(shown):
    scene = Scene()
    scene.parts |= documents(300, 20_000)
    scene.parts["records"]["endpoints"][-1] |= not_ready("runtime-check")
    shown.open(scene)
    before = shown.boxes()
    assert before["blue/web19999"]["bottom"] < 700
    assert "64 of 20,000 nodes" in shown.text("graph-notes")
    shown.window.press("/")
    shown.window.type("10.1.70.7")
    assert [*shown.nodes()] == ["blue/web17507"]
    shown.window.press("Escape")
    assert shown.boxes() == before


@pytest.mark.parametrize("part", ["checks", "traffic", "stopped"])
def test_a_page_that_lacks_a_part_is_not_green(shown, part):
    scene = applications(1)
    scene.parts[part]["error"] = "there are too many hosts"
    shown.open(scene)
    assert shown.text("title").startswith("! Cannot read the ")
    assert "there are too many hosts" in shown.text("detail")


def test_a_problem_in_the_status_counts_before_the_checks_have_it(shown):
    scene = applications(1)
    scene.status["health"] = ["the disk is full"]
    shown.open(scene)
    assert shown.text("title") == "! Warnings at h1"


def test_a_container_that_an_update_replaces_keeps_its_node(shown):
    scene = Scene()
    scene.run("shop", db=1, web=1)
    scene.call("shop/web", "shop/db")
    shown.open(scene)
    web = scene.endpoints.pop()
    successor = scene.attach("8b9d9174e942", labels_pending=True)
    scene.call("endpoint:8b9d9174e942", "shop/db")
    shown.refresh(scene)
    assert [*shown.nodes()] == ["shop/db", "shop/web"]
    successor |= {"name": web["name"], "labels": web["labels"], "labels_pending": False}
    for _ in range(2):  # first with the flow under the former name, and then without it
        shown.refresh(scene)
        assert shown.nodes() == {"shop/db": "ready, h2", "shop/web": "ready, h1"}
        scene.flows.clear()


def test_a_container_that_gets_no_name_is_drawn_later_and_its_denials_at_once(shown):
    scene = Scene()
    scene.run("shop", db=1)
    scene.attach("8b9d9174e942", labels_pending=True)
    scene.call("endpoint:8b9d9174e942", "shop/db", "denied")
    shown.open(scene)
    assert shown.edges() == ["blue/unnamed → shop/db 5432: denied"]
    shown.refresh(scene)
    shown.refresh(scene)
    assert shown.edges() == ["blue/8b9d9174e942 → shop/db 5432: denied"]


def test_a_search_ignores_a_container_that_is_still_being_named(shown):
    scene = applications(1)
    scene.attach("8b9d9174e942", labels_pending=True, host_id=host_id(1))
    shown.open(scene)
    shown.window.press("/")
    shown.window.type("h1")
    assert "blog/app" in shown.nodes()


def test_ended_jobs_leave_no_node_without_flows_and_displace_no_running_one(shown):
    scene = Scene()
    for number in range(80):
        scene.attach(f"job{number}")
    scene.attach("quiet")
    for number in range(1, 80):
        scene.call(f"endpoint:job{number}", "endpoint:job0")
    shown.open(scene)
    scene.endpoints.clear()
    scene.flows.clear()
    scene.attach("lasting")
    shown.refresh(scene)
    assert shown.nodes()["blue/lasting"].startswith("ready")
    assert "64 of 81 nodes" in shown.text("graph-notes")


def test_an_ended_endpoint_is_red_while_calls_to_it_fail_and_then_yellow_for_ten_minutes(shown):
    scene = Scene()
    scene.attach("app")
    scene.attach("db")
    scene.call("endpoint:app", "endpoint:db")
    shown.open(scene)
    scene.endpoints.pop()
    del scene.parts["now"]["members"][2]  # its host is forgotten
    shown.refresh(scene)
    assert (shown.nodes()["blue/db"], shown.text("title")) == ("ended, h3", "✓ All is well")
    scene.flows[0]["state"] = "unanswered"
    shown.refresh(scene)
    assert shown.nodes("e.dataset.level")["blue/db"] == "fail"
    scene.flows.clear()
    shown.refresh(scene)
    assert shown.text("title") == "! blue/db: ended"
    scene.parts["now"]["time"] += 600
    shown.refresh(scene)
    assert shown.text("title") == "✓ All is well"


def test_a_killed_endpoint_is_one_node_before_its_record_ends_and_after_it_as_a_service(shown):
    scene = Scene()
    scene.attach("app")
    db = scene.attach("db", **not_ready("ended"))
    scene.parts["records"]["services"] = [
        service("db", {"id": db["id"], "state": "unhealthy"}) | {"project": ""}
    ]
    scene.call("endpoint:app", "endpoint:db")
    scene.call("endpoint:app", "name:db", "unresolved")
    shown.open(scene)
    assert shown.nodes() == {"blue/app": "ready, h2", "blue/db": "ended, h3"}
    scene.endpoints.pop()
    scene.parts["records"]["services"][0]["backends"].clear()
    scene.flows.pop()
    shown.refresh(scene)
    assert shown.each("#nodes > *", "e.title") == ["blue/app: ready, h2", "blue/db: no backends, service"]


def test_every_problem_offers_a_command(shown):
    scene = Scene()
    scene.run("shop", app=1, far=1, cache=1)
    scene.parts["now"]["members"][2]["state"] = "failed"
    for name, cause in {"sick": "runtime-check", "paused": "paused", "down": "interface-down"}.items():
        scene.attach(name, host_id=host_id(1), **not_ready(cause))
    backend = scene.attach("backend", host_id=host_id(1), **not_ready("service-check"))
    failing = {
        "id": backend["id"],
        "endpoint": "backend",
        "host": "h1",
        "state": "unhealthy",
        "cause": "service-check",
    }
    scene.parts["records"]["services"] = [service("api", failing) | {"project": ""}]
    scene.attach("orphan", host_id=host_id(1), why="its parent was deleted")
    scene.call("outside:203.0.113.9", "shop/cache", "unanswered")
    scene.call("endpoint:gone", "shop/app", "denied")
    for flow in scene.flows:
        flow["trace"] = ""
    shown.open(scene)
    offered = {}
    for number, problem in enumerate(shown.each("#alerts button", "e.innerText.slice(2)")):
        shown.window.ask(f"byId('alerts').children[{number}].click()")
        offered[problem.partition(":")[0]] = shown.commands()[0]
    assert offered == {
        "blue/api": "meshctl service inspect blue/api",
        "blue/backend": "meshctl trace backend api",
        "blue/down": "meshctl endpoint inspect down",
        "blue/orphan": "meshctl doctor",
        "blue/paused": "docker inspect --format '{{json .State}}' paused",
        "blue/sick": "docker inspect --format '{{json .State}}' sick",
        "shop/far": "meshctl ping h3",
        "outside → shop/cache": "meshctl trace shop-cache-1 shop-cache-1 --port 6379",
        "blue/gone → shop/app": "meshctl policy denied --network blue",
    }
    shown.window.click("[data-tab=hosts]")
    assert shown.each("#problems li", "e.querySelector('code').innerText") == [
        "meshctl ping h3",
        "meshctl doctor --all",
    ]


@pytest.mark.parametrize("width", [390, 1400])
def test_long_names_stay_distinguishable(shown, width):
    scene = Scene()
    names = [
        f"notifications-{queue}-{zone}-production-worker"
        for queue in ("mail", "push")
        for zone in ("eu", "us")
    ]
    names += ["background-worker-1", "background-worker-2", "w" * 40, "w" * 41, "db"]
    scene.run("shop", **dict.fromkeys(names, 1))
    shown.open(scene, width)
    assert len({*shown.each("#nodes strong bdi", "e.textContent")}) == len(names)
    assert not any(shown.each("#nodes strong", "e.scrollWidth > e.clientWidth"))


def test_the_policy_draws_a_compose_service_once_under_either_name(shown):
    scene = Scene()
    scene.run("shop", db=1, web=1, client=1)
    scene.run("blog", web=1)
    flows = [
        {"from": caller, "to": callee, "verdict": verdict, "ports": "5432/tcp", "packets": 0, "remedy": ""}
        for caller, callee, verdict in (("web", "db", "allowed"), ("shop/client", "shop/db", "dropped"))
    ]
    scene.parts["flows"] = {"networks": [{"name": "blue", "isolated": ["db"], "flows": flows, "total": 2}]}
    shown.open(scene)
    shown.window.click("[data-tab=policy]")
    assert shown.each("#flows .node text", "e.textContent") == ["shop/client", "web", "shop/db"]


def test_the_keyboard_reaches_a_problems_command_and_returns(shown):
    scene = applications(9)
    for project in ("blog", "chat", "git", "mail", "wiki"):
        scene.crash(project, "db")
    shown.open(scene)
    shown.window.ask("document.querySelector('[data-tab=tables]').focus()")
    shown.window.press(*["Tab"] * 5)
    problem = shown.focused()
    shown.window.press("Enter", "Tab", "Tab")
    assert shown.window.ask("getSelection().toString()") == "docker logs wiki-db-1"
    assert shown.window.ask("byId('alerts').scrollTop") == 0
    shown.window.ask("byId('close').focus()")
    shown.window.press("Enter")
    assert (shown.focused(), shown.window.ask("byId('picked').hidden")) == (problem, True)
    shown.window.press("Enter", *["Tab"] * 4, "Escape")  # one Tab beyond the last command
    assert shown.focused() == problem


def test_a_phone_shows_details_and_the_policy_within_its_width(shown):
    scene = applications(1)
    scene.call("blog/cache", "blog/db", "denied")
    scene.flows[-1]["remedy"] += f" --from {'com.docker.compose.project=blog,' * 2}"
    networks = mappolicy.group_rules_and_denials(ENTRIES, DENIED, SERVICES)
    scene.parts["flows"] = {"networks": networks, "warnings": []}
    shown.open(scene, 390)
    shown.window.click("#alerts button")
    assert max(shown.each("#picked, #picked *", "e.getBoundingClientRect().right")) <= 390
    shown.window.click("[data-tab=policy]")
    assert max(shown.each("#flows *", "e.getBoundingClientRect().right")) <= 390
    assert shown.text("flows").count("allowed") == 3
    shown.window.click("[data-tab=graph]")
    shown.window.ask("close(); scrollTo(0, 200)")
    covering = "['fixed', 'sticky'].includes(getComputedStyle(e).position) ? e.offsetHeight : 0"
    assert 0 < sum(shown.each("body *", covering)) < 80
