"""The live map of applications on three Docker hosts. To retake the manual's picture:

MESHD_REAL=1 MESHD_PICTURE=docs/images/map.png .venv/bin/pytest tests/real/applications/test_real_map_docker.py
"""

import itertools
import json
import os
from pathlib import Path

import pytest

from tests.real.rigs.browser import browser, served_map
from tests.support import dockers

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

# Each Compose service's replicas, port and callees.
SERVICES = {
    "wiki/db": (1, 5432, []),
    "wiki/cache": (1, 6379, []),
    "wiki/app": (2, 3000, ["wiki/db", "wiki/cache"]),
    "shop/orders": (1, 5432, []),
    "shop/queue": (1, 5672, []),
    "shop/api": (3, 8000, ["shop/orders", "shop/queue"]),
    "shop/worker": (2, 9000, ["shop/queue"]),
    "shop/web": (2, 80, ["shop/api", "shop/orders"]),
    "photos/postgres": (1, 5432, []),
    "photos/search": (1, 7700, []),
    "photos/server": (1, 8080, ["photos/postgres", "photos/search"]),
    "edge/prometheus": (1, 9090, ["photos/postgres", "photos/search", "photos/server"]),
    "edge/auth": (1, 9091, []),
    "edge/proxy": (2, 443, ["edge/auth", "wiki/app", "shop/web", "photos/server"]),
}
PROJECT, SERVICE = "com.docker.compose.project", "com.docker.compose.service"


def docker(host, *args):
    done = host.run("docker", *args, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def start_applications(lab, file):
    """Start containers that call their callees' addresses every few seconds."""
    hosts, urls = itertools.cycle(lab.hosts), {}
    for full_name, (replicas, port, callees) in SERVICES.items():
        project, service = full_name.split("/")
        calls = "".join(f"wget -qO- {urls[callee]} & " for callee in callees)
        script = f"echo >/tmp/index.html; httpd -p {port} -h /tmp; while [ $$((i += 1)) -lt 150 ]; do {calls} sleep 4; ! rm /crash 2>/dev/null || exit 3; done"
        for number in range(1, replicas + 1):
            host, name = next(hosts), f"{project}-{service}-{number}"
            container = {"image": "busybox", "container_name": name, "command": ["sh", "-c", script]}
            networks = {"default": {"name": "apps", "external": True}}
            file.write_text(json.dumps({"services": {service: container}, "networks": networks}))
            docker(host, "compose", "-p", project, "-f", str(file), "up", "-d")
        address = docker(host, "inspect", "-f", "{{.NetworkSettings.Networks.apps.IPAddress}}", name)
        urls[full_name] = f"{address}:{port}"


@pytest.fixture
def host(tmp_path):
    """The first host of a lab in which the applications run. It has the wiki's database."""
    version = max(dockers.default(), 26)  # Docker 20.10 comes with Compose 1
    with dockers.lab_up(tmp_path / "lab", "--docker", version=version) as lab:
        lab.hosts[0].json("network", "create", "apps")
        for each in lab.hosts:
            each.wait_network("apps")
            assert each.run("meshctl", "docker", "create", "apps").returncode == 0
        start_applications(lab, tmp_path / "compose.json")
        yield lab.hosts[0]


@pytest.fixture
def window(host, tmp_path):
    with browser(tmp_path / "browser") as opened, served_map(host.socket) as url:
        opened.open(url, 1160, 545)
        yield opened
        print(host.run("meshctl", "flows").stdout)  # shown after a failure


def test_the_live_map_shows_calls_a_denial_and_a_crash_but_no_stop_as_a_problem(host, window):
    calls = sum(len(callees) for _, _, callees in SERVICES.values())
    window.wait(f"document.querySelectorAll('#edges [data-state=ok]').length === {calls}")
    places = "Object.fromEntries([...byId('nodes').children].map(e => [e.dataset.key, e.style.cssText]))"
    before = window.ask(places)
    assert len(before) == len(SERVICES)

    api, database = (f"{PROJECT}=shop,{SERVICE}={service}" for service in ("api", "orders"))
    host.json("policy", "allow", "apps", "--from", api, "--to", database)
    host.json("policy", "isolate", "apps", "--select", database)
    docker(host, "exec", "-d", "wiki-db-1", "touch", "/crash")
    for alert in (
        "shop/web → shop/orders: denied",
        "wiki/db: crashed · host1, exit code 3",
        "wiki/app → wiki/db: unanswered",
    ):
        window.wait(f"byId('alerts').innerText.includes('{alert}')")
    assert before.items() <= window.ask(places).items()
    if picture := os.environ.get("MESHD_PICTURE"):
        window.click("#rearrange")
        window.screenshot(Path(picture))

    window.click("#edges [data-state=denied] rect")
    assert "To allow it: meshctl policy allow apps" in window.ask("byId('picked').innerText")
    window.click("#alerts .fail")
    logs, command, *_ = window.ask("[...document.querySelectorAll('#picked code')].map(e => e.textContent)")
    assert host.run("sh", "-c", logs).returncode == 0, logs
    traced = host.run("sh", "-c", f"{command} 2>&1")
    assert "last ran on host1" in traced.stdout, command

    docker(host, "start", "wiki-db-1")
    window.wait("!byId('alerts').innerText.includes('crashed')")

    docker(host, "stop", "-t", "1", "wiki-db-1")
    window.wait("document.querySelector('#nodes [title^=\"wiki/db: stopped\"]')?.dataset.level === 'idle'")
    assert window.ask("document.querySelectorAll('#alerts .fail').length") == 0
    assert window.said == []
