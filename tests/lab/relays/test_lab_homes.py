"""A lab's homes behave like real ones: the tests of hosts behind NAT would prove nothing otherwise."""

from contextlib import closing

import pytest

from meshctl.lab.cluster import Lab
from tests.lab.sites import sites
from tests.support.sockets import SILENCE_S, Server, ask, socket_in

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with sites(tmp_path_factory.mktemp("homes"), bare=True) as made:
        for host in made.hosts:
            made.stack.enter_context(closing(Server(host.ns, host.name)))
        yield made


def test_a_home_reaches_the_internet_from_its_public_address_and_nothing_gets_in(site):
    server, *hidden = site.hosts
    for host in hidden:
        assert ask(host.ns, server.address, 8000) == ("host1", site.public(host))
        for address in (host.address, site.public(host)):
            assert ask(server.ns, address, 8000, seconds=SILENCE_S) == "TimeoutError"


def test_two_homes_use_the_same_private_address(site):
    _, first, neighbour, far = site.hosts
    assert first.address == far.address
    assert ask(neighbour.ns, far.address, 8000) == ("host2", neighbour.address)
    assert [host.address for host in Lab.load(site.lab.dir).hosts] == [host.address for host in site.hosts]


def test_only_the_second_router_changes_source_ports(site):
    server, first, _, far = site.hosts

    def ports(host):
        with (
            socket_in(server.ns, server.address, "udp") as a,
            socket_in(server.ns, server.address, "udp") as b,
        ):
            with socket_in(host.ns, host.address, "udp") as sender:
                sender.bind(("", 5000))
                for listener in (a, b):
                    listener.bind(("", 0))
                    listener.settimeout(10)
                    sender.sendto(b"?", (server.address, listener.getsockname()[1]))
            return {listener.recvfrom(1)[1][1] for listener in (a, b)}

    assert ports(first) == {5000}
    assert ports(far) != {5000}


def test_a_new_public_address_a_cut_and_a_pulled_cable_take_effect(site):
    server, first, neighbour, far = site.hosts
    old = site.public(first)
    site.redial(first)
    assert ask(neighbour.ns, server.address, 8000) == ("host1", site.public(first)) != ("host1", old)
    for fault, target in (
        (site.cut(first, server), server),
        (site.cut(first, neighbour), neighbour),
        (site.unplugged(first), server),
    ):
        with fault:
            assert ask(first.ns, target.address, 8000, seconds=SILENCE_S) == "TimeoutError"
            assert ask(far.ns, server.address, 8000)[0] == "host1"
        assert ask(first.ns, target.address, 8000)[0] == target.name


def test_not_even_datagrams_leave_a_host_that_is_unplugged(site):
    server, *_, far = site.hosts
    with (
        socket_in(server.ns, server.address, "udp") as listener,
        socket_in(far.ns, far.address, "udp") as sender,
    ):
        listener.bind(("", 5001))
        listener.settimeout(10)
        sender.connect((server.address, 5001))
        sender.send(b"before")
        assert listener.recv(10) == b"before"
        with site.unplugged(far):
            sender.send(b"during")
        sender.send(b"after")
        assert listener.recv(10) == b"after"
