"""Services with real packets: who reaches them, which address a backend sees, and when they refuse."""

import ipaddress
import subprocess
from contextlib import ExitStack

import pytest

from meshctl.client import Client
from meshctl.lab import wires
from meshctl.lab.host import wait_for
from tests.lab import wireguard
from tests.lab.labtools import long_except
from tests.support.lab_services import (
    PROTOCOLS,
    PUBLISHED,
    SPREAD_S,
    br_netfilter_modes,
    set_br_netfilter,
    site_in,
)
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, ask, connect, exchange, socket_in

REFUSED, SILENT = "ConnectionRefusedError", "TimeoutError"
FRAGMENTED = 5000  # bytes
TRIES = 30  # connections among which each of two backends gets one, but for a chance of 2e-9
LAN = [wires.address(wires.GATEWAY_NUMBER, family) for family in (4, 6)]


@pytest.fixture
def site(lab3, new_network, attach):
    with site_in(lab3, attach) as made:
        yield made


def addresses(host):
    return [wires.address(host.number, family) for family in (4, 6)]


def answers(ns, ip, port, protocol="tcp", *, enough=2, **options):
    """Return the different answers to TRIES connections, or to fewer once there are ``enough``."""
    seen = set()
    for _ in range(TRIES):
        seen.add(ask(ns, ip, port, protocol, **options))
        if len(seen) == enough:
            break
    return seen


def assert_balanced(callers, service, backends):
    """Each caller reaches each backend, which sees the caller's address, or the service's if it is the caller."""
    for caller in callers:
        for ip, own in zip(service["ips"], caller.ips, strict=True):
            expected = {(each.name, ip if each is caller else own) for each in backends}
            for protocol in PROTOCOLS:
                assert ask(caller.ns, ip, 80, protocol) in expected, (caller.name, ip, protocol)
                assert answers(caller.ns, ip, 80, protocol, size=FRAGMENTED) == expected, (caller.name, ip)
        for backend in (each for each in backends if each is not caller):
            for ip, own in zip(backend.ips, caller.ips, strict=True):
                assert ask(caller.ns, ip, 8000) == (backend.name, own)


def assert_refused(ns, ips, port):
    for ip in ips:
        assert [ask(ns, ip, port, protocol) for protocol in PROTOCOLS] == [REFUSED, REFUSED], ip


KINDS = {
    "overlay": (),
    "internal": ("--internal",),
    "host-access": ("--host-access",),
    "encrypted": ("--opt", "encrypted"),
    "bridge": ("-d", "bridge"),
    "internal-bridge": ("-d", "bridge", "--internal"),
}


@pytest.fixture
def tunnels(lab3, kind):
    with wireguard.on_hosts(*lab3.hosts if kind == "encrypted" else ()):
        yield


@pytest.mark.guest
@pytest.mark.parametrize("kind", long_except(KINDS, "overlay"))
def test_a_service_refuses_while_empty_then_balances_and_keeps_the_callers_address(
    lab3, tunnels, site, new_network, attach, kind
):
    one, two, _ = lab3.hosts
    other = one if "bridge" in kind else two
    network = new_network("--ipv6", *KINDS[kind])
    callers = [attach(one, network)]
    service = site.create(network)
    for _ in br_netfilter_modes(lab3):
        assert_refused(callers[0].ns, service["ips"], 80)
    backends = [site.backend(one, network), site.backend(other, network)]
    site.spread(service)
    assert_refused(backends[1].ns, service["ips"], 81)
    for _ in br_netfilter_modes(lab3):
        assert_balanced([*callers, *backends], service, backends)
        if kind in ("host-access", "bridge"):
            for ip in service["ips"]:
                assert {name for name, _ in answers(one.ns, ip, 80)} == {each.name for each in backends}


def test_other_networks_and_the_lan_cannot_reach_a_service(lab3, site, overlay, new_network, attach):
    host = lab3.hosts[0]
    backend, stranger = site.backend(host, overlay), attach(host, new_network("--ipv6"))
    service = site.create(overlay)
    for ip, via in zip(service["ips"], addresses(host), strict=True):
        wires.batch(lab3.lan, [f"route add {ip} via {via}"])
        assert ask(backend.ns, ip, 80) == (backend.name, ip)
        for ns in (stranger.ns, lab3.lan):
            with promise("networks are isolated from each other"):
                assert ask(ns, ip, 80, seconds=SILENCE_S) == SILENT


@pytest.mark.guest
@pytest.mark.parametrize("kind", long_except(["overlay", "host-access", "encrypted"], "overlay"))
def test_a_published_port_is_open_on_every_host_and_keeps_the_clients_address(
    lab3, tunnels, site, new_network, attach, kind
):
    one, two, three = lab3.hosts
    network = new_network("--ipv6", *KINDS[kind])
    service = site.create(network, published=PUBLISHED)
    assert_refused(lab3.lan, addresses(three), 8080)
    backends = [site.backend(one, network), site.backend(two, network)]
    site.spread(service)
    names = {each.name for each in backends}
    for on in br_netfilter_modes(lab3):
        for host, expected in ((one, {backends[0].name}), (two, {backends[1].name}), (three, names)):
            for ip, client in zip(addresses(host), LAN, strict=True):
                for protocol in PROTOCOLS:
                    assert ask(lab3.lan, ip, 8080, protocol)[1:] == (client,), (on, ip, protocol)
                    ask(lab3.lan, ip, 8080, protocol, size=FRAGMENTED)  # IPv6 first learns the MTU
                    seen = answers(lab3.lan, ip, 8080, protocol, size=FRAGMENTED)
                    assert seen == {(name, client) for name in expected}, (on, ip, protocol)
        for ip, client in zip(addresses(three), addresses(one), strict=True):  # a backend's own host calls
            assert ask(one.ns, ip, 8080)[1:] == (client,)
            assert answers(one.ns, ip, 8080) == {(name, client) for name in names}
        for ip in ("127.0.0.1", *addresses(three)):
            assert ask(three.ns, ip, 8080)[0] in names, (on, ip)
            assert {name for name, _ in answers(three.ns, ip, 8080)} == names
        for ip, own in zip(addresses(one), service["ips"], strict=True):
            assert ask(backends[0].ns, ip, 8080) == (backends[0].name, own)


@pytest.mark.long
def test_containers_reach_a_published_port_with_their_own_address(lab3, site, overlay, new_network, attach):
    one, _, three = lab3.hosts
    backend = site.backend(one, overlay)
    callers = [attach(three, overlay), attach(three, new_network("--ipv6"))]
    site.create(overlay, published=PUBLISHED)
    for _ in br_netfilter_modes(lab3):
        for caller in callers:
            for ip, own in zip(addresses(three), caller.ips, strict=True):
                assert ask(caller.ns, ip, 8080) == (backend.name, own)


@pytest.mark.long
def test_one_client_port_can_use_two_hosts_at_once(lab3, site, overlay):
    backend = site.backend(lab3.hosts[0], overlay)
    site.create(overlay, published=PUBLISHED)
    with ExitStack() as stack:
        connections = [
            stack.enter_context(connect(lab3.lan, addresses(host)[0], 8080, source=(LAN[0], 40404)))
            for host in lab3.hosts
        ]
        assert [exchange(each) for each in connections] == [(backend.name, LAN[0])] * 3


@pytest.mark.long
def test_large_replies_adapt_to_a_narrow_path_to_the_client(lab3, site, overlay):
    one, _, three = lab3.hosts
    backend = site.backend(one, overlay)
    site.create(overlay, published=PUBLISHED)
    wires.batch(three.ns, [f"route add {client} dev eth0 mtu lock 1300" for client in LAN])
    try:
        for ip, client in zip(addresses(three), LAN, strict=True):
            assert ask(lab3.lan, ip, 8080, size=100_000) == (backend.name, client)
    finally:
        wires.batch(three.ns, [f"route del {client} dev eth0" for client in LAN])


@pytest.mark.long
def test_a_bridge_networks_service_is_published_on_its_own_host_only(lab3, site, new_network):
    one, two, _ = lab3.hosts
    network = new_network("-d", "bridge")
    backend = site.backend(one, network)
    site.create(network, published=PUBLISHED)
    assert ask(lab3.lan, addresses(one)[0], 8080) == (backend.name, LAN[0])
    assert ask(lab3.lan, addresses(two)[0], 8080) == REFUSED


@pytest.mark.long
def test_with_affinity_a_client_gets_the_same_backend_through_every_host(lab3, site, overlay, attach):
    backends = [site.backend(host, overlay) for host in lab3.hosts]
    service = site.create(overlay, published=PUBLISHED, affinity=True)
    assert len({each for host in lab3.hosts for each in answers(lab3.lan, addresses(host)[0], 8080)}) == 1
    for ip in service["ips"]:
        assert len(answers(backends[0].ns, ip, 80)) == 1


@pytest.mark.long
def test_open_connections_stay_when_the_selector_changes_but_udp_flows_move(lab3, site, overlay, attach):
    one, two, three = lab3.hosts
    set_br_netfilter(lab3, False)
    caller, old, new = (
        attach(one, overlay),
        site.backend(two, overlay),
        site.backend(two, overlay, label="v=2"),
    )
    service = site.create(overlay, published=PUBLISHED)
    ways = [
        *((caller.ns, ip, 80) for ip in service["ips"]),
        *((lab3.lan, ip, 8080) for ip in addresses(three)),
    ]
    with ExitStack() as stack:
        tcp, udp = ([stack.enter_context(connect(*way, protocol)) for way in ways] for protocol in PROTOCOLS)
        assert {exchange(each)[0] for each in (*tcp, *udp)} == {old.name}
        site.update(service, selector=["v=2"])
        wait_for("the flows to move", SPREAD_S, lambda: {exchange(each)[0] for each in udp} == {new.name})
        assert {exchange(each)[0] for each in tcp} == {old.name}
    assert {ask(*way)[0] for way in ways} == {new.name}


@pytest.mark.long
def test_udp_flows_leave_a_detached_backend_and_others_stay(lab3, site, overlay, attach):
    one, two, three = lab3.hosts
    caller, backends = attach(one, overlay), [site.backend(host, overlay) for host in (one, two, three)]
    service = site.create(overlay)
    with ExitStack() as stack:
        flows = [stack.enter_context(connect(caller.ns, ip, 80, "udp")) for ip in service["ips"] * TRIES]
        before = [exchange(flow)[0] for flow in flows]
        Client(str(two.socket)).delete("endpoints", backends[1].endpoint["id"])
        site.spread(service, two)
        wait_for("the flows to go", SPREAD_S, lambda: not tracked(one, backends[1]))
        for flow, name in zip(flows, before, strict=True):
            assert exchange(flow)[0] == name or name == backends[1].name
    assert backends[1].name in before


@pytest.mark.long
@pytest.mark.parametrize("kind", ["overlay", "internal"])
def test_a_refused_udp_flow_reaches_the_first_backend(lab3, site, new_network, attach, kind):
    network = new_network(*KINDS[kind])
    caller, service = attach(lab3.hosts[0], network), site.create(network)
    way, options = (caller.ns, service["ips"][0], 80, "udp"), {"source": (caller.v4, 4000)}
    assert ask(*way, **options) == REFUSED
    answer = site.backend(lab3.hosts[1], network).name, caller.v4
    wait_for("an answer", SPREAD_S, lambda: ask(*way, **options, seconds=SILENCE_S) == answer)


def tracked(host, endpoint):
    table = host.run("cat", "/proc/net/nf_conntrack").stdout
    return any(f"src={ipaddress.ip_address(ip).exploded} " in table for ip in endpoint.ips)


@pytest.mark.long
def test_a_taken_port_is_refused_by_the_hosts_name_and_endpoints_cannot_take_it_later(lab3, site, overlay):
    one, two, _ = lab3.hosts
    create = ("service", "create", overlay, "web", "--port", "80", "--publish", "8080:80")
    with socket_in(two.ns, "::") as listener:
        listener.bind(("::", 8080))
        listener.listen()
        refused = one.meshctl(*create)
    assert refused.returncode == 1
    assert f"port 8080/tcp is taken on {two.name} by a socket" in refused.stderr
    assert one.get("services") == []
    site.create(overlay, published=PUBLISHED)
    refused = two.meshctl("attach", overlay, "--netns", lab3.container("late"), "--publish", "8080:80")
    assert refused.returncode == 1
    assert "by service web" in refused.stderr


@pytest.mark.long
def test_a_saved_ruleset_loads_and_a_flushed_one_is_restored(lab3, site, overlay, new_network):
    host = lab3.hosts[0]
    backend = site.backend(host, overlay)
    service = site.create(overlay, published=PUBLISHED)
    site.create(new_network("--internal"))
    saved = host.run("nft", "list", "ruleset").stdout
    subprocess.run(["unshare", "--net", "nft", "-f", "-"], input=saved, text=True, check=True)
    assert host.run("nft", "flush", "ruleset").returncode == 0
    host.wait_in_sync()
    assert ask(backend.ns, service["ips"][0], 80) == (backend.name, service["ips"][0])
    assert ask(lab3.lan, addresses(lab3.hosts[2])[0], 8080) == (backend.name, LAN[0])


@pytest.mark.long
def test_nothing_is_left_after_the_last_service(lab3, site, new_network):
    one, _, three = lab3.hosts
    before = three.run("ip", "-o", "link").stdout
    for flags, published in (((), PUBLISHED), (("--internal",), ()), (("-d", "bridge"), ())):
        service = site.create(new_network(*flags), published=published)
        assert one.json("service", "rm", service["id"]) == {"removed": True}
    wait_for("the devices to go", SPREAD_S, lambda: three.run("ip", "-o", "link").stdout == before)
    left = ("sh", "-c", "nft list tables; ip rule; ip neigh; ip -o link")
    words = ("meshd_services", "meshd_published", "iif mo", "06:6d:65:73:68:64")
    for host in lab3.hosts:
        wait_for("all to go", SPREAD_S, lambda h=host: not any(map(h.run(*left).stdout.__contains__, words)))
