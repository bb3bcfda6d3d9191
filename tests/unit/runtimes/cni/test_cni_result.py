"""The result of an ADD, and what CHECK reads from one."""

import json
from ipaddress import ip_network

import pytest

from meshd.runtimes.cni.config import Config, Dns
from meshd.runtimes.cni.result import ContainerNetworkConfig, Interface, encode_add_result, parse_result
from meshd.system.kernel.devices.inside import Route


@pytest.mark.parametrize(
    ("version", "mtu", "priority"), [("1.0.0", {}, {}), ("1.1.0", {"mtu": 1450}, {"priority": 0})]
)
def test_a_result_leaves_out_what_is_not_known_and_what_its_version_lacks(version, mtu, priority):
    interfaces = [Interface("mh1"), Interface("eth0", "02:00", 1450, "/ns")]
    given = ContainerNetworkConfig(
        interfaces, [("10.1.0.2/24", "")], [Route(ip_network("10.2.0.0/24"), None, 0)], Dns(domain="test")
    )
    earlier = {"cniVersion": "0.4.0", "ips": None, "dns": {}}
    told = encode_add_result(Config(version, "blue", "blue", {"prevResult": earlier}), given)
    assert told.endswith(b"}\n")
    assert json.loads(told) == {
        "cniVersion": version,
        "interfaces": [{"name": "mh1"}, {"name": "eth0", "mac": "02:00", "sandbox": "/ns", **mtu}],
        "ips": [{"interface": 1, "address": "10.1.0.2/24"}],
        "routes": [{"dst": "10.2.0.0/24", **priority}],
        "dns": {"domain": "test"},
    }


def test_only_the_containers_own_interface_and_default_routes_are_read_from_a_result():
    told = {
        "Interfaces": [
            {"Name": "eth0", "sandbox": "/ns", "mac": "02:AB"},
            {"name": "eth0"},
            {"name": "eth1", "sandbox": "/ns"},
        ],
        "ips": [{"interface": number, "address": f"10.1.0.{number}/24"} for number in range(3)],
        "routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0", "gw": "fd00::1"}, {"dst": "10.2.0.0/24"}],
    }
    assert parse_result(told, "/ns", "eth0") == (
        "02:ab",
        {"10.1.0.0/24"},
        {("0.0.0.0/0", ""), ("::/0", "fd00::1")},
    )
    assert parse_result({}, "/ns", "eth0") == ("", set(), set())
