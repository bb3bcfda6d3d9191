"""Which end of the tunnel a host has, and what is done where the kernel has another."""

import msgspec
import pytest

from meshd.core.plan import names, tunnel
from meshd.core.plan.tunnel import ROUTES, ActualPeerState, ActualTunnelState, TunnelChanges
from meshd.model import HostFacts

ME, PEER, THIRD = b"\xaa" * 16, b"\xbb" * 16, b"\xcc" * 16
MARK = "0badcafe"


def facts(name, last, **more):
    given = {"underlay_mtu": 1500, "tunnel": name.encode() * 32, "tunnel_port": 17947} | more
    return HostFacts(name, bytes((192, 0, 2, last)), 4789, **given)


HOSTS = {ME: facts("a", 1), PEER: facts("b", 2)}
MORE = {**HOSTS, THIRD: facts("c", 3)}


def wanted(hosts=HOSTS, called=()):
    return tunnel.desired_tunnel(ME, b"a" * 32, 17947, MARK, hosts, called)


def as_wanted(want, silent_s=5.0, **peer):
    """What the kernel tells once all is as it should be."""
    peers = {
        key: ActualPeerState(**{"address": one.address, "endpoint": one.endpoint, "port": one.port,
                         "keepalive": one.keepalive, "silent_s": silent_s} | peer)
        for key, one in want.peers.items()
    }  # fmt: skip
    return ActualTunnelState(want.device, frozenset(ROUTES), peers)


def steps(want, seen, told=None, *, deletions=False):
    return tunnel.plan_tunnel_changes(want, seen, told, deletions=deletions)


def test_all_other_hosts_become_wireguard_peers():
    want = wanted()
    assert want.name == "mwaaaaaaaa"
    assert want.address.hex() == "fd6d65736864" + MARK + "aaaaaaaaaaaa"
    assert want.prefix.hex() == "fd6d65736864" + MARK + "000000000000"
    (peer,) = want.peers.values()
    assert (peer.address, peer.endpoint, peer.port) == (
        tunnel.address(MARK, PEER),
        bytes((192, 0, 2, 2)),
        17947,
    )
    assert list(wanted(MORE).peers) == [b"b" * 32, b"c" * 32]


def test_keepalives_are_sent_only_to_selected_peers():
    assert [peer.keepalive for peer in wanted().peers.values()] == [0]
    assert [peer.keepalive for peer in wanted(MORE, called={PEER}).peers.values()] == [25, 0]


def test_wireguard_needs_the_peers_key_and_this_hosts_record():
    earlier = HostFacts("b", b"\xc0\0\2\2", 4789, 1500)
    assert wanted({**HOSTS, PEER: earlier}).peers == {}
    assert wanted({**HOSTS, ME: earlier}).device.key == b"a" * 32, "its record may be an earlier version's"
    assert wanted({PEER: HOSTS[PEER]}) is None


@pytest.mark.parametrize(("underlay", "mtu"), [(1500, 1440), (9000, 8928), (1300, 1280), (0, 1440)])
def test_wireguard_mtu_follows_the_underlay_with_a_minimum_of_1280(underlay, mtu):
    assert wanted({**HOSTS, ME: facts("a", 1, underlay_mtu=underlay)}).device.mtu == mtu


def test_correct_tunnel_needs_no_changes_and_a_missing_tunnel_is_fully_created():
    want = wanted()
    assert not steps(want, as_wanted(want))
    assert steps(want, ActualTunnelState()) == TunnelChanges(device=True, routes=ROUTES, peers=want.peers)


def test_roamed_wireguard_endpoint_is_kept_until_the_peer_falls_silent():
    want = wanted()
    moved = as_wanted(want, endpoint=b"\xcb\0\x71\7", port=4242)
    assert not steps(want, moved, told=want)
    assert not steps(want, moved), "nor by a daemon that starts"
    assert (
        steps(want, as_wanted(want, endpoint=b"\xcb\0\x71\7", silent_s=200.0), told=want).peers == want.peers
    )


def test_host_address_change_updates_wireguard_peers_immediately():
    told = wanted()
    moved = wanted({**HOSTS, PEER: facts("b", 77)})
    assert steps(moved, as_wanted(told), told).peers == moved.peers
    here = wanted({**HOSTS, ME: facts("a", 78)})
    assert steps(here, as_wanted(told), told).peers == here.peers, "WireGuard keeps the source that it had"


def test_departed_host_is_removed_from_wireguard_immediately():
    told, want = wanted(MORE), wanted()
    assert steps(want, as_wanted(told), told).removed == (b"c" * 32,)
    assert steps(want, as_wanted(told)).removed == (), "a daemon that has lost its state cuts nobody off"
    assert steps(want, as_wanted(told), deletions=True).removed == (b"c" * 32,)


def test_tunnel_findings_use_iproute2_syntax():
    want = wanted()
    assert list(tunnel.diff_findings(want, as_wanted(want))) == []
    told = [f"{one.object} {one.what}" for one in tunnel.diff_findings(want, ActualTunnelState())]
    assert told == [
        "link dev mwaaaaaaaa",
        "addr fd6d:6573:6864:bad:cafe:aaaa:aaaa:aaaa/128 dev mwaaaaaaaa",
        "route unreachable fd6d:6573:6864:bad:cafe::/80",
        "route fd6d:6573:6864:bad:cafe::/80 dev mwaaaaaaaa",
        "route fd6d:6573:6864:bad:cafe::/80 dev mwaaaaaaaa table local",
        "route fd6d:6573:6864:bad:cafe::/80 dev mdaaaaaaaa table local",
        "rule to fd6d:6573:6864:bad:cafe::/80 lookup local",
        "peer fd6d:6573:6864:bad:cafe:bbbb:bbbb:bbbb dev mwaaaaaaaa",
    ]
    assert next(tunnel.diff_findings(want, ActualTunnelState())).why == "not in the kernel"
    down = msgspec.structs.replace(as_wanted(want), device=msgspec.structs.replace(want.device, up=False))
    assert [one.why for one in tunnel.diff_findings(want, down)] == ["is configured differently"]


def test_wireguard_device_alias_identifies_the_cluster():
    assert names.network_id_from_alias(wanted().device.alias, MARK) == ME


def test_peer_that_never_answers_keepalives_is_reported():
    want = wanted(MORE, called={PEER})
    assert tunnel.unresponsive_peer_keys(want, as_wanted(want)) == set()
    assert tunnel.unresponsive_peer_keys(want, as_wanted(want, silent_s=float("inf"))) == {b"b" * 32}


def test_neither_this_host_nor_its_clone_becomes_a_wireguard_peer():
    assert wanted({ME: facts("x", 1), PEER: facts("a", 2)}).peers == {}


@pytest.mark.parametrize(
    ("seen", "set_again"),
    [
        ({"address": bytes(16)}, True),
        ({"keepalive": 25}, True),
        ({"silent_s": 999}, False),
        ({"silent_s": 180, "port": 9}, False),
        ({"silent_s": 181, "port": 9}, True),
    ],
)
def test_wireguard_peer_is_reconfigured_on_a_mismatch_but_not_for_silence_alone(seen, set_again):
    assert bool(steps(wanted(), as_wanted(wanted(), **seen))) == set_again


@pytest.mark.parametrize(("silent_s", "keys"), [(180, set()), (181, {b"b" * 32})])
def test_only_a_desired_peer_is_reported_after_three_silent_minutes(silent_s, keys):
    assert tunnel.unresponsive_peer_keys(wanted(called={PEER}), as_wanted(wanted(MORE), silent_s)) == keys


def test_all_silent_misconfigured_and_removed_wireguard_peers_are_listed():
    want = wanted(MORE, called={PEER, THIRD})
    assert tunnel.unresponsive_peer_keys(want, as_wanted(want, 999)) == {b"b" * 32, b"c" * 32}
    assert [one.object for one in tunnel.diff_findings(want, as_wanted(want, keepalive=0))] == [
        "peer",
        "peer",
    ]
    assert steps(wanted({ME: HOSTS[ME]}), as_wanted(want), want).removed == (b"b" * 32, b"c" * 32)


def test_wireguard_port_is_per_host_and_mtu_follows_the_local_underlay():
    mine = msgspec.structs.replace(HOSTS[ME], vtep=bytes(16), tunnel_port=1)
    want = wanted({ME: mine, PEER: facts("b", 2, tunnel_port=2, underlay_mtu=9000)})
    assert (want.device.port, want.peers[b"b" * 32].port, want.device.mtu) == (17947, 2, 1408)
