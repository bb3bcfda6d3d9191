"""What an encrypted network has otherwise than others: addresses of the tunnel."""

from ipaddress import ip_network

import msgspec
import pytest

from meshd.core.plan import tunnel
from meshd.core.plan.desired import desired_kernel_state, desired_state_by_network
from meshd.core.plan.elements import build_element
from meshd.core.plan.objects import BROADCAST, FdbKey
from tests.plan_world import BLUE, MARK, OVERLAY, A, B, blue_on_two_hosts, facts, ip4

HERE, THERE = tunnel.address(MARK, A), tunnel.address(MARK, B)


def world(**more):
    made = blue_on_two_hosts()
    made.networks[BLUE] = msgspec.structs.replace(OVERLAY, options={"encrypted": "yes"}, **more)
    return made


@pytest.mark.parametrize("vtep", [ip4("192.0.2.2"), bytes(16)])
def test_encrypted_network_uses_wireguard_addresses_as_vteps(vtep):
    made = world()
    made.hosts[B] = facts(vtep)
    kernel = desired_state_by_network(made.view())[BLUE].kernel
    assert kernel.links["mv11111111"].vxlan.local == HERE
    assert {target.dst for target in kernel.fdb.values()} == {None, THERE}


def test_encrypted_network_floods_broadcasts_through_wireguard():
    kernel = desired_state_by_network(world(broadcast=True).view())[BLUE].kernel
    assert kernel.fdb[FdbKey("mv11111111", BROADCAST, "self", THERE)].dst == THERE
    assert ip4("192.0.2.2") not in {target.dst for target in kernel.fdb.values()}


def test_encrypted_vni_is_in_the_firewalls_wireguard_only_set():
    number = (5001).to_bytes(3, "big")
    assert build_element("encrypted", number) in desired_kernel_state(world().view()).elements
    assert build_element("encrypted", number) not in desired_kernel_state(blue_on_two_hosts().view()).elements


def test_internal_encrypted_network_gets_both_firewall_restrictions():
    assert {of.set for of in desired_kernel_state(world(internal=True).view()).elements} >= {
        "internal",
        "vnis",
        "encrypted",
    }


def test_no_neighbour_entry_points_to_a_long_failed_host_or_a_clone():
    aged, clone = world(), world()
    aged.aged, clone.hosts[B] = {B}, clone.hosts[A]
    assert desired_kernel_state(aged.view()).neigh == desired_kernel_state(clone.view()).neigh == {}


def test_encrypted_subnets_are_routed_in_the_local_table_unless_internal():
    def pinned(made):
        return {
            (r.dev, r.ip) for r in desired_kernel_state(made.view()).routes if r.table == tunnel.LOCAL_TABLE
        }

    assert pinned(world()) == {
        ("mo11111111", ip_network(s.cidr).network_address.packed) for s in OVERLAY.subnets
    }
    assert pinned(world(internal=True)) == pinned(blue_on_two_hosts()) == set()
