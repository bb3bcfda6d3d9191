"""Domain rules for the containers of a Docker with default settings."""

import contextlib
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest

from meshctl.namespaces.netns import call_in_namespace
from tests.lab import dnssite
from tests.lab.dnssite import FIRST, SECOND
from tests.lab.outsidesite import PORT, PUBLIC, PUBLIC6, outside_of
from tests.real.rigs.realdocker import IMAGE, Engine
from tests.support.safety import promise
from tests.support.sockets import ANSWER_S, SILENCE_S

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

STUB = "127.0.0.53"
WORKER = ("--label", "meshd.label.app=worker")


@pytest.fixture(scope="module")
def world(lab, tmp_path_factory):
    host = lab.hosts[0]
    engine = Engine(host, tmp_path_factory.mktemp("docker") / host.name)
    with contextlib.ExitStack() as stack:
        stack.callback(engine.down)
        zone = stack.enter_context(outside_of(lab))
        stack.enter_context(dnssite.Site().serving(host.ns, STUB))
        zone.update(
            {"api.example.com": "edge.cdn.test", "edge.cdn.test": [PUBLIC[0]], "other.test": [PUBLIC[1]]}
        )
        engine.up()
        host.json("network", "create", "blue", "--ipv6")
        engine.join("blue")
        host.json("policy", "allow", "blue", "--from", "app=worker", "--to", "domain:*.example.com")
        host.json("policy", "isolate", "blue", "--egress")
        stack.enter_context(engine.names_are_read())
        host.stop()
        host.start()
        yield SimpleNamespace(engine=engine, host=host, zone=zone)


@pytest.fixture
def worker(world):
    """Return a function that starts a container, and returns a function that opens sockets in it."""

    def start(resolver, *flags):
        assert world.host.run("sh", "-c", f"echo nameserver {resolver} >/etc/resolv.conf").returncode == 0
        world.engine.run("worker", "blue", *WORKER, *flags)
        pid = world.engine.well("inspect", "-f", "{{.State.Pid}}", "worker")
        netns = os.open(f"/proc/{pid}/ns/net", os.O_RDONLY)
        stack.callback(os.close, netns)
        return lambda *kind: stack.enter_context(
            call_in_namespace(netns, "worker", partial(socket.socket, *kind))
        )

    with contextlib.ExitStack() as stack:
        stack.callback(world.engine.docker, "rm", "-f", "worker")
        yield start


def look_up(open_socket, name, kind="A", transport=socket.SOCK_DGRAM):
    sock = open_socket(socket.AF_INET, transport)
    sock.settimeout(2 * ANSWER_S)
    sock.connect(("127.0.0.11", 53))
    return dnssite.look_up(sock, name, kind)


def first_packet_passes(world, open_socket, ip, seconds=ANSWER_S):
    return world.zone.gets_datagram(open_socket(dnssite.family_of(ip), socket.SOCK_DGRAM), ip, seconds)


@pytest.mark.parametrize(
    ("resolver", "flags"), [(FIRST, ()), (STUB, ()), (FIRST, ("--dns", SECOND))], ids=str
)
@pytest.mark.every_docker
def test_a_lookup_through_the_proxy_opens_its_addresses(world, worker, resolver, flags):
    open_socket = worker(resolver, *flags)
    for number, transport in ((2, socket.SOCK_DGRAM), (3, socket.SOCK_STREAM)):
        world.zone[f"n{number}.example.com"] = [PUBLIC[number], PUBLIC6[number]]
        for kind, ip in (("A", PUBLIC[number]), ("AAAA", PUBLIC6[number])):
            with promise("only an allowed domain's addresses are reached"):
                assert not first_packet_passes(world, open_socket, ip, SILENCE_S)
            assert look_up(open_socket, f"n{number}.example.com", kind, transport) == [ip]
            assert first_packet_passes(world, open_socket, ip)
    look_up(open_socket, "other.test")
    with promise("only an allowed domain's addresses are reached"):
        assert not first_packet_passes(world, open_socket, PUBLIC[1], SILENCE_S)


@pytest.mark.every_docker
def test_a_containers_first_action_may_be_a_call_to_the_domain(world):
    assert world.host.run("sh", "-c", f"echo nameserver {FIRST} >/etc/resolv.conf").returncode == 0
    call = ("sh", "-c", f"(echo; sleep 3) | nc -w 10 api.example.com {PORT}")
    assert world.engine.well("run", "--rm", "--network", "blue", *WORKER, IMAGE, *call).startswith("outside")


def test_a_reply_that_the_container_writes_itself_opens_nothing(world, worker):
    open_socket = worker(FIRST, "--dns", "127.0.0.99")
    own = open_socket(socket.AF_INET, socket.SOCK_DGRAM)
    own.bind(("127.0.0.99", 53))
    own.settimeout(2 * ANSWER_S)
    with ThreadPoolExecutor() as pool:
        found = pool.submit(look_up, open_socket, "api.example.com")
        query, docker = own.recvfrom(512)
        own.sendto(*world.zone.replies("", query), docker)
        assert PUBLIC[0] in found.result()
    with promise("only an allowed domain's addresses are reached"):
        assert not first_packet_passes(world, open_socket, PUBLIC[0], SILENCE_S)
