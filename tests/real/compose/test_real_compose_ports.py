"""The hosts and addresses on which `meshctl compose` publishes replicas' ports, with the real Docker."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from meshctl.lab.host import wait_for
from tests.support import composefolders
from tests.support.composefolders import place, rolled_back, write
from tests.support.safety import promise

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("sshd")]
lab = composefolders.lab
folders = composefolders.folders
sshd = composefolders.sshd

UP = f"/usr/local/bin/{composefolders.UP} --all"
BOTH = ["host1", "host2"]
RELEASE = "0.2.2314"
SOON_S = 30
LOOPBACK = {"default-network-opts": {"bridge": {"com.docker.network.bridge.host_binding_ipv4": "127.0.0.1"}}}


@pytest.fixture
def first(folders):
    """The folder in which the commands are typed."""
    write_project(folders[0], "8080:80")
    yield folders[0]
    folders[0].run("meshctl compose down --all")


def write_project(folder, *ports):
    web = {"image": "busybox", "init": True, "command": "httpd -f -h /bin", "ports": ports}
    write([folder], "compose.yaml", json.dumps({"services": {"web": web | {"environment": ["VERSION"]}}}))


def fetch(address, port=8080):
    return f"busybox timeout 5 busybox wget -qO /dev/null {address}:{port}/sh"


def assert_open_only_on(folders, hosts, port=8080):
    """Call each host from its neighbour."""
    for target, client in zip(folders, [*folders[1:], folders[0]], strict=True):
        line = fetch(target.host.address, port)
        if target.host.name in hosts:
            wait_for(line, SOON_S, lambda client=client, line=line: not client.run(line).returncode)
        else:
            with promise("a port is closed on a host that it was not published on"):
                assert client.run(line).returncode, line


@contextmanager
def never_failing(client, address):
    calls = f"for i in $(seq 9000); do rm stop && break; {fetch(address)} || echo lost; sleep .05; done 2>/dev/null"
    with ThreadPoolExecutor() as pool:
        answers = pool.submit(client, calls)
        try:
            yield
        finally:
            client("touch stop")
    assert answers.result() == ""


@pytest.mark.also_docker26
def test_ports_open_on_the_services_hosts_and_on_those_that_the_placement_adds(first, folders):
    place([first], web=BOTH)
    first(UP)
    assert_open_only_on(folders, BOTH)
    with never_failing(folders[2], folders[1].host.address):
        place([first], 'balance.web = "publish-on=host3"', web=BOTH)
        assert "draining" in first(UP)
    assert_open_only_on(folders, [*BOTH, "host3"])
    place([first], 'balance.web = "publish-on=replicas"', web=["host1", "host3"])
    first(UP)
    assert_open_only_on(folders, ["host1", "host3"])


def service_addresses(folder):
    services = json.loads(folder("meshctl service ls --json 2>/dev/null"))
    return [each["ips"] for each in services if each["project"] == folder.project]


@pytest.mark.also_docker26
def test_a_service_that_goes_back_to_one_host_keeps_its_address_and_loses_no_request(first, folders):
    place([first], web=BOTH)
    first(UP)
    (address,) = service_addresses(first)
    with never_failing(folders[2], first.host.address):
        place([first], web="host1")
        first(UP)
        assert_open_only_on(folders, ["host1"])
        running = first.containers()
        first(f"{UP} && meshctl compose up")
        assert first.containers() == running
        first("meshctl compose rollback 1")
        assert_open_only_on(folders, BOTH)
        first("meshctl compose rollback 2")
    place([first], web=BOTH)
    first(UP)
    place([first], web="host3")
    first(UP)
    assert_open_only_on(folders, ["host3"])
    assert service_addresses(first) == [address]

    first(f"meshctl compose down --all && {UP}")
    assert service_addresses(first) == []


def test_the_last_replica_keeps_a_port_that_only_the_placement_named(first, folders):
    write_project(first)
    place([first], web="host1")
    first(UP)
    place([first], 'balance.web = "80"', web=BOTH)
    first(UP)
    (address,) = service_addresses(first)
    first("meshctl compose rollback 1")
    running = first.containers()
    first(UP)
    assert first.containers() == running
    first.inside("web", fetch(address[0], 80))

    place([first], "balance.web = false", web="host1")
    first(UP)
    wait_for("the service is removed", SOON_S, lambda: not service_addresses(first))


def test_the_last_replica_is_not_interrupted_only_to_name_a_new_host(first, folders):
    place([first], "balance.web = true", web="host1")
    first(UP)
    running = first.containers()
    place([first], web=BOTH)
    assert "ready replica of web on another host" in first.refuses("meshctl compose up --timeout 1s")
    assert first.containers() == running


def test_a_replica_that_replaces_one_on_a_failed_host_opens_its_port(first, folders):
    place([first], "balance.web = true", web="host2")
    first(UP)
    folders[1].host.kill()
    try:
        wait_for("host2 fails", 90, lambda: "failed" in first("meshctl members"))
        place([first], "balance.web = true", web="host3")
        first(UP)
        first(fetch(folders[2].host.address))
    finally:
        folders[1].host.start()
    wait_for("host2 returns", 90, lambda: "failed" not in first("meshctl members"))
    first(UP)
    assert_open_only_on(folders, ["host3"])


def test_an_upgrade_and_a_rollback_cut_off_no_entry_host(lab, first, folders):
    place([first], web=BOTH)
    with rolled_back(lab, folders[2], RELEASE):
        with ExitStack() as stack:
            for each in folders[:2]:
                stack.enter_context(rolled_back(lab, each, RELEASE))
            first(f"VERSION=1 {UP}")
        assert "would close on host3" in first.refuses(f"VERSION=1 {UP}")
        place([first], 'balance.web = "publish-on=host3"', web=BOTH)
        assert "host3 runs an earlier version" in first.refuses(f"VERSION=1 {UP}")
    with never_failing(first, folders[2].host.address):
        first(f"VERSION=2 {UP}")
        assert "stays open on host3" in first("meshctl compose rollback 1")
    assert first.inside("web", "echo $VERSION") == "1"
    assert "would close on host3" in first.refuses(f"VERSION=1 {UP}")


def test_an_earlier_release_opens_no_port_of_other_hosts(lab, first, folders):
    with rolled_back(lab, folders[2], RELEASE):
        place([first], "balance.web = true", web="host3")
        assert "meshctl on host3 is incompatible" in first.refuses(UP)
        place([first], web=BOTH)
        first(UP)
        assert_open_only_on(folders, BOTH)


def test_a_port_without_an_address_takes_dockers_default(first, folders):
    write_project(first, "8080:80", "0.0.0.0:8081:80")
    place([first], web=BOTH)
    try:
        write([first], "/run/docker.json", json.dumps(LOOPBACK))
        assert "127.0.0.1 on host1, all addresses on host2" in first.refuses(UP)
        write(folders[:2], "/run/docker.json", json.dumps(LOOPBACK))
        first(UP)
    finally:
        write(folders, "/run/docker.json", "{}")
    assert_open_only_on(folders, BOTH, 8081)
    folders[1](fetch("127.0.0.1"))
    assert_open_only_on(folders, [])
