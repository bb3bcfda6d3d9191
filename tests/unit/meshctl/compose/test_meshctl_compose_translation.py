"""A Compose file's networks and replicas become requests and labels that the daemon accepts."""

from ipaddress import ip_address

import msgspec
import pytest

from meshctl.compose.model import balance, networks
from meshd.config import PoolSettings
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.networks.claims import NetworkResourceIndex
from meshd.core.state.networks.request import NetworkRequest, plan_network
from meshd.features.services.model import labelspec
from meshd.model import ID_BYTES

ID = bytes(range(ID_BYTES))
FOUR, SIX = {"subnet": "172.20.0.0/24"}, {"subnet": "fd00:1::/64"}


def created(config, fixed=(), *, encrypted=False):
    body = networks.build_network_request({"name": "shop_Front"} | config, fixed, encrypted=encrypted)
    request = msgspec.convert(body, NetworkRequest)
    return plan_network(
        request,
        ID,
        creator=ID,
        created_ms=1,
        networks=NetworkResourceIndex(),
        hosts={},
        pools=PoolSettings(),
        secret=ID * 2,
    )


@pytest.mark.parametrize(
    ("pools", "fixed", "at_least"),
    [
        ([FOUR], ["172.20.0.2", "172.20.0.3"], 128),
        ([FOUR], ["172.20.0.254"], 128),
        ([FOUR], ["172.20.0.2", "172.20.0.254"], 64),
        ([FOUR | {"ip_range": "172.20.0.0/25"}], ["172.20.0.2"], 64),
        ([{"subnet": "172.20.0.1/29"}], ["172.20.0.2", "172.20.0.3"], 4),
        ([FOUR, SIX], ["172.20.0.2", "fd00:1::f0"], 64),
        ([SIX], ["fd00:1::2", "fd00:1::53:0"], 2048),
    ],
)
def test_no_fixed_address_is_assigned_automatically(pools, fixed, at_least):
    network = created({"ipam": {"config": pools}, "enable_ipv6": SIX in pools}, fixed)
    layout = AddressLayout.build(ID, network)
    indices = range(*layout.spaces[0].auto)
    automatic = {ip_address(ip) for index in indices for ip in layout.ips(index)}
    assert automatic.isdisjoint(map(ip_address, fixed))
    assert len(indices) >= at_least
    assert {each.version for each in automatic} == ({4, 6} if SIX in pools else {4})


def test_range_of_a_retired_subnet_protects_no_fixed_address_in_the_new_one():
    old, new = "172.20.0.0/24", "172.21.0.0/24"
    existing = {"subnets": [old, new], "retired": [old], "ip_range": ["172.20.0.128/25"]}
    assert networks._unreserved_fixed_addresses(existing, ["172.20.0.200", "172.21.0.2"]) == ["172.21.0.2"]


def test_a_network_keeps_its_settings():
    pool = FOUR | {"gateway": "172.20.0.9", "aux_addresses": {"printer": "172.20.0.5"}}
    options = {"com.docker.network.driver.mtu": "1300", "encrypted": ""}
    network = created({"internal": True, "ipam": {"config": [pool, SIX]}, "driver_opts": options})
    assert [(each.cidr, each.gateway) for each in network.subnets] == [("172.20.0.0/24", "172.20.0.9")]
    assert (network.internal, network.mtu, network.exclude) == (True, 1300, ("172.20.0.5",))
    assert network.options == created({}, encrypted=True).options == {"encrypted": "yes"}


@pytest.mark.parametrize(
    ("config", "fixed", "reason"),
    [
        ({"driver_opts": {"com.docker.network.bridge.enable_icc": "false"}}, [], "enable_icc"),
        ({"ipam": {"driver": "dhcp"}}, [], "IPAM driver dhcp"),
        ({"enable_ipv4": False, "enable_ipv6": True}, [], "needs a subnet"),
        ({}, ["172.20.0.2"], "in none of its subnets"),
    ],
)
def test_a_setting_that_cannot_be_honoured_is_refused(config, fixed, reason):
    with pytest.raises(ValueError, match=reason):
        created(config, fixed)


@pytest.mark.parametrize(
    ("config", "image", "given", "meant"),
    [
        ({}, {"ExposedPorts": {"443/tcp": {}, "80/tcp": {}}}, "", "80 443 check=tcp"),
        ({"expose": ["9000"]}, {"Healthcheck": {"Test": ["CMD", "true"]}}, "", "9000"),
        ({"expose": ["8000-8002"]}, {"ExposedPorts": {"8001/tcp": {}}}, "", "8000-8002/tcp check=tcp"),
        ({"expose": ["80", "81"]}, {}, "81 check=http:/ affinity", "81 80 check=http:/ affinity"),
        ({"expose": ["80"]}, {}, "spread", "80 spread check=tcp"),
        (
            {"ports": [{"target": 53, "published": "54", "protocol": "udp"}]},
            {},
            "",
            "53/udp publish=54:53/udp",
        ),
        (
            {"ports": [{"target": 80, "published": "81", "host_ip": "127.0.0.1"}]},
            {},
            "",
            "80 publish=127.0.0.1:81:80 check=tcp",
        ),
    ],
)
def test_replicas_are_balanced_on_their_declared_ports(config, image, given, meant):
    derived = balance.derive_balancing_changes(config, image, given, publish=True)
    assert labelspec.parse(derived.label, "web") == labelspec.parse(meant, "web")
    assert derived.ports == []


@pytest.mark.parametrize(
    ("declared", "meant"),
    [([], "81 80 check=tcp"), (["80"], "80 81 check=tcp"), (["9"], "9 81 80 check=tcp")],
)
def test_former_ports_follow_the_declared_ones(declared, meant):
    former = ["81", "80/tcp"]
    derived = balance.derive_balancing_changes({"expose": declared}, {}, "", publish=True, former=former)
    assert labelspec.parse(derived.label, "web") == labelspec.parse(meant, "web")


@pytest.mark.parametrize("entry", [{}, {"published": "8000-8010"}, {"published": "81", "mode": "host"}])
def test_docker_keeps_a_port_that_is_random_or_for_one_host(entry):
    ports = [{"target": 80} | entry]
    assert balance.derive_balancing_changes({"ports": ports}, {}, "", publish=True) == (
        "80/tcp check=tcp",
        ports,
    )
