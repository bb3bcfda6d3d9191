"""What ``docker network create`` asks for, and whether a network that is there fits."""

import pytest

from meshd.errors import Conflict
from meshd.model import Network, Subnet
from meshd.state.networks.docker import check_kind
from meshd.state.networks.request import NetworkRequest

V4 = Subnet("10.1.0.0/24", "10.1.0.1")
BLUE = Network("blue", "overlay", (V4,), vni=7, mtu=1450)
YARD = Network("yard", "macvlan", (V4,), options={"parent": "eth0", "mode": "vepa"})


@pytest.mark.parametrize(
    ("network", "asked", "words"),
    [
        (BLUE, {"driver": "bridge"}, "driver is overlay, not bridge"),
        (BLUE, {"mtu": 1400}, "mtu is 1450, not 1400"),
        (BLUE, {"vni": 1}, "vni is 7, not 1"),
        (BLUE, {"host_access": True}, "host-access is no, not yes"),
        (BLUE, {"broadcast": True}, "broadcast is no, not yes"),
        (BLUE, {"options": {"encrypted": ""}}, "encrypted is unset, not yes"),
        (YARD, {"driver": "macvlan", "mode": "vepa"}, "parent is eth0, not unset"),
        (YARD, {"driver": "macvlan", "parent": "eth0"}, "mode is vepa, not bridge"),
    ],
)
def test_a_network_of_another_kind_is_refused_with_both_values(network, asked, words):
    with pytest.raises(Conflict) as caught:
        check_kind(network, NetworkRequest("n", **asked))
    assert caught.value.what == f"network {network.name} has subnet 10.1.0.0/24 already; its {words}"
    assert ("another LAN" in caught.value.hint) == words.startswith("parent")
