"""A container gets the same policy verdict at a service's LAN address as at its own, whichever host holds it."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.lab import dnssite
from tests.lab.capture import Capture
from tests.lab.sites import sites
from tests.support.lab_lanaddress import (
    ADDRESSES,
    MOVED_S,
    PORT,
    has,
    nft,
    wait_for_holder,
    wait_until_served,
)
from tests.support.lab_services import PROTOCOLS, PUBLISHED, br_netfilter_modes, site_in
from tests.support.safety import promise
from tests.support.sockets import Server, ask, connect, exchange

V4, V6 = ADDRESSES
LAN = ("192.0.2.0/24", "2001:db8::/64")


@pytest.fixture
def site(lab3, new_network, attach):
    with site_in(lab3, attach) as made:
        yield made
        for host in lab3.hosts:
            host.alive or host.start()
    wait_for(
        "the release", MOVED_S, lambda: not any(has(host, ip) for host in lab3.hosts for ip in ADDRESSES)
    )
    wires.batch(lab3.lan, [f"neigh flush dev {wires.LAN_BRIDGE}"])


def serve(lab, site, network):
    """Run the service web on host3, open to the label app=friend and to the LAN. Return its backend."""
    backend = site.backend(lab.hosts[2], network)
    site.create(network, published=PUBLISHED, lan_addresses=ADDRESSES)
    for source in ("app=friend", *LAN):
        allow(lab, network, source, "web")
    lab.hosts[0].json("policy", "isolate", network, "--select", "web")
    wait_until_served(lab.lan)
    return backend


def allow(lab, network, source, to, *flags):
    return lab.hosts[0].json("policy", "allow", network, "--from", source, "--to", to, *flags)


def callers(lab, attach, network):
    """Attach an allowed and a denied container to host1."""
    return [attach(lab.hosts[0], network, "--label", f"app={each}") for each in ("friend", "stranger")]


def move_to(lab, holder):
    others = [host for host in lab.hosts if host is not holder]
    try:
        drained = [host.json("drain") for host in others]
        wait_for(f"the move after {drained}", MOVED_S, lambda: wait_for_holder(lab.hosts) is holder)
    finally:
        for host in others:
            host.json("undrain")
    wait_for("the holder stays", MOVED_S, lambda: wait_for_holder(lab.hosts) is holder)


def assert_admitted(caller, port=PORT):
    for (ip, own), protocol in itertools.product(zip(ADDRESSES, caller.ips, strict=True), PROTOCOLS):
        assert ask(caller.ns, ip, port, protocol)[1:] == (own,), (ip, protocol)


def assert_denied(caller, port=PORT):
    with ThreadPoolExecutor(4) as pool:
        calls = itertools.product(ADDRESSES, [port], PROTOCOLS)
        answers = [*pool.map(lambda call: ask(caller.ns, *call, seconds=0.5), calls)]
    with promise("a denied container does not reach a service through its LAN address"):
        assert not any(isinstance(each, tuple) for each in answers), answers


def assert_commands_say(lab, caller, allowed, ips=ADDRESSES, port=PORT):
    for ip in ips:
        tested = lab.hosts[1].meshctl("policy", "test", caller.name, ip, "--port", str(port))
        assert tested.stdout.startswith("allowed" if allowed else "denied"), tested
        traced = lab.hosts[0].meshctl("trace", caller.name, ip, "--port", str(port))
        assert (traced.returncode == 0, "policy denies" in traced.stdout) == (allowed, not allowed), (
            traced.stdout
        )


def test_a_container_does_not_pass_for_the_lan_when_another_host_holds_the_address(
    lab3, site, attach, overlay
):
    serve(lab3, site, overlay)
    host = next(each for each in lab3.hosts if not any(has(each, ip) for ip in ADDRESSES))
    assert_denied(attach(host, overlay))
    assert_admitted(attach(host, overlay, "--label", "app=friend"))


@pytest.mark.long
@pytest.mark.parametrize("flags", [(), ("--host-access",)], ids=["plain", "host-access"])
def test_verdicts_and_connections_outlast_moves_and_a_stopped_daemon(lab3, site, attach, new_network, flags):
    network = new_network("--ipv6", *flags)
    backend = serve(lab3, site, network)
    friend, stranger = callers(lab3, attach, network)
    neighbour = attach(lab3.hosts[2], network, "--label", "app=friend")
    for _ in br_netfilter_modes(lab3):
        with connect(friend.ns, V4, PORT, "tcp") as connection:
            for holder in lab3.hosts:
                move_to(lab3, holder)
                assert exchange(connection)
                for admitted, denied in ((friend, stranger), (neighbour, backend)):
                    assert_admitted(admitted)
                    assert_denied(denied)
    move_to(lab3, lab3.hosts[1])
    assert_commands_say(lab3, friend, True)
    assert_commands_say(lab3, stranger, False)
    allow(lab3, network, "web", "web")
    for ns in (backend.ns, *(host.ns for host in lab3.hosts)):
        wait_until_served(ns)
    for step in (lab3.hosts[0].stop, lab3.hosts[0].start):
        step()
        assert_denied(stranger)
        assert_admitted(friend)


@pytest.mark.long
@pytest.mark.guest
def test_egress_isolation_tells_apart_the_users_of_an_address(lab3, site, attach, overlay):
    one, two, three = lab3.hosts
    site.backend(three, overlay)
    site.backend(one, overlay, label="app=media")
    site.create(overlay, published=PUBLISHED, lan_addresses=ADDRESSES)
    ports = [f"7999-8001/{each}" for each in PROTOCOLS]
    published = [f"{where}:8999-9001:{each}" for where in (V4, f"[{V6}]") for each in ports]
    site.create(
        overlay, "media", selector=["app=media"], ports=ports, published=published, lan_addresses=ADDRESSES
    )
    friend, stranger = callers(lab3, attach, overlay)
    move_to(lab3, two)
    one.json("policy", "isolate", overlay, "--egress")
    allow(lab3, overlay, "app=friend", "media", "--port=8000", "--port=8000/udp")
    allow(lab3, overlay, "app=stranger", "outside")
    with closing(Server(two.ns, "sshd", 2222)):
        for _ in br_netfilter_modes(lab3):
            assert_admitted(friend, 9000)
            for caller, port in ((friend, PORT), (friend, 2222), (stranger, PORT), (stranger, 9000)):
                assert_denied(caller, port)
            wait_until_served(stranger.ns, port=2222)
    assert_commands_say(lab3, friend, True, [V6], 9000)
    assert_commands_say(lab3, stranger, False, [V4], 9000)
    for command in one.meshctl("policy", "denied", "--suggest").stdout.splitlines():
        one.json(*command.split()[1:])
    assert_admitted(stranger)
    saved = "flush ruleset\n" + one.run("nft", "list", "ruleset").stdout
    one.stop()
    nft(one.ns, saved)
    assert_admitted(friend, 9000)


@pytest.mark.long
@pytest.mark.parametrize("flags", [(), ("--host-access",)], ids=["plain", "host-access"])
def test_a_container_of_another_network_keeps_its_address(lab3, site, attach, new_network, flags):
    overlay = new_network("--ipv6", *flags)
    attach(lab3.hosts[0], overlay)
    serve(lab3, site, overlay)
    other = new_network("--ipv6", *flags)
    site.create(other, "unrelated")
    friend, stranger = callers(lab3, attach, other)
    attach(lab3.hosts[2], other)
    for ip in friend.ips:
        allow(lab3, overlay, ip, "web")
    for holder in lab3.hosts[:2]:
        move_to(lab3, holder)
        for _ in br_netfilter_modes(lab3):
            assert_admitted(friend)
            assert_denied(stranger)
    assert_commands_say(lab3, friend, True)
    assert_commands_say(lab3, stranger, False)


@pytest.mark.long
def test_a_call_to_another_hosts_address_needs_rules_for_the_caller_and_for_its_host(
    lab3, site, attach, overlay
):
    one, two, three = lab3.hosts
    site.backend(three, overlay, "--publish=9090:8000")
    site.create(overlay, published=PUBLISHED)
    friend, stranger = callers(lab3, attach, overlay)
    one.json("policy", "isolate", overlay, "--select", "web")
    for source in ("app=friend", LAN[0]):
        allow(lab3, overlay, source, "web")
        for caller, (host, port) in itertools.product(
            (friend, stranger), ((one, PORT), (two, PORT), (three, 9090))
        ):
            allowed = caller is friend and (host is one or source == LAN[0])
            assert isinstance(ask(caller.ns, host.address, port, seconds=1), tuple) == allowed
            assert_commands_say(lab3, caller, allowed, [host.address], port)
    for ip, words in ((two.address, "through a published port"), ("192.168.7.7", "if a host has it")):
        assert words in one.json("policy", "test", friend.name, ip, "--port", str(PORT))["reason"]


@pytest.mark.long
@pytest.mark.guest
def test_the_call_is_encrypted_and_another_home_keeps_its_own_machine_at_the_address(tmp_path):
    with sites(tmp_path) as site:
        server, holder, near, far = site.hosts
        ip = "192.168.1.50"
        site.all_alive()
        backend, caller, distant = site.containers("blue", server, near, far)
        for host in (near, far):
            wires.batch(host.ns, [f"route add {ip} via {host.run('ip', 'route').stdout.split()[2]}"])
        wires.batch(site.switch(far), ["link set lo up", f"addr add {ip} dev lo"])
        site.stack.enter_context(closing(Server(site.switch(far), "printer", PORT)))
        server.json(
            "service", "create", "blue", "c1", "--port=8000", f"--publish={PORT}:8000", f"--lan-address={ip}"
        )
        assert wait_for_holder(site.hosts, "c1", [ip]) is holder
        wait_for("the translation", MOVED_S, lambda: ask(caller.ns, ip, PORT) == (backend.name, caller.v4))
        with Capture(near.ns, "eth0", f"tcp port {PORT} or udp port 4789", tmp_path / "lan") as capture:
            assert ask(caller.ns, ip, PORT) == (backend.name, caller.v4)
        with promise("an encrypted network's calls do not cross the LAN in clear"):
            assert not capture.frames()
        assert ask(distant.ns, ip, PORT)[0] == "printer"
        assert "at another site" in far.meshctl("trace", distant.name, ip, "--port", str(PORT)).stdout


@pytest.mark.long
def test_containers_on_the_hosts_own_bridges_reach_the_address(lab3, site, attach, overlay):
    site.backend(lab3.hosts[2], overlay)
    site.create(overlay, published=PUBLISHED, lan_addresses=ADDRESSES)
    wait_until_served(lab3.lan)
    local = [attach(host, "bridge") for host in lab3.hosts]  # their subnets are the same
    for _ in br_netfilter_modes(lab3):
        assert [ask(each.ns, V4, PORT)[1] for each in local] == [each.v4 for each in local]


@pytest.mark.long
def test_cluster_names_resolve_if_the_address_is_the_hosts_resolver(tmp_path):
    lab = Lab.up(2, tmp_path / "lab")
    try:
        lab.hosts[0].json("network", "create", "blue")
        ports = [f"--{flag}=53/{each}" for flag in ("port", "publish") for each in PROTOCOLS]
        service = lab.hosts[0].json("service", "create", "blue", "dns", *ports, f"--lan-address={V4}")
        lab.hosts[0].json("policy", "isolate", "blue", "--egress")
        wait_for_holder(lab.hosts, "dns", [V4])
        for host in lab.hosts:
            dnssite.use_resolv_conf(host, f"nameserver {V4}\n", until=V4)
            host.json("attach", "blue", "--netns", ns := lab.container(host.name))
            for tcp in (False, True):
                assert dnssite.ask(ns, "dns", server=V4, tcp=tcp) == service["ips"]
        assert lab.hosts[0].json("policy", "test", "*", V4, "--port=53/udp", "--network=blue")["allowed"]
    finally:
        lab.down()
