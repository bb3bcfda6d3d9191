"""Docker's containers on ipvlan networks."""

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from tests.real.rigs.realdocker import Engine

GATEWAY = wires.address(wires.GATEWAY_NUMBER)


@pytest.mark.guest("ipvlan")
def test_containers_start_on_ipvlan_also_beside_another_network(tmp_path):
    lab = Lab.up(1, tmp_path / "lab")
    (host,) = lab.hosts
    engine = Engine(host, tmp_path / "docker" / host.name)
    try:
        wires.batch(host.ns, ["link add eth1 up type veth peer name wire1", "link set wire1 up"])
        lan = ("--subnet", "192.0.2.0/24", "--gateway", GATEWAY, "--ip-range", "192.0.2.64/26")
        host.json("network", "create", "flat", "-d", "ipvlan", *lan)
        own = ("--subnet", "10.41.0.0/24", "--subnet", "fd00:41::/64")
        host.json("network", "create", "routed", "-d", "ipvlan", "--mode", "l3", "--parent", "eth1", *own)
        engine.up("--bridge=none", "--iptables=false")
        for network in ("flat", "routed"):
            engine.join(network)
        engine.run("web", "routed")
        engine.run("db", "routed")
        engine.well("network", "connect", "flat", "web")
        assert engine.pings("web", GATEWAY)
        assert all(engine.pings("web", engine.ip("db", "routed", family)) for family in (4, 6))
    finally:
        engine.down()
        lab.down()
