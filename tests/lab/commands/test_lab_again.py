"""Commands that are repeated, as configuration managers do: on one host, on another, and on all at the same moment."""

from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest

from meshctl.client import Client
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for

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
