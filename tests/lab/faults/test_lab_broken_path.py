"""A data path that is broken while gossip works shows on both hosts, with its direction."""

import contextlib
import json

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import SETTLE_S, wait_for
from tests.lab import wireguard
from tests.lab.labtools import no_ping_is_lost, released_package
from tests.support.alerts import firing, page

pytestmark = pytest.mark.guest

FOUND_S = 3 * SETTLE_S
NOT_EPHEMERAL = "udp dport 4789 udp sport != 32768-60999"


@contextlib.contextmanager
def dropping(host, hook, rule):
    chain = f"chain c {{ type filter hook {hook} priority 0; {rule} drop; }}"
    host.run("nft", f"table inet theirs {{ {chain}; }}")
    try:
        yield
    finally:
        host.run("nft", "delete table inet theirs")


def outages(host):
    return [line for line in host.status()["health"] if "no container traffic" in line]


def reported(host):
    wait_for("the outage is reported", FOUND_S, lambda: outages(host))
    (line,) = outages(host)
    return line


def count(host, result):
    return float(page(host).partition(f'meshd_path_tests_total{{result="{result}"}} ')[2].split()[0])


def healed(lab):
    wait_for("the alarms are over", FOUND_S, lambda: not any(map(outages, lab.hosts)))


def test_a_closed_port_shows_everywhere_with_its_direction(lab3, overlay, attach, tmp_path):
    first, second, third = lab3.hosts
    with dropping(second, "input", "udp dport 4789"):
        attach(first, overlay), attach(second, overlay)
        wait_for("both ends report it", FOUND_S, lambda: outages(first) and outages(second))
        said = (
            "no container traffic passes from host1 to host2 (VXLAN, UDP port 4789); to find the cause, run:"
        )
        assert [outages(host) for host in lab3.hosts] == [
            [f"{said} meshctl ping host2"],
            [f"{said} meshctl ping host1"],
            [],
        ]
        doctor = third.run("meshctl", "-o", "json", "doctor", "--all")
        failed = [
            (each["host"], each["check"]) for each in json.loads(doctor.stdout) if each["state"] == "fail"
        ]
        assert (doctor.returncode, sorted(failed)) == (1, [("host1", "data plane"), ("host2", "data plane")])
        ids = {each["name"]: each["id"] for each in third.get("members")}
        assert third.get("paths")["broken"] == [
            {"from": ids["host1"], "to": ids["host2"], "transport": "vxlan"}
        ]
        assert 'meshd_path_broken{from="host1",to="host2",transport="vxlan"} 1' in page(second)
        assert "MeshdPathBroken" in firing(page(first), tmp_path)
        assert {each["state"] for each in first.get("members")} == {"alive"}
    healed(lab3)


@pytest.mark.long
def test_an_established_path_that_the_senders_firewall_breaks_is_found(lab3, overlay, attach):
    first, second, _ = lab3.hosts
    before = count(first, "arrived")
    attach(first, overlay), attach(second, overlay)
    wait_for("the path is tested", FOUND_S, lambda: count(first, "arrived") > before)
    with dropping(first, "output", "udp dport 4789"):
        line = reported(first)
        assert "from host1 to host2" in line
        assert "this host's kernel refuses to send it" in line
    healed(lab3)


@pytest.mark.long
def test_a_firewall_that_admits_only_other_source_ports_is_found(lab3, overlay, attach):
    first, second, _ = lab3.hosts
    with dropping(second, "input", NOT_EPHEMERAL):
        attach(first, overlay), attach(second, overlay)
        assert "from host1 to host2" in reported(first)
        diagnosis = first.meshctl("ping", "host2")
        assert diagnosis.returncode == 1, diagnosis.stdout
        assert "theirs" in diagnosis.stdout
    healed(lab3)


@pytest.mark.long
def test_probes_keep_the_source_ports_of_a_device_from_an_earlier_release(lab3, new_network, attach):
    first, second, _ = lab3.hosts
    with released_package(lab3, "0.2.1807") as package, dropping(second, "input", NOT_EPHEMERAL):
        first.stop()
        first.start(package)
        network = new_network()
        ends = attach(first, network), attach(second, network)
        before = count(second, "arrived")
        wait_for("the release gets probes", FOUND_S, lambda: count(second, "arrived") > before)
        first.stop()
        first.start()
        wait_for("the path is tested", FOUND_S, lambda: count(first, "arrived") or count(first, "lost"))
        assert not count(first, "lost")
        no_ping_is_lost([ends])


@pytest.mark.long
def test_partial_loss_is_no_outage(lab3, overlay, attach):
    first, second, _ = lab3.hosts
    before, lost = count(first, "arrived"), count(first, "lost")
    with dropping(second, "input", "udp dport 4789 numgen inc mod 3 != 2"):
        attach(first, overlay), attach(second, overlay)
        wait_for("the path is tested often", FOUND_S, lambda: count(first, "arrived") >= before + 3)
    assert count(first, "lost") == lost


@pytest.mark.long
def test_a_path_is_tested_between_hosts_that_gossip_only_over_tcp(lab3, overlay, attach):
    first, second, _ = lab3.hosts
    attach(first, overlay), attach(second, overlay)
    with dropping(second, "input", f"ip saddr {first.address} meta l4proto udp"):
        assert "from host1 to host2" in reported(first)
    healed(lab3)


@pytest.mark.long
def test_a_host_that_only_forwards_a_published_service_tests_its_paths(lab3, new_network, attach):
    first, second, third = lab3.hosts
    network = new_network()
    attach(second, network)
    second.json("service", "create", network, "shop", "--port", "80", "--publish", "8080:80")
    try:
        with dropping(second, "input", f"ip saddr {first.address} udp dport 4789"):
            assert "from host1 to host2" in reported(first)
            assert not outages(third)
        healed(lab3)
    finally:
        second.json("service", "rm", "shop")


@pytest.fixture(scope="module")
def tunnels(lab3):
    with wireguard.on_hosts(*lab3.hosts[:2]):
        yield


@pytest.mark.long
def test_an_encrypted_path_is_tested_through_the_tunnel(lab3, tunnels, new_network, attach):
    first, second, _ = lab3.hosts
    network, before = new_network("--encrypted"), count(first, "arrived")
    attach(first, network), attach(second, network)
    wait_for("the path is tested", FOUND_S, lambda: count(first, "arrived") > before)
    with dropping(second, "input", "udp dport 17947"):
        line = reported(first)
        assert "from host1 to host2 (WireGuard, UDP port 17947)" in line
    healed(lab3)


@pytest.mark.long
def test_a_path_on_an_ipv6_underlay_is_tested(tmp_path):
    lab = Lab.up(2, tmp_path / "lab", underlay=6)
    try:
        first, second = lab.hosts
        first.json("network", "create", "blue")
        for host in lab.hosts:
            host.wait_network("blue")
            host.json("attach", "blue", "--netns", f"/run/netns/{lab.container(f'on{host.name}')}")
        wait_for("the path is tested", FOUND_S, lambda: count(first, "arrived"))
        with dropping(second, "input", "udp dport 4789"):
            assert "from host1 to host2 (VXLAN, UDP port 4789)" in reported(first)
            assert "host2 drops" in first.meshctl("ping", "host2").stdout
        healed(lab)
    finally:
        lab.down()
