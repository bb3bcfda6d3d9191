"""Clients whose source port is the gossip or VXLAN port get their replies on every kind of path."""

import select
import socket
import struct
from contextlib import closing

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from tests.lab.labtools import long_except, released_package
from tests.support.lab_services import SPREAD_S, set_br_netfilter, site_in
from tests.support.safety import promise
from tests.support.sockets import ANSWER_S, SILENCE_S, Server, ask, connect, exchange, socket_in

PORTS = (("tcp", 7947), ("udp", 7947), ("udp", 4789))
KINDS = {"plain": (), "br_netfilter": (), "host access": ("--host-access",), "encrypted": ("--encrypted",)}


def call_from(port, *path):
    """Return the answer or the error's name. The connection ends with a reset, which frees the port at once."""
    try:
        with connect(*path, source=("", port)) as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            return exchange(connection)
    except OSError as error:
        return type(error).__name__


@pytest.mark.parametrize("kind", long_except(KINDS, "plain"))
def test_clients_with_meshds_ports_as_source_get_replies(lab2, new_network, attach, kind):
    one, two = lab2.hosts
    set_br_netfilter(lab2, kind == "br_netfilter")
    if kind == "encrypted":
        lab2.provide_wireguard(one, two)
    network = new_network("--ipv6", *KINDS[kind])
    with site_in(lab2, attach) as site, closing(Server(two.ns, "host")), closing(Server(lab2.lan, "outside")):
        web = site.backend(two, network, "--publish", "9080:8000", "--publish", "9080:8000/udp")
        far = attach(one, network)
        site.create(network, published=["8080:80", "8080:80/udp"])
        wait_for("the overlay", SPREAD_S, lambda: ask(far.ns, web.v4, 8000, seconds=1)[0] == web.name)
        paths = []
        for version, own in ((4, web.v4), (6, web.v6)):
            entry_host, home, outside = (
                wires.address(each, version) for each in (1, 2, wires.GATEWAY_NUMBER)
            )
            paths += [(ns, home, port) for ns in (lab2.lan, far.ns) for port in (8000, 8080, 9080)]
            paths += [(lab2.lan, entry_host, 8080), (far.ns, own, 8000), (far.ns, outside, 8000)]
        answers = {
            (*path, protocol, port): call_from(port, *path, protocol)
            for path in paths
            for protocol, port in PORTS
        }
        assert {call: error for call, error in answers.items() if isinstance(error, str)} == {}
        with promise("containers cannot reach a member's gossip port"):
            for host in (1, 2):
                assert (
                    ask(far.ns, wires.address(host), 7947, source=("", 7947), seconds=0.3) == "TimeoutError"
                )


@pytest.mark.long
def test_no_reply_reaches_the_sockets_of_a_member_with_an_earlier_release(lab2, new_network, attach):
    """0.2.1807 keeps a container's source port, so its containers can open connections from meshd's ports."""
    one, two = lab2.hosts
    network = new_network()
    web, accomplice = attach(two, network, "--publish", "9080:8000/udp"), attach(one, network)
    with released_package(lab2, "0.2.1807") as old, socket_in(web.ns, web.v4, "udp") as server:
        server.settimeout(ANSWER_S)
        server.bind(("", 8000))

        def restart(host, package):
            host.stop()
            host.start(package)
            host.wait_in_sync()

        def is_answered(ns, port):
            with connect(ns, two.address, 9080, "udp", source=("", port)) as client:
                client.send(b"?")
                _, peer = server.recvfrom(9)
                assert peer[1] == port
                server.sendto(b"!", peer)
                return bool(select.select([client], [], [], SILENCE_S)[0])

        try:
            restart(one, old)
            assert is_answered(accomplice.ns, 4790)
            with promise("no reply reaches a member's gossip or VXLAN port"):
                assert [is_answered(accomplice.ns, port) for port in (4789, 7947)] == [False, False]
        finally:
            restart(one, None)
