"""The daemon deletes the tracked connections of vanished peers, and keeps idle ones on every kind of path."""

import socket
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from meshd.features.policy.enforce.connections import existing_ports
from meshd.system.kernel.host import brnetfilter
from tests.lab.podtools import NODE_PORT, own_ips, pod_network
from tests.lab.podtools import PORT as POD_PORT
from tests.support import tracked
from tests.support.lab_services import SPREAD_S, set_br_netfilter, site_in
from tests.support.laptop import laptop_on
from tests.support.policy_bridge import TCP_REPAIR
from tests.support.sockets import Server, answers, both_ends, connect, entered, exchange, listen

CLEANED_S = 90
VANISHING_PORT = 81
FORWARDED_TO_VIP = """table ip theirs {
    chain forwarded { type nat hook prerouting priority dstnat; tcp dport 9000 dnat to 10.70.0.240:8000; }
}"""


def clean_up_after_an_hour(host):
    """Age the entries, and restart the daemon, which then cleans up."""
    host.stop()
    tracked.age(host.ns, 3600)
    host.start()


def assert_clean_up_keeps(connections, host, port):
    """Check that a clean-up deletes only the entry that is made up here for the bridge port ``port``."""
    for each in connections:
        exchange(each)
    with entered(host.ns):
        ports = tuple(existing_ports())  # without those of earlier tests
    alive = {each for each in tracked.entries(host.ns) if each.key.startswith(ports)}
    assert alive
    tracked.prefill(host.ns, "open_in4", port, 1)
    (dead,) = (each for each in tracked.entries(host.ns).keys() - alive if each.key.startswith(ports))
    clean_up_after_an_hour(host)
    wait_for("the clean-up", CLEANED_S, lambda: dead not in tracked.entries(host.ns))
    assert tracked.entries(host.ns).keys() >= alive
    for each in connections:
        exchange(each)


def vanish(stack, lab, listener, address, port):
    """Open a connection from outside, whose client never acknowledges the server's last message."""
    client, server = both_ends(stack, listener, lab.lan, address, port)
    rule = f"ipproto tcp sport {client.getsockname()[1]} blackhole"
    with entered(lab.lan):
        subprocess.run(["ip", "-6" if ":" in address else "-4", "rule", "add", *rule.split()], check=True)
    for each in (client, server):
        if each is server:
            server.send(b"last")
        each.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)  # closes without a packet
        each.close()


def conntrack_has_vanished_clients(host):
    with entered(host.ns):
        return f" sport={VANISHING_PORT} " in Path("/proc/thread-self/net/nf_conntrack").read_text()


@pytest.mark.parametrize(
    ("netfilter", "flags"),
    [
        pytest.param(False, (), id="plain", marks=pytest.mark.guest),
        pytest.param(True, (), id="br_netfilter", marks=pytest.mark.long),
        pytest.param(False, ("--host-access",), id="host access", marks=pytest.mark.long),
        pytest.param(True, ("--host-access",), id="both", marks=pytest.mark.long),
    ],
)
def test_dead_connections_are_deleted_and_idle_ones_keep_working(lab2, new_network, attach, netfilter, flags):
    one, two = lab2.hosts
    set_br_netfilter(lab2, netfilter)
    wires.set_sysctls(two.ns, {"netfilter/nf_conntrack_tcp_timeout_unacknowledged": "2"})
    network = new_network("--ipv6", *flags)
    with site_in(lab2, attach) as site, ExitStack() as stack:
        web = site.backend(two, network, "--publish", "9080:8000", "--publish", f"9081:{VANISHING_PORT}")
        near, far, gone = (attach(host, network) for host in (two, one, one))
        lan_address = wires.address(200)
        service = site.create(
            network,
            ports=["80:8000", str(VANISHING_PORT)],
            published=["8080:80", "8081:81"],
            lan_addresses=[lan_address],
        )
        two.json(
            "policy", "allow", network, "--from", "*", "--to", web.name, "--port", "8000", "--port", "81"
        )
        two.json("policy", "isolate", network, "--select", web.name)
        two.stop()
        two.start()  # copies the timeout at once
        listener = stack.enter_context(listen(web.ns, VANISHING_PORT))
        stack.enter_context(closing(Server(one.ns, "outside")))
        wait_for("the LAN address", SPREAD_S, lambda: answers(lab2.lan, lan_address, 8080))
        paths = [(ns, lan_address, 8080) for ns in (lab2.lan, near.ns, far.ns)]
        for version, own, shared in zip((4, 6), (web.v4, web.v6), service["ips"], strict=True):
            entry_host, home = (wires.address(number, version) for number in (1, 2))
            paths += [(lab2.lan, entry_host, 8080), (lab2.lan, home, 8080), (lab2.lan, home, 9080)]
            paths += [(each.ns, own, 8000) for each in (near, far, two)]
            paths += [(each.ns, shared, 80) for each in (near, far, web)]
            paths += [(each.ns, home, port) for each in (near, far, web, two) for port in (8080, 9080)]
            paths += [(web.ns, entry_host, 8000)]
            vanish(stack, lab2, listener, home, 9081)
            vanish(stack, lab2, listener, entry_host, 8081)
        idle = [stack.enter_context(connect(*path)) for path in paths]
        for each in idle:
            exchange(each)
        both_ends(stack, listener, gone.ns, web.v6, VANISHING_PORT)
        one.json("detach", network, "--netns", gone.path)
        wait_for("conntrack to forget", SPREAD_S * 2, lambda: not conntrack_has_vanished_clients(two))

        def listed_as_open():
            return sum(each["open"] for each in two.get("flows")["flows"] if each["port"] == "81/tcp")

        def dead():
            return {each for each in tracked.entries(two.ns) if VANISHING_PORT in tracked.ports_of(each)}

        assert listed_as_open() >= 4
        with entered(two.ns):
            ports = tuple(existing_ports())  # without those of earlier tests
        alive = {each for each in tracked.entries(two.ns) if each.key.startswith(ports)} - dead()
        clean_up_after_an_hour(two)
        wait_for("the clean-up", CLEANED_S, lambda: not dead())
        assert listed_as_open() == 0
        assert tracked.entries(two.ns).keys() >= alive
        for each in idle:
            exchange(each)


def test_idle_connections_of_virtual_and_link_local_addresses_are_kept(lab2, new_network, attach):
    host = lab2.hosts[0]
    set_br_netfilter(lab2, False)
    vips = ("10.70.0.240", "fd70::f0")
    subnets = ("--subnet", "10.70.0.0/24", "--subnet", "fd70::/64")
    network = new_network("-d", "bridge", *subnets, "--opt", f"vip={','.join(vips)}")
    db, app = attach(host, network), attach(host, network)
    wires.ip("-n", db.ns, "address", "add", f"{vips[0]}/24", "dev", "eth0")
    for address in (vips[1], "fe80::db"):
        wires.ip("-n", db.ns, "address", "add", f"{address}/64", "dev", "eth0", "nodad")
    host.json("policy", "isolate", network, "--select", app.name)
    host.run("nft", FORWARDED_TO_VIP)
    with ExitStack() as stack:
        stack.callback(host.run, "nft", "delete table ip theirs")
        stack.enter_context(closing(Server(db.ns, "db")))
        paths = [*((app.ns, vip, 8000) for vip in vips), (lab2.lan, wires.address(1), 9000)]
        idle = [stack.enter_context(connect(*path)) for path in paths]
        with entered(app.ns):
            idle.append(stack.enter_context(socket.create_connection(("fe80::db%eth0", 8000), CLEANED_S)))
        assert_clean_up_keeps(idle, host, db.port)
        callees = [each["to"] for each in host.get("flows", network=network)["flows"]]
        assert {each["kind"] for each in callees if each["name"] in vips} == {"endpoint"}


@pytest.mark.long
@pytest.mark.parametrize("gateway", [0, 1], ids=["same host", "other host"])
def test_idle_connections_of_a_wireguard_client_are_kept(lab2, new_network, attach, gateway):
    host = lab2.hosts[0]
    set_br_netfilter(lab2, False)
    network = new_network("--ipv6")
    lab2.hosts[gateway].wait_network(network)
    with laptop_on(lab2.id, lab2.dir.parent) as laptop, site_in(lab2, attach) as site, ExitStack() as stack:
        web = site.backend(host, network)
        service = site.create(network, ports=["80:8000"])
        laptop.up(lab2.hosts[gateway].meshctl("client", "add", network, "laptop").stdout)
        stack.callback(lab2.hosts[gateway].json, "client", "rm", network, "laptop")
        stack.enter_context(closing(Server(laptop.ns, "laptop")))
        laptop.reaches(*web.ips)
        host.json("policy", "allow", network, "--from", "*", "--to", "*", "--port", "8000")
        host.json("policy", "isolate", network, "--select", "*")
        (client,) = lab2.hosts[gateway].get("clients")
        paths = [(laptop.ns, ip, 8000) for ip in web.ips]
        paths += [(laptop.ns, ip, 80) for ip in service["ips"]]
        paths += [(web.ns, ip, 8000) for ip in client["ips"]]
        assert_clean_up_keeps([stack.enter_context(connect(*path)) for path in paths], host, web.port)


@pytest.mark.long
def test_idle_connections_of_a_pod_are_kept(lab3):
    one, two, _ = lab3.hosts
    pods = pod_network(lab3, {"near": two, "far": two, "client": one})
    pod = pods["far"]
    two.json("policy", "allow", "pods", "--from", "*", "--to", "*")
    for peer in ("host", "0.0.0.0/0", "::/0"):
        two.json("policy", "allow", "pods", "--from", peer, "--to", "*")
    two.json("policy", "isolate", "pods", "--select", "*")
    callers = [each.ns for each in (*pods.values(), *lab3.hosts)]
    paths = [(ns, ip, POD_PORT) for ns in callers for ip in pod.ips]
    paths += [(pod.ns, ip, 8000) for host in lab3.hosts for ip in own_ips(host)]
    paths += [(lab3.lan, host.address, NODE_PORT) for host in lab3.hosts]
    if brnetfilter.is_loaded():
        paths += [(ns, ip, POD_PORT) for ns in callers for ip in pod.service_ips]
    with ExitStack() as stack:
        stack.enter_context(closing(Server(pod.ns, "pod", POD_PORT)))
        for host in lab3.hosts:
            stack.enter_context(closing(Server(host.ns, "node")))
        (port,) = (f"mh{each['id'][:8]}" for each in two.get("endpoints") if each["name"] == "far.shop.pod")
        assert_clean_up_keeps([stack.enter_context(connect(*path)) for path in paths], two, port)
