"""Commands that are repeated, as configuration managers do: on one host, on another, and on all at the same moment."""

import base64
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import Barrier

import pytest

from meshctl.client import Client
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.lab.labtools import released_package

pytestmark = pytest.mark.long

FILE = """
version = 1
[network.shop]
isolate = [{ select = "*" }]
allow = [{ from = "app", to = "web" }]
service.web = { select = "app=web", ports = ["80:8000"] }
"""


def test_hosts_that_make_a_network_at_the_same_moment_have_one(lab3: Lab) -> None:
    together = Barrier(len(lab3.hosts))

    def make(host: Host, name: str) -> tuple[int, str]:
        together.wait()
        status, made = Client(str(host.socket)).post("networks", body={"name": name})
        return status, made["id"]

    names = [f"twin{number}" for number in range(10)]
    with ThreadPoolExecutor(len(lab3.hosts)) as pool:
        for name in names:
            answers = list(pool.map(make, lab3.hosts, [name] * len(lab3.hosts)))
            assert sorted(status for status, _ in answers) == [200, 200, 201]
            assert len({id_ for _, id_ in answers}) == 1

    def twins(host: Host) -> list[str]:
        return sorted(one["name"] for one in host.get("networks") if one["name"].startswith("twin"))

    for host in lab3.hosts:
        wait_for(f"{host.name} has each once", 30, lambda host=host: twins(host) == names)
    for name in names:
        lab3.hosts[0].json("network", "rm", name)


@pytest.mark.parametrize(
    ("command", "gone"),
    [
        (("network", "create", "again", "--ipv6", "--label", "a=b"), ("network", "rm", "again")),
        (("network", "create", "again", "-d", "bridge", "--exclude", "10.9.0.5", "--subnet", "10.9.0.0/24"), ("network", "rm", "again")),
        (("bridge", "create", "again0"), ("bridge", "rm", "again0")),
    ],
)  # fmt: skip
def test_a_command_answers_as_at_the_first_time(
    lab3: Lab, command: tuple[str, ...], gone: tuple[str, ...]
) -> None:
    host = lab3.hosts[0]
    first = host.json(*command)
    assert host.json(*command) == first
    assert [host.json(*gone), host.json(*gone)] == [{"removed": True}, {"removed": False}]


def post_everywhere(lab: Lab, path: str, body: dict) -> list[tuple[int, dict]]:
    together = Barrier(len(lab.hosts))

    def post(host: Host) -> tuple[int, dict]:
        together.wait()
        return Client(str(host.socket), timeout_s=120).post(path, body=body)

    with ThreadPoolExecutor(len(lab.hosts)) as pool:
        return list(pool.map(post, lab.hosts))


def test_hosts_that_publish_a_service_at_the_same_moment_get_one_address(lab3: Lab, overlay: str) -> None:
    for port in range(8080, 8085):
        body = {"network": overlay, "name": f"web{port}", "ports": ["80"], "published": [f"{port}:80"]}
        answers = post_everywhere(lab3, "services", body)
        assert sorted(status for status, _ in answers) == [200, 200, 201]
        assert len({service["ips"][0] for _, service in answers}) == 1


@pytest.mark.timeout(600)
def test_a_file_that_a_released_host_has_applied_too_gives_one_network(tmp_path) -> None:
    body = {"content": base64.b64encode(FILE.encode()).decode()}
    with ExitStack() as stack:
        lab = Lab.up(2, tmp_path / "lab")
        stack.callback(lab.down)
        packages = dict(
            zip(lab.hosts, (None, stack.enter_context(released_package(lab, "0.2.1807"))), strict=True)
        )
        for host in lab.hosts:
            host.stop()
        for host, package in packages.items():
            host.start(package)
            assert Client(str(host.socket), timeout_s=120).post("apply", body=body)[1]["changes"]
            host.stop()
        for host, package in packages.items():
            host.start(package)

        def merged() -> bool:
            shops = [each for each in lab.hosts[1].get("networks") if each["name"].startswith("shop")]
            return len(shops) == 1 and len({host.status()["digest"] for host in lab.hosts}) == 1

        wait_for("one network", 120, merged)
        for _, applied in post_everywhere(lab, "apply", body):
            assert applied["changes"] == []
