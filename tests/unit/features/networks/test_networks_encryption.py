"""A host that cannot encrypt is refused by name, and one that does not reach others says so."""

import msgspec
import pytest

from meshd.config import GossipSettings, Settings
from meshd.core.plan.changes.ops import SetFirewall
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import KernelError, Unavailable
from meshd.features.diagnose.doctor import doctor
from meshd.features.networks import encryption
from meshd.features.networks.networks import create_network
from meshd.model import Network
from tests.support.alarms import texts_of
from tests.support.world import World

RED = Network("red", "overlay", (), options={"encrypted": "yes"})


@pytest.fixture
def pair():
    return World(2).hosts


async def test_a_host_without_wireguard_takes_no_encrypted_network(pair):
    one, _ = pair
    await encryption.require_wireguard_support(one, RED)
    one.wireguard.kind = lambda name: ""
    await encryption.require_wireguard_support(one, Network("blue", "overlay", ()))
    with pytest.raises(Unavailable, match=r"host host1 cannot join encrypted network red") as caught:
        await encryption.require_wireguard_support(one, RED)
    assert "wireguard-go" in caught.value.hint


def test_status_says_what_keeps_encrypted_networks_from_other_hosts(pair):
    one, other = pair
    assert texts_of(encryption.health(one)) == []
    one.reconciler.tunnels.trouble = KernelError("the tunnel is down", "put it up")
    assert texts_of(encryption.health(one)) == [
        "encrypted networks reach no other host: the tunnel is down; put it up"
    ]
    assert encryption.tunnel_error(one.reconciler, RED) is one.reconciler.tunnels.trouble
    one.reconciler.tunnels.trouble = None
    one.hosts[other.me] = msgspec.structs.replace(one.hosts[other.me], tunnel=b"k" * 32)
    one.reconciler.tunnels.unanswered = frozenset({b"k" * 32})
    one.settings = Settings(gossip=GossipSettings(advertise="203.0.113.7"))
    (line,) = texts_of(encryption.health(one))
    assert line.startswith("encrypted networks do not reach host2: two hosts behind NAT")
    assert "forward UDP 17947 to this host" in line


async def test_a_host_without_wireguard_makes_no_encrypted_network(pair):
    one, _ = pair
    one.wireguard.kind = lambda name: ""
    with pytest.raises(Unavailable, match="it has no WireGuard"):
        await create_network(one, NetworkRequest("red", options={"encrypted": ""}))
    assert one.disk.batches == []


def test_trouble_of_the_tunnel_is_none_of_a_network_in_clear(pair):
    one, _ = pair
    one.reconciler.tunnels.trouble = KernelError("the tunnel is down")
    assert encryption.tunnel_error(one.reconciler, Network("blue", "overlay", ())) is None
    assert texts_of(encryption.health(one)) == ["encrypted networks reach no other host: the tunnel is down"]


def test_nat_is_blamed_only_behind_nat_and_for_hosts_that_are_alive_and_known():
    one, two, three = World(3).hosts
    one.hosts[two.me] = msgspec.structs.replace(one.hosts[two.me], tunnel=b"k" * 32)
    del one.hosts[three.me]
    one.reconciler.tunnels.unanswered = frozenset({b"k" * 32})
    assert texts_of(encryption.health(one)) == []
    one.settings = Settings(gossip=GossipSettings(advertise="203.0.113.7"))
    one.world.down.add(two.me)
    assert texts_of(encryption.health(one)) == []


def test_status_and_doctor_name_each_missing_barrier_and_warn_when_both_are_lost(pair, monkeypatch):
    one, _ = pair

    def checks():
        return [
            (each.state, each.remedy)
            for each in doctor.status_warning_findings(one, one.features.hosts.mtu_watch)
            if "barrier" in each.detail
        ]

    one.reconciler.refused = {SetFirewall("rules"): KernelError("nft refused")}
    assert texts_of(encryption.health(one)) == checks() == [], "no encrypted network is on this host"
    monkeypatch.setattr(encryption, "uses_encrypted_network", lambda cluster: True)
    (line,) = texts_of(encryption.health(one))
    assert "firewall barrier against clear text (the other barrier still holds): nft refused" in line
    one.reconciler.tunnels.barrier_fault = "routing table 52 sends the tunnel's packets to eth0"
    assert ["may leave this host unencrypted" in line for line in texts_of(encryption.health(one))] == [
        True,
        True,
    ]
    assert checks() == [("fail", "ip -6 rule"), ("fail", "nft list ruleset")]
    one.reconciler.refused, one.reconciler.tunnels.barrier_fault = {}, ""
    assert checks() == [("ok", "")]
    one.reconciler.trouble = KernelError("nft is not installed")
    assert texts_of(encryption.health(one)) == [
        "the barriers of encrypted networks cannot be checked: nft is not installed"
    ]
