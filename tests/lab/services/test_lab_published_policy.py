"""A container that the policy denies is denied at every published port of its network."""

import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshctl.lab.host import wait_for
from tests.support.lab_lanaddress import nft
from tests.support.lab_services import PROTOCOLS, PUBLISHED, SPREAD_S, br_netfilter_modes, site_in
from tests.support.safety import promise
from tests.support.sockets import answers, ask

SERVICE_PORT, CONTAINER_PORT = 8080, 9090
CALLS = [*itertools.product((SERVICE_PORT, CONTAINER_PORT), PROTOCOLS)]


@pytest.fixture
def publish(lab2, attach):
    """Return a function that publishes a backend on host2 to `outside` and to app=friend, and isolates it."""
    with site_in(lab2, attach) as site:

        def run(network, *flags):
            one, two = lab2.hosts
            backend = site.backend(two, network, "--publish=9090:8000", "--publish=9090:8000/udp")
            site.create(network, published=PUBLISHED)
            for source in ("app=friend", "outside"):
                one.json("policy", "allow", network, "--from", source, "--to", "web")
            one.json("policy", "isolate", network, "--select", "web", *flags)
            return backend

        yield run


def results(caller, ips, seconds=5):
    """Call every published port, and return the kinds of outcomes."""
    with ThreadPoolExecutor(8) as pool:
        found = pool.map(
            lambda each: ask(caller.ns, each[0], *each[1], seconds=seconds), itertools.product(ips, CALLS)
        )
        return {"answer" if isinstance(each, tuple) else each for each in found}


def assert_denied(caller, ips):
    with promise("a denied container does not reach its network's published ports"):
        assert "answer" not in results(caller, ips, 0.5)


def addresses(lab, host):
    return [host.address, f"2001:db8::{lab.hosts.index(host) + 1}"]


def test_denied_container_is_denied_at_another_hosts_ports(lab2, publish, attach, overlay):
    one, two = lab2.hosts
    backend = publish(overlay)
    friend, stranger = attach(one, overlay, "--label", "app=friend"), attach(one, overlay)
    assert results(friend, addresses(lab2, two)) == {"answer"}
    assert_denied(stranger, addresses(lab2, two))
    flows = one.json("policy", "denied", "--network", overlay)
    assert {(each["from"], each["to"], each["port"]) for each in flows} == {
        (stranger.name, backend.name, f"8000/{each}") for each in PROTOCOLS
    }


@pytest.mark.long
def test_denied_container_is_denied_inside_a_published_range(lab2, attach, overlay):
    one, two = lab2.hosts
    with site_in(lab2, attach) as site:
        backend = site.backend(two, overlay, "--publish=19900-20299:7800-8199")
        for source in ("app=friend", "outside"):
            one.json("policy", "allow", overlay, "--from", source, "--to", backend.name)
        one.json("policy", "isolate", overlay, "--select", backend.name)
        friend, stranger = attach(one, overlay, "--label", "app=friend"), attach(one, overlay)
        for ip in addresses(lab2, two):
            assert isinstance(ask(friend.ns, ip, 20100), tuple)
            with promise("a denied container does not reach its network's published ports"):
                assert not answers(stranger.ns, ip, 20100)
        assert {each["port"] for each in one.json("policy", "denied", "--network", overlay)} == {"8000/tcp"}


@pytest.mark.long
def test_audit_reject_and_a_flush_apply_to_another_hosts_ports(lab2, publish, attach, overlay):
    one, two = lab2.hosts
    ips = addresses(lab2, two)
    stranger, friend = attach(one, overlay), attach(one, overlay, "--label", "app=friend")
    publish(overlay, "--audit")
    assert results(stranger, ips) == {"answer"}
    assert {each["verdict"] for each in one.json("policy", "denied", "--network", overlay)} == {"audit"}
    one.json("policy", "isolate", overlay, "--select", "web", "--reject")
    for _ in br_netfilter_modes(lab2):
        assert results(stranger, ips) == {"ConnectionRefusedError"}
    one.stop()
    try:
        assert results(friend, ips) == {"answer"}
        nft(one.ns, "flush ruleset\n")
        assert_denied(stranger, ips)
    finally:
        one.start()
    wait_for("the rules to return", SPREAD_S, lambda: answers(friend.ns, two.address, SERVICE_PORT))
    assert_denied(stranger, ips)


@pytest.mark.long
def test_denied_container_is_denied_at_an_attached_hosts_ports(lab2, publish, attach, new_network):
    one, two = lab2.hosts
    network = new_network("--ipv6", "--host-access")
    publish(network)
    (inside,) = (each["ips"] for each in one.get("endpoints", network=network) if each["name"] == two.name)
    for host in lab2.hosts:
        friend, stranger = attach(host, network, "--label", "app=friend"), attach(host, network)
        for _ in br_netfilter_modes(lab2):
            assert results(friend, addresses(lab2, two)) == {"answer"}
            assert_denied(stranger, [*addresses(lab2, two), *(ip.partition("/")[0] for ip in inside)])
        for caller in (friend, stranger):
            tested = one.meshctl("policy", "test", caller.name, two.address, "--port", str(CONTAINER_PORT))
            assert tested.stdout.startswith("allowed" if caller is friend else "denied"), tested
