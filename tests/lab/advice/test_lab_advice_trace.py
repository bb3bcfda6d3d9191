"""The advice of `meshctl trace` is followed, for faults that take more than a row in breakages.py."""

import json
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from meshctl.client import Client
from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshctl.lab.ping import ping
from tests.lab import wireguard
from tests.lab.advice.breakages import (
    DEAD_VPN,
    FAR,
    PORT,
    TRACE_THERE,
    Breakage,
    both,
    iptables,
    nft,
    sysctl,
)
from tests.lab.advice.site import Site, advised
from tests.lab.labtools import reinstall
from tests.support.lab_lan import YARD

pytestmark = pytest.mark.long

HOLD = """
import socket, sys
held = [socket.create_connection((sys.argv[1], int(sys.argv[2])), 5) for _ in range(int(sys.argv[3]))]
print(flush=True)
sys.stdin.read()
"""
VPN = """
import fcntl, os, select, struct, subprocess, sys
ends = [os.open("/dev/net/tun", os.O_RDWR) for _ in range(2)]
for end, name in zip(ends, (b"tun0", b"tun1")):
    fcntl.ioctl(end, 0x400454CA, struct.pack("16sH22x", name, 0x1001))  # TUNSETIFF; IFF_TUN | IFF_NO_PI
subprocess.run(["ip", "link", "set", "tun1", "netns", sys.argv[1]], check=True)
for words in ("address add 10.8.0.1/24 dev tun1", "link set tun1 up"):
    subprocess.run(["ip", "-n", sys.argv[1], *words.split()], check=True)
print(flush=True)
while ready := select.select(ends, [], [], 60)[0]:
    os.write(ends[ready[0] == ends[0]], os.read(ready[0], 2000))
"""
IPSET = f"{sys.executable} -c 'from pyroute2.ipset import IPSet; s = IPSet(); %s'"


@pytest.fixture(scope="module")
def site(lab3):
    made = Site(lab3)
    made.run("lan: ip address add 203.0.113.9/32 dev lo", check=True)
    with ExitStack() as servers:
        for name in ("near", "db"):
            servers.enter_context(made.serving(name, "", 80))
        yield made


@pytest.fixture(autouse=True)
def _working(site):
    wait_for("the path works", 90, lambda: site.flows("web db"))


@pytest.fixture
def joined(site, attach):
    """Attach a container that the site's scripts and traces can name."""

    def join(host, network, name, *flags):
        made = attach(site.lab.host(host), network, "--name", name, *flags)
        site.enter[name], site.words[name] = ["ip", "netns", "exec", made.ns], made.v4
        return made

    return join


@contextmanager
def running(site, where, *command):
    """Run a program, which prints a line when it is ready, while the block runs."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([*site.enter[where], *map(str, command)], **pipes) as process:
        try:
            assert process.stdout.readline()
            yield process
        finally:
            process.kill()


def holding(site, target, port, count):
    return running(site, "web", sys.executable, "-Sc", HOLD, site.words[target], port, count)


def flows(site, trace, seconds=30):
    wait_for("traffic flows", seconds, lambda: site.flows(trace))


def failed(site, trace, verdict, on="host1"):
    found = site.trace(trace, on)
    assert not found["ok"], found
    assert re.search(verdict, found["verdict"]), found
    return found


def execute(site, found):
    step = next(step for step in found["steps"] if step["state"] == "wrong")
    assert step["command"], found
    assert not site.shell(step["inside"] or step["host"], step["command"]).returncode


def warned(found, name):
    (step,) = [step for step in found["steps"] if (step["step"], step["state"]) == (name, "warn")]
    return step


def attach_again(made, network, *flags):
    made.host.json("detach", network, "--netns", made.path)
    made.host.json("attach", network, "--netns", made.path, "--name", made.name, "--ip", made.v4, *flags)


# --- applications -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("widen", [True, False])
def test_exhausted_ephemeral_ports_are_named(site, widen):
    narrow = sysctl("web", "net.ipv4.ip_local_port_range", "'20000 20003'", "'32768 60999'", "")
    # A probe that closes before the server does would keep one of the four ports in TIME_WAIT.
    no_time_wait = sysctl("web", "net.ipv4.tcp_max_tw_buckets", 0, 4096, "")
    port = 70 + widen  # the other case may leave sockets behind
    trace = f"web db --port {port}"
    with site.serving("db", "", port), site.broken(narrow), site.broken(no_time_wait):
        with holding(site, "db", port, 4):
            assert not site.flows(trace)
            assert site.trace("web near --port 80")["ok"], "the ports are still free for other destinations"
            found = failed(site, trace, "^web has no free source port.* 20000 to 20003")
            site.look(
                advised(found, "close the connections that are not needed"),
                "web",
                "ss [^`]*(?=` lists)",
                ":20003 .*python",
            )
            if widen:
                execute(site, found)
                flows(site, trace)
        flows(site, trace)


@pytest.mark.parametrize("target", ["near", "db"])
def test_a_frozen_application_is_named_by_its_accept_queue(site, target):
    trace = f"web {target} --port 82"
    with site.serving(target, "", 82) as server:
        server.send_signal(signal.SIGSTOP)
        step = warned(site.trace(trace), "application")
        if target == "db":
            command = re.search(TRACE_THERE, advised(step, "to check its accept queue"))[0]
            step = warned(json.loads(site.shell("host2", f"{command} --json").stdout), "application")
        assert "is frozen or overloaded: it has accepted no connection" in step["detail"]
        advised(step, "resume or restart the application")
        assert "partly: " in site.host.meshctl("trace", *trace.split()).stdout
        server.send_signal(signal.SIGCONT)
        assert {step["state"] for step in site.trace(trace)["steps"]} == {"ok"}


def test_a_full_backlog_is_named(site):
    trace = "web near --port 83"
    with (
        site.broken(sysctl("near", "net.core.somaxconn", 1, 4096, "")),
        site.serving("near", "", 83) as server,
    ):
        server.send_signal(signal.SIGSTOP)
        with holding(site, "near", 83, 2):
            advised(failed(site, trace, "its backlog is full"), "restart the service")
    with site.serving("near", "", 83):
        flows(site, trace)


def test_the_commands_that_complete_an_inconclusive_trace_give_the_answer(site):
    site.look(
        advised(site.trace(PORT, "host3"), "for a proof, as root on"),
        "host1",
        TRACE_THERE,
        "fine: web reaches db",
    )
    with site.serving("db", "udp", 90), site.broken(nft("db", "inet", "input", "udp dport 90 drop", "")):
        remedy = advised(site.trace("web db --port 90 --udp"), "to check the socket and firewall in")
        site.look(remedy, "host2", TRACE_THERE, "db drops .*udp dport 90 drop")


def test_a_client_of_the_api_that_cannot_inspect_the_container_is_sent_to_its_routes(site):
    route = "unreachable {db}"
    with site.broken(Breakage(f"web: ip route add {route}", f"web: ip route del {route}", "")):
        asked = {"from": "web", "to": "db", "reply": {"answer": "unreachable"}}
        found = Client(str(site.host.socket)).post("trace", body=asked)[1]
        (step,) = [step for step in found["steps"] if step["step"] == "route"]
        site.look(advised(step, "look at the routes in"), "web", "ip route", route)
    flows(site, "web db")


# --- hosts --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("program", "where", "rule"),
    [
        ("iptables-nft", "host2", "INPUT -m set --match-set banned src -j DROP"),
        ("iptables-legacy", "host2", "INPUT -m set --match-set banned src -j DROP"),
        ("iptables-legacy", "host2", "INPUT -s 192.0.2.1 -j DROP"),
        ("iptables-legacy", "host1", "OUTPUT -d 192.0.2.2 -j DROP"),
    ],
)
def test_the_remedy_for_a_ban_lets_all_of_the_hosts_traffic_pass(site, program, where, rule):
    create = IPSET % 's.create("banned"); s.add("banned", "192.0.2.1")'
    ipset = Breakage(f"host2: {create}", "host2: " + IPSET % 's.destroy("banned")', "")
    with site.broken(ipset), site.broken(iptables(where, program, "filter", rule, "")):
        found = failed(site, "web db", f"^{where} drops")
        assert "lift the ban" in found["remedy"], found
        execute(site, found)
        flows(site, "web db")
        assert site.flows("host1 192.0.2.2 --port 7947")


def test_traffic_flows_once_the_vpn_runs_again(site):
    with site.broken(DEAD_VPN):
        remedy = advised(failed(site, FAR, DEAD_VPN.verdict), "start the VPN")
        assert "cable" not in remedy
        with running(site, "host1", sys.executable, "-Sc", VPN, site.lab.lan):
            flows(site, FAR)


def test_the_capture_for_an_unknown_cause_shows_requests_without_replies(site):
    script, trace = "host1: ip route add local {web} dev lo", "web {gateway}"
    with site.broken(Breakage(script, script.replace(" add ", " del "), "")):
        remedy = advised(failed(site, trace, "the cause is unknown"), "see how far the packets get")
        (command,) = re.findall("on host1 with `(.*?)`", remedy)
        with running(site, "web", "sh", "-c", f"echo; exec ping -q -i 0.1 -c 300 {site.words['gateway']}"):
            captured = site.shell("host1", f"timeout -s INT 8 {command}").stdout
        assert re.search("echo request|who-has", captured)
        assert "echo reply" not in captured
    flows(site, trace)


def test_an_entry_that_another_program_keeps_deleting_is_shown_and_restored_once_it_stops(site):
    def left_alone():
        site.run("host1: bridge fdb del {db_mac} dev {vxlan} self", check=False)
        return any(event["kind"] == "kernel-fight" for event in site.host.events())

    wait_for("the daemon stops repairing the entry", 25, left_alone)
    left_alone()
    remedy = advised(
        failed(site, "web db", "host1's kernel is not as it should be"), "find out who changes it"
    )
    site.look(remedy, "host1", "meshctl diff", "{db_mac}")
    site.look(remedy, "host1", "meshctl status", "another program keeps changing .*{db_mac}")
    flows(site, "web db", 150)


def test_a_record_that_gossip_has_not_delivered_leads_to_the_filter(site, joined):
    """The record arrives by TCP after some seconds, so a slow trace may miss the fault. Hence several tries."""
    rule = "ip daddr 192.0.2.2 udp dport 7947 meta length > 400 drop"
    with site.broken(nft("lan", "bridge", "forward", rule, "")):
        for name in (f"fresh{number}" for number in range(10)):
            joined("host1", "blue", name, *(f"--label={key}={key * 60}" for key in "abcdef"))
            found = site.trace(f"{name} db")
            if not found["ok"]:
                break
        assert found["verdict"] == f"host2 does not know {name}"
        site.look(advised(found, "look at what is between the hosts"), "host2", "meshctl ping.*", "7947")
    flows(site, f"{name} db", 90)


def test_a_trace_that_a_narrow_path_swallows_is_delivered_at_the_next_try(site):
    large = nft("lan", "bridge", "forward", "ip saddr 192.0.2.2 tcp sport 7947 meta length > 900 drop", "")
    with site.broken(large):
        advised(warned(site.trace("ping host2"), "untested"), "try again; if the trace is missing again")
    assert {step["state"] for step in site.trace("ping host2")["steps"]} == {"ok"}


def test_wrong_checksums_are_explained_by_status(site, new_network, joined):
    network = new_network("--host-access")
    joined("host1", network, "one"), joined("host2", network, "two")
    # The inner UDP header's destination port and checksum, in meshd's test packets.
    spoil = nft(
        "lan",
        "bridge",
        "forward",
        "iifname p1 udp dport 4789 @th,416,16 9 @th,448,16 != 0 @th,448,16 set 1",
        "",
    )
    with site.broken(
        both(spoil, Breakage("host1: ethtool -K eth0 tx off", "host1: ethtool -K eth0 tx on", ""))
    ):
        wait_for("host1 notices", 90, lambda: site.host.status()["offload"][0]["result"] == "wrong")
        remedy = advised(failed(site, "one two", "checksum", "host3"), ": meshctl status")
        site.look(remedy, "host1", "meshctl status", "ethtool -K eth0")
    wait_for("the fault ends", 90, lambda: site.trace("one two", "host3")["ok"])


@pytest.mark.parametrize("how", ["left", "forgotten"])
def test_a_host_that_is_no_member_is_reached_after_it_joins_again(tmp_path, how):
    lab = Lab.up(2, tmp_path / "lab")
    try:
        one, two = lab.hosts
        if how == "left":
            two.json("leave")
        else:
            two.kill()
            wait_for("host2 has failed", 60, lambda: one.status()["cluster"]["failed"])
            one.json("forget", "host2", "--fenced")
        wait_for("host1 knows", 30, lambda: "no member" in one.meshctl("ping", "host2").stdout)
        remedy = advised(
            json.loads(one.meshctl("-o", "json", "ping", "host2").stdout), ": meshctl join TOKEN"
        )
        token = one.json("token")["token"]
        if how == "forgotten":
            assert "move /var/lib/meshd away" in remedy
            reinstall(two)
            two.start()
        done = two.run("sh", "-c", remedy.partition(": ")[2].replace("TOKEN", token))
        assert not done.returncode, done.stderr
        if two.alive:  # a lab's hosts have no systemd to start meshd after a join
            two.stop()
        two.start()
        new_id = two.status()["host"]["id"]
        wait_for("the hosts reach each other", 30, lambda: not one.meshctl("ping", new_id).returncode)
    finally:
        lab.down()


# --- networks -----------------------------------------------------------------------------------------------


def test_a_deleted_interface_is_back_after_detach_and_attach(site, joined):
    made = joined("host1", "blue", "gone")
    site.run("gone: ip link del eth0", check=True)
    remedy = advised(failed(site, "web gone", "gone's interface is gone"), "or attach it again after")
    site.run(f"host1: {remedy.partition(': ')[2]}", check=True)
    again = site.host.json("attach", "blue", "--netns", made.path, "--name", "gone")
    flows(site, f"web {again['ips'][0].partition('/')[0]}")


def test_a_virtual_address_is_reached_once_a_container_takes_it(site, new_network, joined):
    network, trace = new_network("--subnet", "10.79.0.0/24", "--opt", "vip=10.79.0.240"), "caller 10.79.0.240"
    joined("host1", network, "caller"), joined("host1", network, "holder")
    failed(site, trace, "caller gets no answer to ARP for 10.79.0.240")
    site.run("holder: ip address add 10.79.0.240/24 dev eth0", check=True)
    flows(site, trace)
    assert site.trace(trace)["ok"]


def test_a_container_with_two_networks_is_traced_from_the_one_with_the_default_route(site, joined):
    made = joined("host1", "bridge", "first")
    site.host.json("attach", "blue", "--netns", made.path, "--name", "second")
    try:
        flows(site, "first 192.0.2.254")  # also resolves that network's gateway
        site.run("first: ip rule add pref 1 lookup main", check=True)  # overrides routing by source address
        assert site.trace("second 192.0.2.254")["ok"]  # applications send from first's address
        with site.broken(nft("host1", "ip", "forward", "ip daddr 192.0.2.254 drop", "")):
            found = failed(site, "second 192.0.2.254", "not via blue's gateway")
            advised(found, "trace from the container's endpoint on that interface")
            execute(site, failed(site, "first 192.0.2.254", "host1 drops"))
            flows(site, "first 192.0.2.254")
    finally:
        site.host.json("detach", "blue", "--netns", made.path)


def test_a_switch_that_refuses_a_macvlans_mac_is_suspected(site, new_network, joined):
    network = new_network(*YARD)
    left, _ = joined("host1", network, "left"), joined("host2", network, "right")
    with site.broken(nft("lan", "bridge", "prerouting", f"ether saddr {left.mac} drop", "")):
        remedy = advised(failed(site, "left right", "on the LAN"), "accepts further MACs")
        site.look(remedy, "host2", TRACE_THERE, "nothing wrong was found up to right")
    flows(site, "left right")


def test_a_macvlan_reaches_its_host_on_a_network_with_host_access(site, new_network, joined):
    network = new_network(*YARD)
    made = joined("host1", network, "lone")
    advised(
        failed(site, "lone 192.0.2.1", "and its parent interface"), "create the network with --host-access"
    )
    site.host.json("detach", network, "--netns", made.path)
    site.host.json("network", "rm", network)
    network = new_network(*YARD, "--host-access")
    joined("host1", network, "lone")
    (own,) = [each for each in site.host.get("endpoints", network=network) if each["name"] != "lone"]
    flows(site, f"lone {own['ips'][0].partition('/')[0]}")


@pytest.fixture(scope="module")
def tunnels(lab3):
    with wireguard.on_hosts(*lab3.hosts[:2]):
        yield


@pytest.fixture
def encrypted(site, tunnels, new_network, joined):
    """The containers `here` and `there` on an encrypted network."""
    network = new_network("--encrypted")
    here, there = joined("host1", network, "here"), joined("host2", network, "there")

    def works():
        wait_for("traffic flows", 90, lambda: not ping(here.ns, there.v4).lost)

    works()
    return works


def test_a_wrong_wireguard_peer_is_shown_by_wg(site, encrypted):
    device = wireguard.device(site.lab.host("host2"))
    allowed = site.shell("host2", f"wg show {device} allowed-ips").stdout.splitlines()
    scripts = (
        "\n".join(
            f"host2: wg set {device} peer {key} allowed-ips {wrong or right}"
            for key, right in map(str.split, allowed)
        )
        for wrong in ("fd00:bad::/64", "")
    )
    with site.broken(Breakage(*scripts, "")):
        remedy = advised(failed(site, "here there", "enter the WireGuard tunnel"), "check the tunnel's peers")
        site.look(remedy, "host2", "wg show", "allowed ips: fd00:bad::/64")
    encrypted()


# --- meshd's own rules --------------------------------------------------------------------------------------


def test_a_nat_rule_that_leads_encrypted_traffic_past_the_tunnel_is_shown(site, encrypted):
    trace = "here there --port 80"
    with site.serving("there", "", 80):
        with site.broken(
            nft("host1", "ip6", "output", "udp dport 4789 dnat to 2001:db8::fe", "", kind="nat")
        ):
            remedy = advised(failed(site, trace, "outside its WireGuard tunnel"), "that diverts them")
            site.look(remedy, "host1", "nft list ruleset.*", "dnat to 2001:db8::fe")
        flows(site, trace)


def test_a_published_service_without_backends_is_listed(site, joined):
    trace = "web {gateway} --port 8090"
    site.host.json("service", "create", "blue", "shop", "--port", "80", "--publish", "8090:80")
    try:
        remedy = advised(failed(site, trace, "no ready backend"), "check the service's ports and backends")
        site.look(remedy, "host1", "meshctl service ls", "shop .* 0/0")
        joined("host1", "blue", "shop")
        with site.serving("shop", "", 80):
            flows(site, trace)
    finally:
        site.host.json("service", "rm", "shop")


@contextmanager
def isolated(site, name):
    site.host.json("policy", "isolate", "blue", "--select", name)
    try:
        site.host.wait_in_sync()
        yield
    finally:
        site.host.json(
            "policy", "rm", *re.findall('"id": "(.*?)"', json.dumps(site.host.json("policy", "ls")))
        )


def test_a_policy_behind_a_published_port_is_listed(site, joined):
    trace = "web {gateway} --port 8091"
    joined("host1", "blue", "vault", "--publish", "8091:80")
    with site.serving("vault", "", 80), isolated(site, "vault"):
        remedy = advised(failed(site, trace, "the network policy"), "check the isolations and rules")
        site.look(remedy, "host1", "meshctl policy ls", "vault")
        site.host.json("policy", "allow", "blue", "--from", "*", "--to", "vault")
        flows(site, trace)


def test_a_foreign_port_that_takes_an_isolated_containers_frames_is_listed(site):
    foreign = Breakage(
        "host1: ip link add tap9 up master {bridge} type veth peer name tap8\nhost1: ip link set tap8 up\n"
        # The port of an isolated container already has the qdisc clsact.
        "host1: tc filter add dev {near_port} ingress pref 99 u32 match u32 0 0 action mirred egress redirect dev tap8",
        "host1: tc filter del dev {near_port} ingress pref 99\nhost1: ip link del tap9",
        "",
    )
    with isolated(site, "near"):
        site.host.json("policy", "allow", "blue", "--from", "web", "--to", "near")
        flows(site, "web near")
        with site.broken(foreign):
            remedy = advised(failed(site, "web near", "another bridge port"), "look for a foreign port")
            site.look(remedy, "host1", "bridge link", "tap9.* master {bridge}")
        flows(site, "web near")


def test_meshds_own_ports_are_closed_to_containers_and_others_are_not(site):
    advised(failed(site, "web {gateway} --port 7947", "gossip and tunnel ports"), "use another port")
    with site.serving("host1", "", 7948):
        flows(site, "web {gateway} --port 7948")


def test_the_name_server_answers_only_queries(site):
    remedy = advised(failed(site, "web 169.254.53.53", "only DNS queries"), "trace it with")
    assert site.trace(f"web 169.254.53.53 {remedy.partition('trace it with ')[2]}")["ok"]


def test_an_internal_networks_container_is_reached_through_another_network(site, new_network, joined):
    network = new_network("--internal", "--subnet", "10.78.0.0/24")
    made, bridge = joined("host1", network, "shut"), f"mo{site.host.get('networks', network)['id'][:8]}"
    site.run(f"host1: ip route add 10.78.0.200 dev {bridge}", check=True)
    found = failed(site, "web 10.78.0.200 --port 80", "the network is internal")
    advised(found, "attach the container to a network that is not internal")
    second = site.host.json("attach", "blue", "--netns", made.path)
    try:
        flows(site, f"web {second['ips'][0].partition('/')[0]}")
    finally:
        site.host.json("detach", "blue", "--netns", made.path)


def test_another_networks_address_is_reached_through_a_published_port(site, new_network, joined):
    network = new_network("--subnet", "10.77.0.0/24")
    joined("host1", network, "anchor")
    found = failed(site, "web 10.77.0.200 --port 80", "neither a published port")
    advised(found, "publish the container's port")
    joined("host1", network, "store", "--ip", "10.77.0.200", "--publish", "8092:80")
    with site.serving("store", "", 80):
        flows(site, "web 192.0.2.1 --port 8092")


def test_a_dhcp_servers_datagrams_pass_once_it_is_allowed(site, joined):
    made, trace = joined("host1", "blue", "dhcpd"), "dhcpd near --port 68 --udp"
    with site.serving("near", "udp", 68):
        remedy = advised(failed(site, trace, "DHCP server"), "attach it with --allow dhcp-server")
        attach_again(made, "blue", *remedy.split()[-2:])
        assert site.trace(trace)["verdict"].startswith("datagrams from dhcpd reach near")


def test_a_routers_packets_pass_once_it_is_allowed_to_forward(site, joined):
    made, trace = joined("host1", "blue", "router"), "web 198.51.100.7"
    script = (
        "router: sysctl -w net.ipv4.conf.all.arp_announce=2\n"  # or else its ARP requests are dropped first
    )
    script += "router: ip address add 198.51.100.7/32 dev lo\nhost1: ip route add 198.51.100.7 via {router}"
    with site.broken(Breakage(script, "host1: ip route del 198.51.100.7", "")):
        remedy = advised(failed(site, trace, "anti-spoofing"), "attach a router with --allow forwarding")
        attach_again(made, "blue", *remedy.split()[-2:])
        flows(site, trace)
