"""What NAT and relays change in the desired state: WireGuard's peers, FDB entries and the members' set."""

import pytest
from msgspec.structs import replace

from meshd.core.plan import desired, firewall_elements, lanroutes, tunnel
from meshd.core.plan.topology import NatTopology
from meshd.core.plan.tunnel import ROUTES, ActualPeerState, ActualTunnelState, TunnelChanges
from meshd.model import HostFacts, text_ip
from tests.plan_world import BLUE, MARK, A, B, C, blue_on_two_hosts, ip4

HOSTS = {
    host: HostFacts(name, ip4(address), 4789, 1500, tunnel=name.encode(), tunnel_port=17947)
    for host, name, address in ((A, "a", "192.168.1.2"), (B, "b", "192.168.1.3"), (C, "c", "192.0.2.1"))
}
PUBLIC = ip4("203.0.113.7")
DIRECT = NatTopology()
RELAYED = NatTopology(True, frozenset({B}), via={B: C}, keepalive=frozenset({B}), relays=frozenset({C}))
BEHIND_NAT = NatTopology(True, frozenset({B}), seen_at={B: PUBLIC})


def wanted(topology):
    return tunnel.desired_tunnel(A, b"a", 17947, MARK, HOSTS, (), topology)


def kernel(want, **b):
    """Return the state of a kernel that has ``want``, except for these settings of the peer b."""
    peers = {
        key: ActualPeerState(b"", one.endpoint, one.port, one.keepalive, 5.0, one.allowed)
        if one.relayed
        else ActualPeerState(one.address, one.endpoint, one.port, one.keepalive, 5.0)
        for key, one in want.peers.items()
    }
    peers[b"b"] = replace(peers[b"b"], **b)
    return ActualTunnelState(want.device, frozenset(ROUTES), peers, want.relayed)


def written(want, seen, told=None):
    """Return the endpoint that is written for each peer that is written at all."""
    return {
        key: peer.endpoint
        for key, peer in tunnel.plan_tunnel_changes(want, seen, told, deletions=False).peers.items()
    }


def test_a_relayed_peer_is_reached_at_its_address_in_the_relays_prefix():
    want = wanted(RELAYED)
    assert (want.peers[b"b"].endpoint, want.peers[b"b"].keepalive) == (tunnel.address_via_relay(C, B), 25)
    assert want.peers[b"c"].allowed == {(tunnel.address(MARK, C), 128), (tunnel.relay_prefix(C), 80)}
    assert want.relayed == {tunnel.address_via_relay(C, A)}


def test_a_relay_accepts_from_each_peer_only_that_peers_address_in_its_prefix():
    want = wanted(NatTopology(True, relays=frozenset({A})))
    assert want.peers[b"b"].allowed == {(tunnel.address(MARK, B), 128), (tunnel.address_via_relay(A, B), 128)}


@pytest.mark.parametrize("topology", [DIRECT, RELAYED, BEHIND_NAT])
def test_restarted_daemon_leaves_a_correct_wireguard_device_unchanged(topology):
    want = wanted(topology)
    assert tunnel.plan_tunnel_changes(want, kernel(want), None, deletions=True) == TunnelChanges()


def test_wireguard_keeps_the_learned_endpoint_of_a_peer_behind_nat():
    want, moved = wanted(BEHIND_NAT), wanted(replace(BEHIND_NAT, seen_at={B: ip4("203.0.113.8")}))
    assert written(moved, kernel(want, port=40001), told=want) == {}
    assert written(want, kernel(want, endpoint=b"", port=0)) == {b"b": PUBLIC}


def test_nat_host_applies_a_peers_new_address_unless_wireguard_already_has_it():
    both, new = replace(BEHIND_NAT, keepalive=frozenset({B})), ip4("203.0.113.8")
    want, moved = wanted(both), wanted(replace(both, seen_at={B: new}))
    assert written(moved, kernel(want), told=want) == {b"b": new}
    assert written(moved, kernel(moved, port=40001), told=want) == {}
    assert written(want, kernel(want, endpoint=tunnel.address_via_relay(C, B)), told=want) == {b"b": PUBLIC}
    assert written(want, kernel(moved), told=want) == {}, "WireGuard may use the peer's second uplink"


def test_peers_new_address_is_applied_even_if_gossip_preceded_its_record():
    heard = wanted(BEHIND_NAT)
    hosts = {**HOSTS, B: replace(HOSTS[B], vtep=PUBLIC)}
    recorded = tunnel.desired_tunnel(A, b"a", 17947, MARK, hosts, (), NatTopology(True))
    assert written(recorded, kernel(wanted(DIRECT)), told=heard) == {b"b": PUBLIC}


def test_changing_allowed_ips_keeps_the_learned_wireguard_endpoint():
    before, want = wanted(DIRECT), wanted(NatTopology(True, relays=frozenset({A})))
    assert written(want, kernel(before, port=40001), told=before) == {b"b": b"", b"c": b""}


@pytest.mark.parametrize(("now", "before"), [(DIRECT, RELAYED), (RELAYED, DIRECT)])
def test_wireguard_endpoint_reverted_by_a_late_packet_is_corrected(now, before):
    want = wanted(now)
    seen = kernel(want, endpoint=wanted(before).peers[b"b"].endpoint)
    assert written(want, seen, told=want) == {b"b": want.peers[b"b"].endpoint}


def test_a_peer_may_use_another_relay_only_while_that_host_relays():
    other = b"\xdd" * 16
    for relays, endpoints in (({C, other}, {}), ({C}, {b"b": tunnel.address_via_relay(C, B)})):
        want = wanted(replace(RELAYED, relays=frozenset(relays)))
        assert (
            written(want, kernel(want, endpoint=tunnel.address_via_relay(other, B)), told=want) == endpoints
        )


def test_tunnel_address_for_a_former_relay_is_deleted():
    before = wanted(RELAYED)
    assert (
        tunnel.plan_tunnel_changes(wanted(DIRECT), kernel(before), before, deletions=False).old_addresses
        == before.relayed
    )


def test_peer_behind_nat_gets_no_plain_vxlan_entry_or_firewall_access():
    world = blue_on_two_hosts(hosts=HOSTS)
    (member,) = firewall_elements.member_vtep_elements([HOSTS[B].vtep])
    direct, hidden = (replace(world.view(), topology=each) for each in (DIRECT, BEHIND_NAT))
    assert member in desired.desired_kernel_state(direct).elements
    assert HOSTS[B].vtep in {target.dst for target in desired.desired_kernel_state(direct).fdb.values()}
    assert member not in desired.desired_kernel_state(hidden).elements
    assert {target.dst for target in desired.desired_kernel_state(hidden).fdb.values()} == {None}
    assert not desired.desired_state_by_network(hidden)[BLUE].omitted, "status would promise to repair them"


def test_peer_with_the_same_private_address_is_reachable_on_an_encrypted_network():
    world = blue_on_two_hosts(hosts={**HOSTS, B: replace(HOSTS[B], vtep=HOSTS[A].vtep)})
    world.networks[BLUE] = replace(world.networks[BLUE], options={"encrypted": "yes"})
    fdb = desired.desired_kernel_state(replace(world.view(), topology=RELAYED)).fdb
    assert tunnel.address(MARK, B) in {target.dst for target in fdb.values()}


def test_an_ipvlan_endpoint_at_another_site_gets_no_route_over_this_lan():
    world = blue_on_two_hosts(hosts=HOSTS)
    members = {
        id_: replace(each, next_hops=(f"{text_ip(HOSTS[each.host].vtep)}/24",))
        for id_, each in world.endpoints.items()
    }
    direct, hidden = (replace(world.view(), topology=each) for each in (DIRECT, BEHIND_NAT))
    assert [route.via for route in lanroutes.routes_to_remote_endpoints(direct, members)] == [HOSTS[B].vtep]
    assert not lanroutes.routes_to_remote_endpoints(hidden, members)
