"""A service's LAN addresses with real packets, in both families: failures, planned moves and conflicts."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.lab.sites import TWO_SERVERS, sites
from tests.support import manual
from tests.support.advice import NOTICED_S
from tests.support.lab_lanaddress import (
    ADDRESSES,
    MOVED_S,
    PORT,
    answering,
    asking,
    cut_off,
    has,
    mac_of,
    serves,
    states,
    table,
    wait_for_holder,
    wait_until_served,
)
from tests.support.lab_services import PROTOCOLS, PUBLISHED, site_in
from tests.support.safety import promise
from tests.support.sockets import Server, ask

V4, V6 = ADDRESSES
FLAGS = [f"--lan-address={ip}" for ip in ADDRESSES]
CLIENTS = [wires.address(wires.GATEWAY_NUMBER, family) for family in (4, 6)]
PROVIDER_SCRIPT = manual.example(manual.page("docs/internals/lan-address.md"), "assign-floating-ip")


@pytest.fixture
def site(lab3, new_network, attach):
    with site_in(lab3, attach) as made:
        yield made
        for host in lab3.hosts:
            host.alive or host.start()
    for host in lab3.hosts:
        host.wait_alive(3)
        host.json("undrain") if host.status()["host"]["draining"] else None
    wait_for("the addresses' release", MOVED_S, lambda: not holding(lab3))
    wires.batch(lab3.lan, [f"neigh flush dev {wires.LAN_BRIDGE}"])


@pytest.fixture
def holder(lab3, site, overlay):
    """The host that holds both addresses of the service web, which has a backend on each host."""
    for host in lab3.hosts:
        site.backend(host, overlay)
    site.create(overlay, published=PUBLISHED)
    lab3.hosts[0].json("service", "update", "web", *FLAGS)
    found = wait_for_holder(lab3.hosts)
    wait_until_served(lab3.lan)
    return found


def holding(lab):
    return [host for host in lab.hosts if any(has(host, ip) for ip in ADDRESSES)]


def others(lab, host):
    return [each for each in lab.hosts if each is not host]


def cached(lab, ip):
    """Return the MAC that the client has for an address."""
    return json.loads(wires.ip("-n", lab.lan, "-json", "neigh", "show", ip))[0].get("lladdr")


def warnings(host):
    return [text for text in host.status()["health"] if "LAN address" in text]


def wait_for_warning(host, words):
    wait_for(
        f"a warning with {words!r}", NOTICED_S, lambda: sum(words in each for each in warnings(host)) == 2
    )
    return warnings(host)


def moves(host):
    events = (each for each in host.events() if each["kind"] == "lan-address-moved")
    return [(each["address"], each["from_host"], each["host"], each["here"]) for each in events]


@pytest.mark.guest
def test_another_host_takes_over_after_a_power_loss_and_tells_the_clients(lab3, holder, tmp_path):
    for ip, client in zip(ADDRESSES, CLIENTS, strict=True):
        assert [ask(lab3.lan, ip, PORT, protocol)[1] for protocol in PROTOCOLS] == [client, client]
    with cut_off(lab3, holder):
        holder.kill()
        heir = wait_for_holder(others(lab3, holder))
        # The client has sent nothing since, so only an announcement can have changed its cache.
        wait_for(
            "the announcements", MOVED_S, lambda: {cached(lab3, ip) for ip in ADDRESSES} == {mac_of(heir.ns)}
        )
        wait_until_served(lab3.lan)
    for host in others(lab3, holder):
        assert {*moves(host)[-2:]} == {(ip, holder.name, heir.name, host is heir) for ip in ADDRESSES}
    holder.start()
    assert mac_of(wait_for_holder(lab3.hosts).ns) in answering(lab3, V6, tmp_path)


@pytest.mark.long
@pytest.mark.guest
def test_the_announcements_need_no_sysctl_and_a_holder_without_a_daemon_falls_silent(lab3, holder, tmp_path):
    with ExitStack() as stack:
        for host in lab3.hosts:
            wires.set_sysctls(host.ns, {"ipv6/conf/all/ndisc_notify": "0"})
            stack.callback(wires.set_sysctls, host.ns, {"ipv6/conf/all/ndisc_notify": "1"})
        with cut_off(lab3, holder):
            holder.kill()
            heir = wait_for_holder(others(lab3, holder))
            wait_for("the announcement", MOVED_S, lambda: cached(lab3, V6) == mac_of(heir.ns))
    for ip in ADDRESSES:
        wait_for("one answer", MOVED_S, lambda ip=ip: answering(lab3, ip, tmp_path) == {mac_of(heir.ns)})
        assert has(holder, ip)


@pytest.mark.long
def test_only_the_holder_answers_while_its_gossip_is_cut(lab3, holder, tmp_path):
    chain = "chain in { type filter hook input priority -5; th dport 7947 drop; th sport 7947 drop; }"
    with table(holder.ns, f"table inet cut {{ {chain}; }}"), asking(lab3.lan) as failures:
        for host in lab3.hosts:
            host.wait_alive(1 if host is holder else 2)
        time.sleep(4)  # longer than the last candidate would wait
        assert [answering(lab3, ip, tmp_path) for ip in ADDRESSES] == [{mac_of(holder.ns)}] * 2
        assert holding(lab3) == [holder]
        assert states(others(lab3, holder)[0]) == [(holder.name, "unattended")] * 2
    assert (wait_for_holder(lab3.hosts), failures) == (holder, {})


@pytest.mark.long
def test_one_holder_remains_after_a_partition_and_after_a_pulled_cable(lab3, holder, tmp_path):
    with cut_off(lab3, holder):
        for ip in ADDRESSES:  # each has its own election, so they may go to different hosts
            wait_for_holder(others(lab3, holder), ips=[ip])
    holder, _ = (wait_for_holder(lab3.hosts, ips=[ip]) for ip in ADDRESSES)
    wait_until_served(lab3.lan)
    wires.batch(lab3.lan, [f"link set p{holder.number} down"])
    try:
        wait_for("the release", MOVED_S, lambda: not has(holder, V4))
        wait_until_served(lab3.lan)
    finally:
        wires.batch(lab3.lan, [f"link set p{holder.number} up"])
    assert len(answering(lab3, V4, tmp_path)) == 1


@pytest.mark.long
def test_the_addresses_stay_while_the_daemons_are_down_and_restart(lab3, holder):
    with asking(lab3.lan) as failures:
        holder.stop()
        for host in others(lab3, holder):
            host.kill()
        wires.batch(lab3.lan, [f"neigh flush dev {wires.LAN_BRIDGE}"])
        wait_until_served(lab3.lan)
        for host in (*others(lab3, holder), holder):
            host.start()
        assert wait_for_holder(lab3.hosts) is holder
    assert (failures, [moves(host) for host in lab3.hosts]) == ({}, [[], [], []])


@pytest.mark.long
@pytest.mark.remedy("lan-address")
def test_status_reports_a_holder_without_a_daemon_and_its_command_moves_the_addresses(lab3, holder):
    holder.kill()
    for text in wait_for_warning(others(lab3, holder)[0], f"{holder.name} still answers"):
        assert holder.run("sh", "-c", text.rpartition(": ")[2]).returncode == 0
    heir = wait_for_holder(others(lab3, holder))
    wait_until_served(lab3.lan)
    wait_for("the warnings to end", MOVED_S, lambda: not warnings(heir))


@pytest.mark.long
def test_an_address_that_is_taken_or_on_no_lan_is_refused(lab3, site, overlay):
    site.create(overlay, published=PUBLISHED)
    for ip, words in (
        *((client, f"the MAC {mac_of(lab3.lan, wires.LAN_BRIDGE)} uses {client}") for client in CLIENTS),
        ("192.0.2.2", "is an address on host2"),
        ("192.0.2.255", "is the broadcast address of 192.0.2.0/24"),
        ("198.51.100.7", "no host has a connected interface"),
    ):
        done = lab3.hosts[0].meshctl("service", "update", "web", "--lan-address", ip)
        assert (done.returncode != 0, words in done.stderr) == (True, True), done.stderr
    assert lab3.hosts[0].get("services", "web")["lan_addresses"] == []


@pytest.mark.long
@pytest.mark.remedy("lan-address")
def test_the_holder_yields_to_a_machine_that_starts_to_use_the_addresses(lab3, holder, attach, overlay):
    one, stranger = lab3.hosts[0], wires.host_namespace(lab3.id, 9)
    wires.make_host(lab3.id, 9)
    try:
        wires.batch(stranger, [f"addr add {V4}/24 dev eth0", f"addr add {V6}/64 dev eth0 nodad"])
        wires.batch(stranger, ["link set eth0 address 02:00:00:00:00:09"])  # it announces all its addresses
        wait_for_warning(one, "another machine, with the MAC 02:00:00:00:00:09")
        assert holding(lab3) == []
        traced = one.meshctl("trace", attach(one, overlay).name, V4, "--port", str(PORT))
        assert (traced.returncode, "02:00:00:00:00:09" in traced.stdout) == (1, True), traced
    finally:
        wires.batch(lab3.lan, ["link delete p9"])
        wires.ip("netns", "delete", stranger)
    wait_until_served(lab3.lan)
    wait_for("the warnings to end", MOVED_S, lambda: not warnings(one))


@pytest.mark.long
@pytest.mark.guest
def test_drain_moves_the_addresses_first_and_warns_if_it_cannot(lab3, holder):
    with asking(lab3.lan) as failures:
        for _ in range(2):
            done = holder.meshctl("drain")
            assert (done.returncode, done.stderr, has(holder, V4), has(holder, V6)) == (0, "", False, False)
            holder = wait_for_holder(lab3.hosts)
        assert holder.meshctl("drain").stderr.count("has not moved to another host") == 2
    assert (holding(lab3), failures) == ([holder], {})


@pytest.mark.long
def test_a_host_that_reaches_no_backend_hands_the_addresses_over(lab3, site, overlay):
    one = lab3.hosts[0]
    site.backend(one, overlay)
    one.json("drain")
    site.create(overlay, published=PUBLISHED, lan_addresses=ADDRESSES)
    # The drained host may take the addresses first, and then hand each to a different host.
    wait_for("an undrained holder", MOVED_S, lambda: any(has(host, V4) for host in others(lab3, one)))
    holder = next(host for host in others(lab3, one) if has(host, V4))
    with table(
        holder.ns, "table inet cut { chain in { type filter hook input priority -5; udp dport 4789 drop; }; }"
    ):
        wait_for("the move", 2 * MOVED_S, lambda: holder not in holding(lab3))
        wait_until_served(lab3.lan)


@pytest.mark.long
def test_apply_moves_the_addresses_to_another_service_without_losing_a_request(lab3, holder):
    one, file = lab3.hosts[0], lab3.hosts[0].dir / "cluster.toml"
    exported = one.meshctl("export").stdout
    assert f'lan_addresses = ["{V4}", "{V6}"]' in exported
    before = [moves(host) for host in lab3.hosts]
    try:
        file.write_text(exported.replace("service.web", "service.shop"))
        with asking(lab3.lan) as failures:
            one.json("apply", "-f", str(file), "--prune")
        assert (failures, [each for each in holder.events() if each["kind"] == "conflict"]) == ({}, [])
        assert wait_for_holder(lab3.hosts, "shop") is holder
        wait_until_served(lab3.lan)
        assert [moves(host) for host in lab3.hosts] == before
    finally:
        one.meshctl("service", "rm", "shop")


@pytest.mark.long
def test_a_default_drop_firewall_and_a_flush_of_all_rules_do_not_stop_a_move(lab3, holder, tmp_path):
    firewall = """table inet filter {
        chain input { type filter hook input priority 0; policy drop; ct state established,related accept
            iif lo accept; th dport { 7947, 4789, 8080 } accept; icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept; }
        chain forward { type filter hook forward priority 0; policy drop; ct state established,related accept; }
    }"""
    with ExitStack() as stack:
        for host in lab3.hosts:
            assert host.run("nft", "flush", "ruleset").returncode == 0
            stack.enter_context(table(host.ns, firewall))
            host.wait_in_sync()
        wait_until_served(lab3.lan)
        assert "meshd_lan" in holder.run("nft", "list", "tables").stdout
        holder.json("drain")
        heir = wait_for_holder(lab3.hosts)
        wait_until_served(lab3.lan)
        assert [answering(lab3, ip, tmp_path) for ip in ADDRESSES] == [{mac_of(heir.ns)}] * 2


@pytest.mark.long
@pytest.mark.remedy("lan-address")
def test_status_reports_a_holder_whose_answers_are_filtered(lab3, holder):
    arp = f"table arp mute {{ chain out {{ type filter hook output priority 0; arp saddr ip {V4} drop; }}; }}"
    with table(holder.ns, arp):
        wires.batch(lab3.lan, [f"neigh flush to {V4}"])
        wait_for(
            "the warning", NOTICED_S, lambda: any("does not answer" in each for each in warnings(holder))
        )
        assert holder.run("sh", "-c", warnings(holder)[0].rpartition(": ")[2]).returncode == 0
        wait_until_served(lab3.lan)


@pytest.mark.long
def test_policy_judges_the_clients_address_before_and_after_a_move(lab3, holder, overlay):
    one = lab3.hosts[0]
    one.json("policy", "isolate", overlay, "--select", "app=web")
    one.json("policy", "allow", overlay, "--from", f"{CLIENTS[0]}/32", "--to", "app=web")
    for _ in range(2):
        wait_until_served(lab3.lan, [V4])
        with promise("the policy drops what it does not allow"):
            assert not serves(lab3.lan, V6)
        wait_for_holder(lab3.hosts).json("drain")


@pytest.mark.long
def test_trace_follows_a_connection_through_the_holder(lab3, holder, attach, overlay):
    host = others(lab3, holder)[0]
    caller = attach(host, overlay)
    wait_until_served(caller.ns, [V4])
    done = host.meshctl("trace", caller.name, V4, "--port", str(PORT))
    assert (done.returncode, f"{holder.name} holds the LAN address {V4}" in done.stdout) == (0, True), done
    lines = [line.split() for line in host.meshctl("service", "inspect", "web").stdout.splitlines()]
    assert [V6, holder.name, "held", "-"] in lines


@pytest.mark.long
def test_an_address_that_a_provider_routes_is_held_by_a_host_with_a_route_for_it(lab3, site, overlay):
    one, two, _ = lab3.hosts
    routed = "198.51.100.7"
    site.backend(one, overlay)
    with ExitStack() as stack:
        for ns, way in ((two.ns, "dev eth0"), (lab3.lan, f"via {two.address}")):
            wires.batch(ns, [f"route add {routed} {way}"])
            stack.callback(wires.batch, ns, [f"route delete {routed}"])
        site.create(overlay, published=PUBLISHED, lan_addresses=[routed])
        assert wait_for_holder(lab3.hosts, ips=[routed]) is two
        wait_until_served(lab3.lan, [routed])
        one.json("service", "update", "web", "--no-lan-address")
        wait_for("the release", MOVED_S, lambda: not has(two, routed))


@pytest.mark.long
def test_the_manuals_script_calls_the_provider_only_on_the_holder(lab3, holder, tmp_path):
    script = PROVIDER_SCRIPT.replace("203.0.113.7", V4)
    calls = tmp_path / "calls"

    @contextmanager
    def scripts():
        calls.write_text("")
        with ExitStack() as stack:
            for host in lab3.hosts:
                stand_in = f"assign-floating-ip() {{ echo {host.name} >>{calls}; }}\n"
                environment = os.environ | {
                    "MESHD_SOCKET": str(host.socket),
                    "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
                }
                argv = [*wires.netns_prefix(host.ns), "bash", "-c", stand_in + script]
                process = stack.enter_context(subprocess.Popen(argv, env=environment, start_new_session=True))
                stack.callback(os.killpg, process.pid, signal.SIGKILL)
            yield

    def callers():
        wait_for("a call", MOVED_S, calls.read_text)
        time.sleep(5)  # wrong calls would come by now
        return {*calls.read_text().split()}

    with scripts():
        assert callers() == {holder.name}
        calls.write_text("")
        holder.json("drain")
        heir = wait_for_holder(lab3.hosts)
        assert callers() == {heir.name}
    with scripts():  # the former holder's script now gets an old event
        assert callers() == {heir.name}


@pytest.mark.long
@pytest.mark.parametrize(("ip", "where"), [(V4, V4), (V6, f"[{V6}]")], ids=["IPv4", "IPv6"])
def test_a_port_on_the_address_stays_open_beside_other_users_of_that_port(
    lab3, site, attach, overlay, ip, where
):
    backend = site.backend(lab3.hosts[0], overlay)
    with ExitStack() as stack:
        for host in lab3.hosts:
            stack.enter_context(closing(Server(host.ns, "sshd", 2222)))
        published = [f"{where}:{port}:80" for port in (2222, PORT)]
        site.create(overlay, published=published, lan_addresses=[ip])
        holder = wait_for_holder(lab3.hosts, ips=[ip])
        proxy = site.backend(holder, overlay, "--publish", f"{PORT}:8000", label="app=proxy")
        holder.stop()
        holder.start()
        time.sleep(10)  # the daemon checks the ports again, and would hand the address over
        assert wait_for_holder(lab3.hosts, ips=[ip]) is holder
        assert {ask(lab3.lan, ip, port)[0] for port in (2222, PORT)} == {backend.name}
        assert [ask(lab3.lan, holder.address, port)[0] for port in (2222, PORT)] == ["sshd", proxy.name]
        assert [each for each in holder.status()["health"] if "port" in each] == []


@pytest.mark.long
def test_the_holders_macvlan_containers_are_told_to_use_the_services_network(
    lab3, site, attach, new_network, overlay
):
    one = lab3.hosts[0]
    yard = new_network(
        "-d", "macvlan", "--parent", "eth0", "--subnet", "192.0.2.0/24", "--ip-range", "192.0.2.64/26"
    )
    site.backend(one, overlay)
    service = site.create(overlay, published=PUBLISHED)
    assert (
        f"macvlan network {yard} cannot reach {V4}" in one.meshctl("service", "update", "web", *FLAGS).stderr
    )
    holder = wait_for_holder(lab3.hosts)
    wait_until_served(attach(others(lab3, holder)[0], yard).ns, [V4])
    caller = attach(holder, yard)
    done = holder.meshctl("trace", caller.name, V4, "--port", str(PORT))
    assert (done.returncode, "to the service's network too" in done.stdout) == (1, True), done.stdout
    holder.json("attach", overlay, "--netns", caller.ns, "--ifname", "eth1")
    wait_until_served(caller.ns, service["ips"], 80)
    holder.json("detach", overlay, "--netns", caller.ns)


@pytest.mark.long
def test_a_host_never_uses_the_addresses_as_its_own_and_hands_them_over_when_it_leaves(tmp_path):
    lab = Lab.up(2, tmp_path / "lab")
    try:
        lab.hosts[0].json("network", "create", "blue", "--ipv6")
        lab.hosts[0].json("service", "create", "blue", "web", "--port=80", "--publish=8080:80", *FLAGS)
        holder = wait_for_holder(lab.hosts)
        for far in ("192.0.2.200", "198.51.100.1", "2001:db8::51", "2001:db8:1::1"):
            (route,) = json.loads(wires.ip("-n", holder.ns, "-json", "route", "get", far))
            assert route["prefsrc"] not in ADDRESSES

        holder.stop()
        holder.configure(gossip={"bind": "eth0"})
        wires.batch(holder.ns, [f"addr del {holder.address}/24 dev eth0"])
        holder.start()
        wait_for("the release", MOVED_S, lambda: not has(holder, V4))
        assert V4 not in holder.log.read_text().replace(f"address={V4}", "")
        wires.batch(holder.ns, [f"addr add {holder.address}/24 dev eth0"])
        for host in lab.hosts:
            host.wait_alive(2)
            assert sorted(each["address"] for each in host.get("members")) == [
                "192.0.2.1",
                "192.0.2.2",
            ]

        leaver, _ = (wait_for_holder(lab.hosts, ips=[ip]) for ip in ADDRESSES)
        (last,) = others(lab, leaver)
        assert "warnings" not in leaver.json("leave", "--yes")
        assert (holding(lab), wait_for_holder([last])) == ([last], last)
        assert len(last.json("leave", "--yes")["warnings"]) == 2
        wait_for("the daemon to stop", MOVED_S, lambda: not last.alive)
        assert (holding(lab), "meshd_lan" in last.run("nft", "list", "tables").stdout) == ([], False)
    finally:
        lab.down()


@pytest.mark.long
@pytest.mark.remedy("lan-address")
def test_a_subnet_that_two_homes_share_is_refused_until_one_home_is_excluded(tmp_path):
    with sites(tmp_path, 4, TWO_SERVERS) as site:
        server, _, here, there = site.hosts
        ip, exclusion = "192.168.1.50", "192.168.1.50 via " + there.run("ip", "route").stdout.split()[2]
        site.all_alive()
        site.containers("blue", server)
        create = (
            "service",
            "create",
            "blue",
            "c1",
            "--port=8000",
            f"--publish={PORT}:8000",
            f"--lan-address={ip}",
        )
        assert "both have the subnet of 192.168.1.50" in server.meshctl(*create).stderr
        wires.batch(there.ns, [f"route add {exclusion}"])
        server.json(*create)
        assert wait_for_holder(site.hosts, "c1", [ip]) is here
        wait_until_served(site.switch(here), [ip])
        wires.batch(there.ns, [f"route delete {exclusion}"])
        wait_for("the warning", 2 * MOVED_S, lambda: any("both have" in each for each in warnings(server)))
        wires.batch(there.ns, [f"route add {exclusion}"])
        wait_for("the warning to end", MOVED_S, lambda: not warnings(server))
