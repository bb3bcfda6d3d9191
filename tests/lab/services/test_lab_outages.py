"""Services while daemons stop, hosts are partitioned, roll back or leave."""

import threading
from collections import Counter
from contextlib import ExitStack, contextmanager

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.lab.labtools import lose_state
from tests.support.lab_services import PROTOCOLS, PUBLISHED, SPREAD_S, set_br_netfilter, site_in
from tests.support.sockets import ask, connect, exchange

pytestmark = pytest.mark.long

PAUSE_S = 0.005
NOTICED_S = 60.0  # until a host is seen as failed, or as alive again


@pytest.fixture
def site(lab3, new_network, attach):
    with site_in(lab3, attach) as made:
        yield made


@contextmanager
def no_request_is_lost(*ways):
    """Keep making requests on new connections, and on open ones that must keep their backends."""
    stop, results = threading.Event(), Counter()

    def run():
        while not stop.wait(PAUSE_S):
            results.update(ask(*way, protocol) for way in ways for protocol in PROTOCOLS)

    with ExitStack() as stack:
        kept = [stack.enter_context(connect(*way, protocol)) for way in ways for protocol in PROTOCOLS]
        before, thread = [exchange(each) for each in kept], threading.Thread(target=run)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
        assert [exchange(each) for each in kept] == before
    assert results
    assert [result for result in results if isinstance(result, str)] == []


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_no_request_is_lost_while_the_daemons_are_down_or_restart(lab3, site, new_network, attach, end):
    one, two, three = lab3.hosts
    set_br_netfilter(lab3, False)
    ways = [(lab3.lan, wires.address(three.number), 8080)]
    for flags, published in (((), PUBLISHED), (("--internal",), ()), (("-d", "bridge"), ())):
        network = new_network(*flags)
        site.backend(one if "bridge" in flags else two, network)
        ways.append((attach(one, network).ns, site.create(network, published=published)["ips"][0], 80))
    with no_request_is_lost(*ways):
        for host in lab3.hosts:
            getattr(host, end)()
        assert all(isinstance(ask(*way), tuple) for way in ways)
        for host in lab3.hosts:
            host.start()
        for host in lab3.hosts:
            host.wait_alive(3)
            host.wait_in_sync()


def test_a_host_that_lost_its_state_keeps_serving(lab3, site, overlay, attach):
    one, two, _ = lab3.hosts
    site.backend(one, overlay)
    caller, service = attach(two, overlay), site.create(overlay, published=PUBLISHED)
    with no_request_is_lost((caller.ns, service["ips"][0], 80), (lab3.lan, wires.address(two.number), 8080)):
        two.stop()
        lose_state(two)
        two.start()
        two.wait_network(overlay)
        site.spread(service)


def test_each_side_of_a_partition_uses_its_own_backends_and_one_of_two_creations_stays(
    lab3, site, overlay, attach
):
    one, _, three = lab3.hosts
    sides = {host: (attach(host, overlay), site.backend(host, overlay)) for host in (one, three)}
    service = site.create(overlay)
    wires.batch(lab3.lan, [f"link set p{three.number} nomaster"])
    try:
        for host, (caller, backend) in sides.items():
            wait_for(
                "the other side to fail", NOTICED_S,
                lambda h=host: "failed" in {each["state"] for each in h.get("services", "web")["backends"]},
            )  # fmt: skip
            host.wait_in_sync()
            assert {ask(caller.ns, service["ips"][0], 80) for _ in range(30)} == {(backend.name, caller.v4)}
            host.json("service", "create", overlay, "twin", "--select", "app=web", "--port", "80:8000")
    finally:
        wires.batch(lab3.lan, [f"link set p{three.number} master {wires.LAN_BRIDGE}"])
    for host in lab3.hosts:
        host.wait_alive(3)
    site.spread(service)
    address = one.get("services", "twin")["ips"][0]
    for caller, _ in sides.values():
        assert {ask(caller.ns, address, 80)[0] for _ in range(60)} == {
            each.name for _, each in sides.values()
        }
    one.json("service", "rm", "twin")


def test_a_host_that_leaves_keeps_nothing_of_the_services(tmp_path):
    lab = Lab.up(2, tmp_path / "lab")
    try:
        one, two = lab.hosts
        for name, flags, publish in (("blue", (), ("--publish", "8080:80")), ("closed", ("--internal",), ())):
            one.json("network", "create", name, *flags)
            one.json("service", "create", name, "web", "--port", "80", *publish)
        state = ("sh", "-c", "nft list tables; ip rule; ip -o link")
        words = ("meshd_services", "iif mo", ": mv")
        wait_for("the services", SPREAD_S, lambda: all(word in two.run(*state).stdout for word in words))
        two.json("leave")
        wait_for("the daemon to end", SPREAD_S, lambda: not two.alive)
        assert [word for word in words if word in two.run(*state).stdout] == []
    finally:
        lab.down()
