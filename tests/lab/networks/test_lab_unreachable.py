"""No packet for an encrypted network leaves by the default route of a host that has no route into it."""

from contextlib import closing, suppress
from itertools import product

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from meshctl.lab.ping import ping
from meshd.core.plan.names import NAME_SERVERS
from meshd.core.plan.reserved_numbers import UNREACHABLE_METRICS
from meshd.features.networks.unreachable import FILE
from tests.lab.capture import Capture
from tests.support.advice import NOTICED_S
from tests.support.safety import promise
from tests.support.sockets import Server, answers, resolves, socket_in

SUBNETS = {"10.77.0.0/24", "fd77::/64"}
VAULT = ("--encrypted", *(f"--subnet={subnet}" for subnet in sorted(SUBNETS)))
ROUTERS = [wires.address(wires.GATEWAY_NUMBER, family) for family in (4, 6)]
OUTSIDE = ("198.51.100.7", "2001:db8:ffff::7")


@pytest.fixture(scope="module", autouse=True)
def _wireguard(lab2):
    lab2.provide_wireguard(*lab2.hosts)


def unreachable(host):
    listings = (
        wires.ip("-n", host.ns, family, "route", "show", "proto", "kernel") for family in ("-4", "-6")
    )
    return {
        line.split()[1] for text in listings for line in text.splitlines() if line.startswith("unreachable")
    }


def wait_unreachable(host, subnets):
    wait_for(f"the unreachable routes are {subnets}", NOTICED_S, lambda: unreachable(host) == subnets)


def test_no_datagram_for_an_encrypted_network_follows_the_default_route(lab2, new_network, attach, tmp_path):
    one, two = lab2.hosts
    vault = new_network(*VAULT)
    logs, job = attach(one, vault), attach(two, new_network("--ipv6"))
    two.wait_in_sync()
    for ns, router in product((two.ns, job.ns), ROUTERS):  # so that no datagram waits for its next hop
        wait_for("the router answers", NOTICED_S, lambda ns=ns, router=router: ping(ns, router).received > 0)

    def nothing_leaks():
        for ns in (two.ns, job.ns):
            with Capture(lab2.lan, "p2", "udp port 514", tmp_path / "wire") as capture:
                for ip in (*logs.ips, *OUTSIDE):
                    with socket_in(ns, ip, "udp") as sock, suppress(OSError):
                        sock.sendto(f"<{ip}>".encode(), (ip, 514))
            wire = b"".join(capture.frames())
            with promise("no packet for an encrypted network leaves in clear text"):
                assert [ip for ip in logs.ips if f"<{ip}>".encode() in wire] == []
            assert all(f"<{ip}>".encode() in wire for ip in OUTSIDE)

    nothing_leaks()

    two.json("attach", vault, "--host")
    with closing(Server(logs.ns, "logs")):
        wait_for(
            "the attached host gets answers", 60, lambda: all(answers(two.ns, ip, 8000) for ip in logs.ips)
        )
    two.json("detach", vault, "--host")
    two.wait_in_sync()
    nothing_leaks()

    two.stop()
    try:
        nothing_leaks()
    finally:
        two.start()


@pytest.mark.long
def test_routes_follow_the_network_and_are_no_conflict_for_its_successor(lab2, new_network):
    one, two = lab2.hosts
    vault = new_network(*VAULT)
    wait_unreachable(two, SUBNETS)
    one.json("network", "update", vault, "--add-subnet=10.78.0.0/24", "--add-subnet=fd78::/64")
    wait_unreachable(two, {*SUBNETS, "10.78.0.0/24", "fd78::/64"})
    assert not [each for each in two.get("doctor") if "10.77." in each["detail"] and each["state"] != "ok"]
    one.json("network", "rm", vault)
    new_network(*VAULT[1:])
    wait_unreachable(two, set())
    wait_for("the file is deleted", NOTICED_S, lambda: not (two.dir / "state" / FILE).exists())


@pytest.mark.long
def test_internal_network_keeps_its_names_and_services(lab2, new_network, attach):
    one, two = lab2.hosts
    vault = new_network(*VAULT, "--internal")
    web, client = attach(one, vault, "--name", "web", "--label=app=web"), attach(two, vault)
    service = one.json(
        "service", "create", vault, "shop", "--port=80:8000", "--check=tcp", "--select=app=web"
    )
    assert unreachable(two) == SUBNETS
    for server in NAME_SERVERS:
        wait_for("the name resolves", NOTICED_S, lambda server=server: resolves(client.ns, server))
    with closing(Server(web.ns, "web")):
        for ip in service["ips"]:
            wait_for("the service answers", 60, lambda ip=ip: answers(client.ns, ip, 80))


@pytest.mark.long
def test_trace_advises_an_attach_and_not_the_deletion_of_the_route(lab2, new_network, attach):
    two = lab2.hosts[1]
    vault = new_network(*VAULT)
    job = attach(two, new_network())
    wait_unreachable(two, SUBNETS)
    said = two.meshctl("trace", job.name, "10.77.0.99").stdout
    assert "10.77.0.0/24 belongs to an encrypted network" in said
    assert "attach the sender to that network" in said
    assert "route del" not in said

    two.json("attach", vault, "--netns", job.path)
    try:
        assert "encrypted network" not in two.meshctl("trace", job.name, "10.77.0.99").stdout
    finally:
        two.json("detach", vault, "--netns", job.path)


@pytest.mark.long
def test_routes_are_repaired_and_deleted_at_leave_but_another_clusters_stay(lab2, new_network):
    two = lab2.hosts[1]
    new_network(*VAULT)
    wait_unreachable(two, SUBNETS)
    for family in ("-4", "-6"):
        wires.ip("-n", two.ns, family, "route", "flush", "type", "unreachable")
    wait_unreachable(two, SUBNETS)

    theirs = f"route add unreachable 10.99.0.0/24 proto kernel metric {UNREACHABLE_METRICS[8472]}"
    wires.batch(two.ns, [theirs])
    two.wait_in_sync()
    assert (two.dir / "state" / FILE).exists()
    two.json("leave", "--yes")
    wait_for("the daemon exits", NOTICED_S, lambda: not two.alive)
    assert unreachable(two) == {"10.99.0.0/24"}
    assert not (two.dir / "state" / FILE).exists()
