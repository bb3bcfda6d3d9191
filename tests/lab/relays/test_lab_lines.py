"""Sites whose connections differ: a distant server, and homes that have only a dynamic DNS name."""

import itertools
import subprocess
import time

import pytest

from meshctl.lab import wires
from meshctl.lab.homes import Home
from meshctl.lab.host import wait_for
from meshctl.lab.ping import Ping
from meshd.core.node.pathmtu import NARROW_AGAIN_S
from meshd.core.plan import tunnel
from meshd.model import text_ip
from tests.lab import wireguard
from tests.lab.lines import PPPOE_MTU, LongLine, forward_ports, named_token, pppoe, publish
from tests.lab.sites import RESUMES_S, TWO_SERVERS, carries, member, reaches, relay_of, sites, talk
from tests.support.advice import ends, printed

pytestmark = [pytest.mark.long, pytest.mark.timeout(3000)]


def sends_through(host, relay, peer):
    """Return whether WireGuard on ``host`` has the peer's address at this relay as its endpoint."""
    ids = (bytes.fromhex(member(host, each)["id"]) for each in (relay, peer))
    return (
        text_ip(tunnel.address_via_relay(*ids))
        in host.run("wg", "show", wireguard.device(host), "endpoints").stdout
    )


@pytest.mark.guest
def test_busy_homes_move_to_the_nearer_relay(tmp_path):
    with sites(tmp_path, 4, TWO_SERVERS) as site:
        *servers, one, other = site.hosts
        pair = site.containers("blue", one, other)
        talk(*pair, seconds=300)
        distant = site.lab.host(relay_of(one, other))
        (near,) = {*servers} - {distant}
        LongLine(site, distant, 200)
        traffic = [Ping(a.ns, b.v4, every_ms=50) for a, b in (pair, pair[::-1])]
        wait_for("the move", 2 * RESUMES_S, lambda: member(one, other)["via"] == near.name)
        reaches(one, other, "relay", near)
        # The distant relay keeps working for 30 s, and its late packets must not draw WireGuard back.
        for a, b in ((one, other), (other, one)):
            wait_for("WireGuard follows", 15, lambda a=a, b=b: sends_through(a, near, b))
        assert all(sends_through(one, near, other) and sends_through(other, near, one) for _ in range(10))
        assert all(each.result().received for each in traffic)
        assert carries(*pair)
        with site.unplugged(near):
            reaches(one, other, "relay", distant)
            talk(*pair)


@pytest.mark.parametrize(
    "layout",
    [
        pytest.param((Home(1, (1,)), Home(2, (2, 3), random_ports=True)), id="1+2", marks=pytest.mark.guest),
        pytest.param((Home(1, (1, 4)), Home(2, (2, 3))), id="2+2"),
    ],
)
def test_two_homes_need_only_forwarded_ports_and_a_name(tmp_path, layout):
    with sites(tmp_path, sum(len(home.hosts) for home in layout), layout, bare=True) as site:
        first, second, third, *beside_first = site.hosts
        forward_ports(site, first)
        publish(site.hosts, site.public(first))
        site.join(first)
        site.join(second, token=named_token(first))
        site.all_alive()
        reaches(first, second, "nat")
        site.join(third, token=second.json("token")["token"])  # a neighbour's token passes the name on
        site.all_alive()
        reaches(first, third, "nat")
        for host in beside_first:
            site.join(host)
        containers = site.containers("blue")
        talk(*containers, seconds=300)
        for changed in ([first], [second], [first, second]):
            for host in changed:
                site.redial(host)
            publish(site.hosts, site.public(first))
            talk(*containers)
        site.all_alive()
        for host in site.hosts:
            ends(host)


def test_a_token_has_the_other_homes_name_as_soon_as_its_host_has_joined(tmp_path):
    with sites(tmp_path, 2, (Home(1, (1,)), Home(2, (2,))), bare=True) as site:
        first, second = site.hosts
        forward_ports(site, first)
        publish(site.hosts, site.public(first))
        site.join(first)
        site.join(second, token=named_token(first))
        site.all_alive()
        assert second.get("token")["names"]


@pytest.mark.parametrize(("interface", "network"), [(1492, 1370), (1500, 8858)], ids=["PPPoE", "jumbo"])
@pytest.mark.parametrize("relayed", [True, False], ids=["relayed", "direct"])
def test_large_datagrams_leave_a_home_whose_own_interface_is_too_small(tmp_path, interface, network, relayed):
    with sites(tmp_path, 3, (Home(1, (2,)), Home(2, (3,), random_ports=relayed)), bare=True) as site:
        server, *hidden = site.hosts
        wires.batch(server.ns, [f"link set eth0 mtu {9000 if network > 1500 else 1500}"])
        site.join(server)
        server.json("network", "create", "blue", "--encrypted", "--ipv6", "--mtu", str(network))
        for host in hidden:
            wires.batch(host.ns, [f"link set eth0 mtu {interface}"])
            site.join(host)
        site.all_alive()
        reaches(*hidden, "relay", server)
        *others, home = (site.attach(host, "blue", host.name) for host in site.hosts)
        talk(*others, home)
        if not relayed:
            reaches(*hidden, "nat")
        for other, target in itertools.product(others, (home.v4, home.v6)):
            ping = [*wires.netns_prefix(other.ns), "ping", "-nq", "-c1", "-W1", "-s3000", target]
            wait_for(" ".join(ping), RESUMES_S, lambda ping=ping: not subprocess.call(ping))
            assert carries(other, home)


def test_server_without_containers_relays_to_a_dsl_line_and_reports_it_only_if_it_drops_fragments(tmp_path):
    with sites(tmp_path, 3, (Home(1, (2,)), Home(2, (3,), random_ports=True)), bare=True) as site:
        server, one, far = site.hosts
        pppoe(site, far)
        for host in site.hosts:
            site.join(host)
        source, target = site.containers("blue", one, far)
        ping = [*wires.netns_prefix(source.ns), "ping", "-nq", "-c1", "-W1", "-s3000", target.v4]
        wait_for("a large ping", RESUMES_S, lambda: not subprocess.call(ping))
        time.sleep(3 * NARROW_AGAIN_S)  # the second measurement tests fragments
        assert member(server, far)["path_mtu"] == PPPOE_MTU
        assert not [each for host in site.hosts for each in host.events() if each["kind"] == "mtu-mismatch"]

        drop = "chain in { type filter hook prerouting priority -500; ip frag-off & 0x3fff != 0 drop; };"
        wires.nft(site.switch(far), f"table ip fragments {{ {drop} }}")
        server.json("reload")
        assert printed(server, r"the path from host1 to host3 carries (\d+) bytes") == str(PPPOE_MTU)
        wires.nft(site.switch(far), "delete table ip fragments")
        ends(server)


def test_a_site_with_a_new_ipv6_address_is_found_by_its_name_through_a_firewall(tmp_path):
    with sites(tmp_path, 3, (), families=dict.fromkeys((1, 2, 3), 6), bare=True) as site:
        first, *others = site.hosts
        old, new = first.address, wires.address(99, 6)
        publish(site.hosts, old)
        site.join(first)
        for host in others:
            site.join(host, token=named_token(first))
            unasked = f"ip6 saddr {new} meta l4proto {{ tcp, udp }} ct state new drop"
            wires.nft(
                host.ns,
                f"table ip6 router {{ chain in {{ type filter hook input priority 0; {unasked}; }}; }}",
            )
        containers = site.containers("blue")
        talk(*containers)
        wires.batch(first.ns, [f"addr add {new}/64 dev eth0 nodad", f"addr del {old}/64 dev eth0"])
        publish(others, new)
        talk(*containers)
