"""Relays stand in for missing and broken links, and give way when the link works again."""

import os

import pytest

from meshctl.lab.homes import Home
from meshctl.lab.host import wait_for
from tests.lab import wireguard
from tests.lab.capture import Capture
from tests.lab.sites import RESUMES_S, TWO_SERVERS, carries, member, reaches, relay_of, sites, talk
from tests.support.advice import ends

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def bytes_through(site, relay, source, target):
    """Return how many bytes pass a host's WireGuard device while two containers exchange 400,000."""
    with Capture(relay.ns, wireguard.device(relay), "", site.lab.dir.parent / "relayed") as capture:
        assert carries(source, target)
    return sum(map(len, capture.frames()))


def test_another_relay_takes_over_when_the_first_loses_power(tmp_path):
    with sites(tmp_path, 4, TWO_SERVERS) as site:
        *servers, one, other = site.hosts
        pair = site.containers("blue", one, other)
        talk(*pair)
        first = site.lab.host(relay_of(one, other))
        (second,) = {*servers} - {first}
        with site.unplugged(first):
            reaches(one, other, "relay", second)
            talk(*pair)
            assert carries(*pair)
        # The first relay now delivers the packets that it has queued, which may draw WireGuard back to it.
        site.all_alive()
        wait_for("the first relay is let go", RESUMES_S, lambda: not member(one, first)["relays_for"])
        talk(*pair, seconds=30)


@pytest.mark.guest
def test_a_cut_link_between_servers_is_relayed_until_it_works_again(tmp_path):
    with sites(tmp_path, 3, ()) as site:
        one, other, third = site.hosts
        pair = site.containers("blue", one, other)  # the third host has no container, and so no tunnel yet
        talk(*pair)
        with site.cut(one, other):
            reaches(one, other, "relay", third)
            talk(*pair)
            assert bytes_through(site, third, *pair) > 100_000
            assert not member(one, other)["behind_nat"]
        reaches(one, other, "direct")
        with site.unplugged(third):
            talk(*pair)
        site.all_alive()
        wait_for("the relay is let go", RESUMES_S, lambda: not member(third, third)["relays_for"])
        changes = [(e["path"], e["via"]) for e in one.events() if e["kind"] == "path-changed"]
        assert changes == [("relay", "host3"), ("direct", None)]
        for host in site.hosts:
            ends(host)
            host.wait_in_sync()


def test_an_ipv4_only_and_an_ipv6_only_host_talk_through_a_host_that_has_both(tmp_path):
    with sites(tmp_path, 3, (), families={2: 4, 3: 6}, bare=True) as site:
        both, four, six = site.hosts
        site.join(both, gossip={"bind": both.address, "second_bind": "2001:db8::1"})
        site.join(four)
        site.join(six)
        containers = site.containers("blue")
        talk(*containers)
        reaches(four, six, "relay", both)
        assert carries(*containers[1:])
        assert four.json("ping", "host3")["ok"]
        for host in site.hosts:
            ends(host)


def test_a_host_that_must_not_relay_hands_over_and_forwards_nothing(tmp_path):
    with sites(tmp_path, 4, TWO_SERVERS) as site:
        *servers, one, other = site.hosts
        pair = site.containers("blue", one, other)
        talk(*pair)
        first = site.lab.host(relay_of(one, other))
        (second,) = {*servers} - {first}
        first.configure(wireguard={"relay": False})
        first.json("reload")
        reaches(one, other, "relay", second)
        talk(*pair)
        assert bytes_through(site, first, *pair) < 20_000 < bytes_through(site, second, *pair)
        assert member(one, first)["relays_for"] == []


@pytest.mark.guest("wireguard")
@pytest.mark.timeout(3000)
@pytest.mark.skipif(
    os.environ.get("MESHD_PLATFORM") not in ("6.1", "6.12"), reason="needs the kernel's WireGuard"
)
def test_the_kernels_wireguard_relays_between_two_homes(tmp_path):
    with sites(tmp_path, 3, (Home(1, (2,)), Home(2, (3,), random_ports=True))) as site:
        server, one, other = site.hosts
        pair = site.containers("blue", one, other)
        talk(*pair, seconds=300)
        reaches(one, other, "relay", server)
        assert server.status()["encryption"] == "kernel"
        assert carries(*pair)
        for host in site.hosts:
            host.kill()
        site.redial(other)
        talk(*pair, seconds=300)
