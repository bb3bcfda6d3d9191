"""The page of `meshctl map` in a real browser: what somebody sees who opens it, and finds."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from meshctl.commands import mappolicy
from meshctl.commands.map import render_page
from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.real.rigs.browser import Browser, browser, served_map
from tests.real.rigs.mapdata import BLUE, MARKUP, documents, host_id, not_ready
from tests.support.answers_policy import DENIED, ENTRIES, SERVICES

pytestmark = pytest.mark.long

LONG = "x" * 60


@pytest.fixture(scope="module")
def window(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with browser(tmp_path_factory.mktemp("browser")) as opened:
        yield opened


def show(window: Browser, folder: Path, told: dict[str, Any], width: int = 1280, tab: str = "hosts") -> None:
    file = folder / "map.html"
    file.write_text(render_page(told), "utf-8")
    window.open(file.as_uri(), width)
    window.click(f"[data-tab={tab}]")


def title(window: Browser) -> str:
    return window.ask("byId('title').textContent")


def lit(window: Browser) -> list[str]:
    """Return the hosts that are not dimmed."""
    return window.ask("[...document.querySelectorAll('#hosts button:not(.other)')].map(each => each.title)")


def test_whether_all_is_well_stands_at_the_top_and_if_not_where(window: Browser, tmp_path: Path) -> None:
    told = documents(3, 5)
    show(window, tmp_path, told)
    assert title(window) == "✓ All is well"
    told["now"]["members"][2]["state"] = "failed"
    line = {"host": "h2", "check": "room on disk", "state": "warn", "detail": "1 MiB free", "remedy": "df /"}
    told["checks"]["doctor"] = [line]
    show(window, tmp_path, told)
    assert title(window) == "✕ Trouble at h3. Warnings at h2"
    assert "h2: room on disk: 1 MiB free → df /" in window.ask("byId('problems').innerText")
    told["checks"]["doctor"] = [line | {"host": f"h{n}"} for n in (1, 2)]  # by all who live: no host's own
    show(window, tmp_path, told)
    assert title(window) == "✕ Trouble at h3"
    assert "h1, h2: room on disk" in window.ask("byId('problems').innerText")


def test_a_broken_path_is_laid_to_the_host_where_such_paths_meet(window: Browser, tmp_path: Path) -> None:
    """The other ends complain too."""
    complaint = {
        "check": "health",
        "state": "warn",
        "detail": "datagrams to h4 are not answered",
        "remedy": "",
    }
    told = documents(9, 0, [complaint | {"host": f"h{n}"} for n in (1, 2, 3)])
    told["checks"]["paths"]["flaws"] = [{"from": host_id(n), "to": host_id(4), "mtu": 0} for n in (1, 2, 3)]
    show(window, tmp_path, told)
    assert title(window) == "! Warnings at h4"


def test_few_hosts_have_a_line_for_each_path_and_many_a_cell(window: Browser, tmp_path: Path) -> None:
    told = documents(3, 0)
    told["checks"]["paths"]["flaws"] = [{"from": host_id(1), "to": host_id(2), "mtu": 1400}]
    show(window, tmp_path, told)
    lines = window.ask("[...byId('lines').querySelectorAll('text')].map(each => each.textContent)")
    assert sorted(lines) == ["! lost h1 → h2: over 1400 bytes, 0.2 ms", "0.2 ms", "0.2 ms"]
    assert window.ask("byId('path-rows').innerText").startswith("h1\th2\t0.2 ms\tover 1400 bytes")
    show(window, tmp_path, documents(30, 0))
    window.ask("document.querySelector('canvas').focus()")
    window.press("ArrowRight", "ArrowDown", "ArrowDown")
    assert window.ask("byId('path').textContent") == "h3 → h2: 0.2 ms"


def test_an_address_among_20000_endpoints_is_shown_at_its_host(window: Browser, tmp_path: Path) -> None:
    show(window, tmp_path, documents(300, 20_000))
    assert len(lit(window)) == 300
    window.press("/")
    window.type("10.1.70.7")
    assert lit(window) == [f"h{17507 % 300 + 1}"]
    assert "web17507 10.1.70.7/16 on blue at h108" in window.ask("byId('picked').innerText")
    window.press("Escape")
    assert len(lit(window)) == 300


def test_hosts_are_picked_by_keyboard(window: Browser, tmp_path: Path) -> None:
    show(window, tmp_path, documents(30, 30))
    window.ask("document.querySelector('[data-tab=tables]').focus()")
    window.press("Tab", "ArrowRight", "ArrowRight", "Enter")
    assert "h3" in window.ask("byId('picked').innerText")
    assert window.ask("document.activeElement.title") == "h3"
    window.press("Tab", "Enter")  # one stop for all hosts; next are the networks
    assert window.ask("document.activeElement.dataset.network") == BLUE


@pytest.mark.parametrize("hosts", [1, 3, 30, 300])
def test_a_phone_shows_it_without_scrolling_sideways(window: Browser, tmp_path: Path, hosts: int) -> None:
    told = documents(hosts, hosts)
    for member in told["now"]["members"]:
        member["name"] = LONG + member["name"]
    told["now"]["members"][0]["state"] = "failed"
    show(window, tmp_path, told, 360)
    window.ask(f"look({{host: '{host_id(1)}'}})")
    assert window.ask("document.documentElement.scrollWidth") == 360


def test_markup_in_a_name_is_text(window: Browser, tmp_path: Path) -> None:
    told = documents(2, 2)
    del told["records"]["endpoints"][1]["name"]  # then its id stands for it
    told["records"]["networks"][0]["name"] = told["records"]["endpoints"][0]["name"] = MARKUP
    show(window, tmp_path, told, tab="tables")
    assert window.ask("document.images.length") == 0
    assert window.ask("byId('endpoint-rows').children.length") == 2
    assert MARKUP in window.ask("byId('endpoint-rows').textContent")
    assert window.said == []


def test_the_served_page_follows_the_cluster(window: Browser, lab: Lab) -> None:
    first, second = lab.hosts
    with served_map(first.socket) as url:
        window.open(url)
        window.click("[data-tab=hosts]")
        window.wait("byId('hosts').children.length === 2")
        second.kill()
        window.wait("byId('title').textContent.startsWith('✕ Trouble at host2')")
    window.wait("byId('title').textContent === '✕ No news from the cluster'")


def test_a_closed_port_is_shown_with_both_hosts_and_the_direction(window: Browser, tmp_path: Path) -> None:
    lab = Lab.up(3, tmp_path / "lab")
    try:
        first, second, third = lab.hosts
        second.run(
            "nft", "table inet site { chain c { type filter hook input priority 0; udp dport 4789 drop; }; }"
        )
        first.json("network", "create", "blue")
        for host in (first, second):
            host.wait_network("blue")
            host.json("attach", "blue", "--netns", f"/run/netns/{lab.container(f'on{host.name}')}")
        wait_for("the path is reported", 60, lambda: third.get("paths")["broken"])
        with served_map(third.socket) as url:
            window.open(url)
            window.click("[data-tab=hosts]")
            window.wait("byId('problems').innerText.includes('from host1 to host2')")
            assert "from host2 to host1" not in window.ask("byId('problems').innerText")
            assert title(window) == "✕ Trouble at host1 and host2"
            window.wait("byId('lines').textContent.includes('lost host1 → host2: all container traffic')")
    finally:
        lab.down()


def test_services_show_their_backends_and_those_that_are_out_come_first(
    window: Browser, tmp_path: Path
) -> None:
    told = documents(3, 5)

    def service(name: str, **states: str) -> dict[str, Any]:
        backends = [
            {"id": f"{int(web[3:]):032x}", "endpoint": web, "host": f"h{int(web[3:]) % 3 + 1}", "state": state,
             "reason": {"ready": "", "draining": "it was drained", "unhealthy": "its container is paused"}[state],
             "cause": {"ready": "", "draining": "drained", "unhealthy": "paused"}[state]}
            for web, state in states.items()
        ]  # fmt: skip
        return {
            "id": name, "name": name, "network": "blue", "ips": ["10.1.9.9"], "ports": ["80:80/tcp"],
            "published": [], "selector": [], "check": "", "backends": backends,
        }  # fmt: skip

    told["records"]["services"] = [
        service("api", web2="ready", web3="draining"), service("shop", web0="ready", web1="unhealthy"), service("zoo")
    ]  # fmt: skip
    told["now"]["status"]["services_down"] = ["blue/zoo"]
    show(window, tmp_path, told)
    tiles = window.ask("[...byId('service-tiles').children].map(each => [each.className, each.innerText])")
    assert [(level, text.split()[0]) for level, text in tiles] == [
        ("fail", "zoo"),
        ("warn", "shop"),
        ("ok", "api"),
    ]
    assert "1 of 2 backends ready" in tiles[1][1]
    assert "web1 on h2: unhealthy" in tiles[1][1]
    window.ask("document.querySelector('[data-service=shop]').click()")
    assert lit(window) == ["h1", "h2"]
    assert "web1 on h2: its container is paused" in window.ask("byId('found').innerText")


def test_containers_are_grouped_by_compose_project_and_service(window: Browser, tmp_path: Path) -> None:
    told = documents(2, 7)
    endpoints = told["records"]["endpoints"]
    places = ("shop web", "shop web", "shop web", "blog web", "shop web True", "shop db")
    for endpoint, place in zip(endpoints, places, strict=False):
        keys = (f"com.docker.compose.{key}" for key in ("project", "service", "oneoff"))
        endpoint["labels"] = dict(zip(keys, place.split(), strict=False))
    endpoints.append(endpoints[0] | {"id": "e" * 32})  # a second interface of the same container
    endpoints[1] |= not_ready("drained")
    show(window, tmp_path, told, tab="tables")
    assert window.ask("byId('project-rows').innerText.trim().split('\\n').map(each => each.trim())") == [
        "blog\tweb\t1\th2\tblue",
        "shop\tdb\t1\th2\tblue",
        "shop\tweb\t3, 1 not ready\th1 \u00d72, h2\tblue",
        "shop\tweb (one-off)\t1\th1\tblue",
    ]
    window.click("[data-tab=hosts]")
    tile = window.ask("byId('hosts').children[0].innerText").splitlines()
    assert tile[2:] == ["shop: web \u00d72, web (one-off)", "blue web6"]
    window.click("[data-tab=tables]")
    window.press("/")
    window.type("blog")
    assert window.ask("byId('project-rows').children.length") == 1


def test_allowed_and_denied_flows_are_drawn_with_the_command_that_allows_them(
    window: Browser, tmp_path: Path
) -> None:
    hostile = {**DENIED[0], "from_selector": "", "from": MARKUP, "remedy": ""}
    drawn = {
        "networks": mappolicy.group_rules_and_denials(ENTRIES, [*DENIED, hostile], SERVICES),
        "warnings": [],
    }
    show(window, tmp_path, documents(3, 6) | {"flows": drawn}, tab="policy")
    counts = [
        window.ask(f"document.querySelectorAll('#flows .{each}').length") for each in mappolicy.VERDICTS
    ]
    assert counts == [3, 1, 3]
    assert DENIED[0]["remedy"] in window.ask("document.querySelector('#flows table').textContent")
    assert window.ask("document.querySelectorAll('img').length") == 0


def test_relays_and_hosts_behind_nat_are_shown(window: Browser, tmp_path: Path) -> None:
    window.open("about:blank")  # an earlier test's page may still be polling its server
    window.said.clear()
    told = documents(3, 3)
    server, *homes = told["now"]["members"]
    server["relays_for"] = ["h2", "h3"]
    for number, home in enumerate(homes, start=1):
        home |= {"behind_nat": True, "public_address": f"203.0.113.{number}"}
    told["checks"]["paths"]["relayed"] = [
        {"from": host_id(2), "to": host_id(3), "via": host_id(1), "reason": "it broke"}
    ]
    told["checks"]["paths"]["punched"] = [{"from": host_id(1), "to": host_id(3), "reason": "it opened"}]
    show(window, tmp_path, told)
    tiles = window.ask("[...byId('hosts').children].map(tile => tile.textContent)")
    assert "relays for h2, h3" in tiles[0]
    assert "behind NAT at 203.0.113.2" in tiles[2]
    assert window.ask("byId('lines').querySelectorAll('line.relayed').length") == 1
    assert "via h1, 0.2 ms" in window.ask("byId('lines').textContent")
    assert "direct, 0.2 ms" in window.ask("byId('lines').textContent")
    rows = window.ask("byId('path-rows').textContent")
    assert "h2h30.2 msrelayed via h1 because it broke" in rows
    assert "h1h30.2 msdirect because it opened" in rows
    assert (title(window), window.said) == ("✓ All is well", [])
