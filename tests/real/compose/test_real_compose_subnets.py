"""The networks of a deployed project move to other subnets."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support import composefolders
from tests.support.composefolders import UP, place, write
from tests.support.moves import follow_actions, remaining, update_words, wait_remaining, wait_well

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("sshd")]
lab = composefolders.lab
folders = composefolders.folders
sshd = composefolders.sshd

ALL = f"{UP} --all"
SHOP = """
x-server: &server
  image: busybox
  init: true
  command: sh -c 'echo ok >/tmp/index.html; exec httpd -f -h /tmp'
  expose: [80]
services:
  caller: {<<: *server, networks: [front, back]}
  web: {<<: *server, networks: [front, back], labels: {meshd.service: web 80 network=PROJECT_front}}
  api: {<<: *server, networks: [back]}
networks:
  front: {FRONT}
  back: {internal: true, ipam: {config: [subnet: BACK]}}
"""
CALLS = """for i in $(seq 9000); do
  rm /stop && break; for name in web api; do timeout 5 wget -qO- $name || echo lost $name; done; sleep .05
done"""
FIXED = """
services:
  db: {image: busybox, init: true, command: sleep 9999, networks: {default: {ipv4_address: PREFIX.200}}}
networks:
  default: NETWORK
"""


@pytest.mark.also_docker26
def test_project_moves_without_a_failed_request(lab, folders):
    one = folders[0]
    front, back = f"{one.project}_front", f"{one.project}_back"

    def describe(front, back):
        write(
            [one],
            "compose.yaml",
            SHOP.replace("PROJECT", one.project).replace("FRONT", front).replace("BACK", back),
        )

    def containers():
        return [each.containers() for each in folders]

    describe("", "10.72.0.0/24")
    place([one], web=["host2", "host3"], api=["host2", "host3"])
    one(ALL)
    with ThreadPoolExecutor() as pool:
        answers = pool.submit(one.inside, "caller", CALLS)
        try:
            before = containers()
            one.host.json(*update_words(back, "10.72.0.0/24", "10.73.0.0/24"))
            assert "has retired 10.72.0.0/24; change that in the Compose file" in one(ALL)
            describe("enable_ipv6: true", "10.73.0.0/24")
            one(re.search(r"meshctl network update .*", one.refuses(ALL))[0])
            assert "retired" not in one(ALL)
            assert containers() == before
            for network in (front, back):
                services = [
                    name for name, each in remaining(one.host, network).items() if each["kind"] == "service"
                ]
                follow_actions(lab, network, *services)
            one(f"{ALL} --recreate web --recreate api")
        finally:
            one.inside("caller", "touch /stop")
    assert {*answers.result().splitlines()} == {"ok"}

    caller = f"{one.project}-caller-1"
    wait_remaining(lab.hosts, front, caller)
    follow_actions(lab, front, caller)
    for network in (front, back):
        wait_remaining(lab.hosts, network)
    wait_well(lab.hosts)
    assert (
        one.inside("caller", "wget -qO- http://[$(nslookup -type=aaaa web | awk '/: fd/ {print $2}')]")
        == "ok"
    )

    describe("enable_ipv6: true", "10.74.0.0/24")
    command = re.search(r"meshctl network update .*", one.refuses(ALL))[0]
    assert command == f"meshctl network update {back} --add-subnet=10.74.0.0/24 --retire-subnet=10.73.0.0/24"
    describe("enable_ipv6: true", "10.73.0.0/24")
    one("meshctl compose rollback 1")
    assert one.inside("caller", "wget -qO- web api").split() == ["ok", "ok"]
    one("meshctl compose down --all")
    assert not {front, back} & {each["name"] for each in one.host.get("networks")}


def test_fixed_addresses_move_by_down_and_up(folders):
    one = folders[0]

    def describe(prefix):
        network = f"{{ipam: {{config: [subnet: {prefix}.0/24]}}}}"
        write([one], "compose.yaml", FIXED.replace("PREFIX", prefix).replace("NETWORK", network))

    describe("10.75.0")
    place([one])
    one(ALL)
    describe("10.76.0")
    assert "compose down" in one.refuses(ALL)
    one.host.json(*update_words(f"{one.project}_default", "10.75.0.0/24", "10.76.0.0/24"))
    assert "automatic addresses includes 10.76.0.200" in one.refuses(ALL)
    one("meshctl compose down --all")
    one(ALL)
    assert "10.76.0.200/24" in one.inside("db", "ip address")
    one("meshctl compose down --all")


def test_fixed_address_on_an_external_network_replaces_dockers_network(folders):
    one = folders[0]

    def deploy(prefix):
        network = "{external: true, name: shared}"
        write([one], "compose.yaml", FIXED.replace("PREFIX", prefix).replace("NETWORK", network))
        one(ALL)
        assert f"{prefix}.200/24" in one.inside("db", "ip address")

    one("meshctl network create shared --subnet 10.77.0.0/24")
    place([one])
    deploy("10.77.0")
    one.host.json(*update_words("shared", "10.77.0.0/24", "10.78.0.0/24"))
    deploy("10.78.0")
    one("meshctl compose down --all")
