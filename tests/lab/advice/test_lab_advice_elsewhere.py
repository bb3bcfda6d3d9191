"""The advice of a trace that runs on the server's host leads to the cause."""

import pytest

from meshctl.lab.host import wait_for
from tests.lab.advice.breakages import DROP_ALL, PORT, TRACE_THERE, Breakage, nft
from tests.lab.advice.site import Site, advised

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def site(lab3):
    made = Site(lab3)
    with made.serving("db", "", 80):
        wait_for("the path works", 60, lambda: made.flows(PORT))
        yield made


def test_a_service_is_proved_on_the_clients_host(site):
    site.run("host2: meshctl service create blue db --port 80", check=True)
    try:
        wait_for("the service works", 30, lambda: "reaches service" in site.trace(PORT)["verdict"])
        with site.broken(nft("web", "inet", "output", "tcp dport 80 drop", "")):
            remedy = advised(site.trace("web db", "host2"), "for a proof, as root on host1")
            site.look(remedy, "host1", TRACE_THERE, "wrong: .*tcp dport 80 drop")
        site.look(remedy, "host1", TRACE_THERE, "web reaches service db")
    finally:
        site.run("host2: meshctl service rm db", check=True)


def test_a_tc_filter_on_the_servers_port_is_named(site):
    script = "host2: tc qdisc replace dev {db_port} clsact\nhost2: tc filter add dev {db_port} " + DROP_ALL
    with site.broken(Breakage(script, "host2: tc qdisc del dev {db_port} clsact", "")):
        found = site.trace("web {db} --port 80", "host2")
        assert "suspected: a tc filter on host2" in found["verdict"], found
        remedy = advised(found["steps"][-1], "for a proof, as root on host1")
        there = site.trace(remedy.partition("meshctl trace ")[2])
        assert "traffic control (tc) on host2" in there["verdict"], there
        site.run(there["remedy"].removeprefix("on "), check=True)
        assert site.flows(PORT)


def test_a_host_whose_address_is_taken_suspects_itself(site):
    address = site.lab.host("host2").address
    entries = [
        f"{host}: ip neigh replace {address} lladdr {{lan_mac}} dev eth0 nud reachable"
        for host in ("host1", "host3")
    ]
    # An ARP packet from host2 would win its address back, so host2 must neither ask nor answer.
    peers = [site.lab.host(name).address for name in ("host1", "host3")]
    silent = [f"host2: ip neigh change {peer} dev eth0 nud permanent" for peer in peers]
    silent.append("host2: sysctl -q net.ipv4.conf.eth0.arp_ignore=8")
    take = [*silent, f"lan: ip address add {address}/32 dev br0", *entries]
    undo = [
        "host2: sysctl -q net.ipv4.conf.eth0.arp_ignore=0",
        *(f"host2: ip neigh del {peer} dev eth0" for peer in peers),
        f"lan: ip address del {address}/32 dev br0",
        "host1: ip neigh flush dev eth0",
        "host3: ip neigh flush dev eth0",
    ]
    with site.broken(Breakage("\n".join(take), "\n".join(undo), "")):
        found = site.trace("web {db}", "host2")
        assert "the fault is probably on host2" in found["verdict"], found
        remedy = advised(found, "test this host from another one, on ")
        site.look(remedy, "host1", "meshctl ping .*", "another machine uses the same address")
    wait_for("the path works", 60, lambda: site.flows(PORT))
