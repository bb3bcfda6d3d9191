"""What a network or an endpoint allows its containers to send beyond their own packets works across hosts."""

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshd.core.plan import names
from tests.lab.labtools import Attach, Attached, NewNetwork
from tests.support.published import LAN_V4, NOTHING, SERVER, V4, asked, served, server_in
from tests.support.safety import promise
from tests.support.sockets import ANSWER_S, SILENCE_S, connect, socket_in

pytestmark = pytest.mark.long

BEHIND = "198.51.100"
ADVERTISE = """
import socket, struct
sock = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, socket.if_nametoindex("eth0"))
sock.sendto(struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, 1800, 0, 0), ("ff02::1", 0))
"""
"""A router advertisement (RFC 4861, 4.2): a default route for half an hour."""

ANSWER = """
import socket, sys
sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
sock.bind(("", 67))
if sys.argv[1:]:
    sock.sendto(b"offer", (sys.argv[1], 67))
else:
    sock.settimeout(SECONDS)
    print("ready", flush=True)
    try:
        print(sock.recv(100).decode())
    except TimeoutError:
        print("nothing")
"""
"""A DHCP server's answer to a relay, and the relay."""


def python(one: Attached, code: str, *args: str) -> list[str]:
    return ["ip", "netns", "exec", one.ns, sys.executable, "-c", code, *args]


@contextlib.contextmanager
def behind(router: Attached) -> Iterator[Attached]:
    """Have a machine behind a container that forwards for it."""
    ns = f"{router.host.ns}-behind"
    wires.ip("netns", "add", ns)
    try:
        wires.batch(router.ns, [f"link add in0 type veth peer name eth0 netns {ns}", "link set in0 up",
                                 f"addr add {BEHIND}.1/24 dev in0"])  # fmt: skip
        wires.batch(ns, ["link set lo up", "link set eth0 up", f"addr add {BEHIND}.2/24 dev eth0",
                          f"route add default via {BEHIND}.1"])  # fmt: skip
        wires.set_sysctls(router.ns, {"ipv4/ip_forward": "1"})
        yield Attached(router.host, ns, router.endpoint)
        wires.ip(
            "-n", router.ns, "link", "del", "in0"
        )  # with its namespace alone it would go some time later
    finally:
        wires.ip("netns", "del", ns)


def forwards(router: Attached, client: Attached, seconds: float = 15.0) -> str:
    """Ask somebody behind a container that forwards for him; return who he says is asking."""
    wires.ip("-n", client.ns, "route", "replace", f"{BEHIND}.0/24", "via", router.v4)
    with behind(router) as machine, served(machine):
        return asked(client.ns, ("tcp", f"{BEHIND}.2", 80), seconds=seconds)[0]


def hears_of_a_router(router: Attached, client: Attached, code: str = ADVERTISE) -> bool:
    """Say whether a client takes a router for its way out; a second one, which may speak, comes after the first."""
    subprocess.run(python(router, code), check=True)
    routes = json.loads(wires.ip("-n", client.ns, "-6", "-j", "route", "show", "default"))
    return any(route.get("protocol") == "ra" for route in routes)


def is_answered(server: Attached, relay: Attached, seconds: float = 15.0) -> bool:
    """Say whether a DHCP server's answer gets to a relay."""
    command = python(relay, ANSWER.replace("SECONDS", str(seconds)))
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as waiting:
        assert waiting.stdout is not None
        assert waiting.stdout.readline() == "ready\n"
        subprocess.run(python(server, ANSWER, relay.v4), check=True)
        return waiting.stdout.readline() == "offer\n"


def test_a_network_s_containers_do_across_hosts_what_it_allows_and_others_do_not(
    lab2: Lab, attach: Attach, new_network: NewNetwork
) -> None:
    here, there = lab2.hosts
    words = "forwarding,router-advertisements,dhcp-server"
    open_, closed = new_network("--ipv6", "--opt", f"allow={words}"), new_network("--ipv6", "--broadcast")
    one, other = attach(here, open_), attach(there, open_)
    mute, deaf = attach(here, closed), attach(there, closed)
    for host in (here, there):
        host.wait_rows(one.mac, other.mac, mute.mac, deaf.mac)
    assert forwards(one, other) == other.v4
    assert is_answered(one, other)
    wait_for("the client hears of the router", 25, lambda: hears_of_a_router(one, other))
    with promise("an endpoint sends only what it is allowed to"):
        assert forwards(mute, deaf, seconds=1.0) in NOTHING
        assert not is_answered(mute, deaf, seconds=1.0)
        assert not hears_of_a_router(mute, deaf)
    assert there.get("networks", open_)["options"] == {"allow": words}


def test_what_one_container_is_allowed_its_neighbours_are_not_and_it_outlasts_a_restart(
    lab2: Lab, attach: Attach, new_network: NewNetwork
) -> None:
    here, there = lab2.hosts
    network = new_network("--ipv6", "--broadcast")
    gateway = attach(here, network, "--allow", "forwarding", "--allow", "router-advertisements,dhcp-server")
    neighbour, client = attach(here, network), attach(there, network)
    for host in (here, there):
        host.wait_rows(gateway.mac, neighbour.mac, client.mac)
    for _ in range(2):
        with promise("an endpoint sends only what it is allowed to"):
            assert forwards(neighbour, client, seconds=1.0) in NOTHING
            assert not is_answered(neighbour, client, seconds=1.0)
            assert not hears_of_a_router(neighbour, client)
        assert forwards(gateway, client) == client.v4
        assert is_answered(gateway, client)
        here.kill()
        here.start()
        here.wait_in_sync()
    wait_for("the client hears of the router", 25, lambda: hears_of_a_router(gateway, client))


def test_what_a_container_forwards_goes_outside_as_its_host(
    lab2: Lab, attach: Attach, new_network: NewNetwork
) -> None:
    host = lab2.hosts[0]
    router = attach(host, new_network("-d", "bridge"), "--allow", "forwarding")
    with behind(router) as machine, server_in(lab2.lan, SERVER):
        assert asked(machine.ns, ("tcp", LAN_V4, 80), seconds=1.0)[0] in NOTHING, "the host knows no way back"
        host.run("ip", "route", "add", f"{BEHIND}.0/24", "via", router.v4)
        assert asked(machine.ns, ("tcp", LAN_V4, 80)) == [V4]


@pytest.mark.parametrize("allowed", [False, True])
def test_attached_host_answers_dhcp_and_advertises_only_if_the_network_allows_it(
    lab2, attach, new_network, stack, allowed
):
    here, there = lab2.hosts
    network = new_network(
        "--ipv6", "--opt=allow=router-advertisements,dhcp-server" if allowed else "--broadcast"
    )
    clients = [attach(host, network) for host in lab2.hosts]
    server = Attached(here, here.ns, here.json("attach", network, "--host"))
    stack.callback(here.json, "detach", network, "--host")
    there.wait_rows(server.mac)
    advertise = ADVERTISE.replace("eth0", server.endpoint["ifname"])

    def is_delivered(client, ip, source_port, port):
        with socket_in(client.ns, ip, "udp") as listener:
            listener.bind((ip, port))
            listener.settimeout(ANSWER_S if allowed or port == 9 else SILENCE_S)
            source = ("::" if ":" in ip else "", source_port)
            with (
                connect(here.ns, ip, port, "udp", source=source) as sender,
                contextlib.suppress(TimeoutError),
            ):
                sender.send(bytes(300))
                return bool(listener.recv(1))
        return False

    for client in clients:
        assert all(is_delivered(client, ip, 67, 9) for ip in client.ips), "other datagrams pass"
        if allowed:
            wait_for("the advertisement", 25, lambda to=client: hears_of_a_router(server, to, advertise))
        with promise("a host sends only what the network allows"):
            assert is_delivered(client, client.v4, 67, 68) == allowed
            assert is_delivered(client, client.v6, 547, 546) == allowed
            assert hears_of_a_router(server, client, advertise) == allowed
    bridge = names.BRIDGE + clients[0].devices
    wires.ip("-n", here.ns, "route", "add", clients[0].v4, "dev", bridge)
    assert is_delivered(clients[0], clients[0].v4, 67, 9)
    with promise("nor does it as the gateway"):
        assert is_delivered(clients[0], clients[0].v4, 67, 68) == allowed
        assert hears_of_a_router(server, clients[0], ADVERTISE.replace("eth0", bridge)) == allowed
