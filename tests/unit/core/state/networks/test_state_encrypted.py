"""What of a packet WireGuard and VXLAN leave to containers, and how the option is written."""

import pytest

from meshd.core.state.networks.encap import choose_mtu
from meshd.core.state.networks.encrypted import (
    max_tunnel_packet_size,
    overlay_overhead,
    required_underlay_mtu,
)
from meshd.core.state.networks.request import normalise_bool_options
from meshd.model import HostFacts

V4, V6 = bytes(4), bytes(16)


@pytest.mark.parametrize(
    ("underlay", "address", "mtu"),
    [(1500, V4, 1370), (1500, V6, 1338), (9000, V4, 8858), (1420, V4, 1290), (1419, V4, 1274)],
)
def test_encrypted_network_mtu_fits_the_underlay_without_fragmentation(underlay, address, mtu):
    assert underlay - overlay_overhead(underlay, address, encrypted=True) == mtu
    in_tunnel = mtu + 70
    assert in_tunnel % 16 == 0, "a host with a wider underlay fills packets up to 16 bytes"
    assert in_tunnel + (60 if address == V4 else 80) <= underlay
    assert max_tunnel_packet_size(underlay, address) == in_tunnel
    assert underlay - 16 < required_underlay_mtu(mtu, address, encrypted=True) <= underlay


def test_unencrypted_network_has_only_vxlan_overhead():
    assert [overlay_overhead(1500, address, encrypted=False) for address in (V4, V6)] == [50, 70]
    assert [required_underlay_mtu(1450, address, encrypted=False) for address in (V4, V6)] == [1500, 1520]


@pytest.mark.parametrize(
    ("said", "meant"),
    [("", "yes"), ("yes", "yes"), ("true", "yes"), ("no", "no"), ("false", "no"), ("aes", "aes")],
)
def test_encrypted_option_is_normalised(said, meant):
    assert normalise_bool_options({"encrypted": said, "vip": "x"}) == {"vip": "x", "encrypted": meant}
    assert normalise_bool_options({}) == {}


def test_required_underlay_mtu_includes_wireguard_padding():
    assert [required_underlay_mtu(mtu, V4, encrypted=True) for mtu in (1354, 1355, 1370)] == [
        1484,
        1500,
        1500,
    ]


@pytest.mark.parametrize(
    ("underlay", "address", "wanted", "mtu"),
    [(9000, V4, None, 1370), (9000, V6, None, 1338), (1420, V4, None, 1290), (9000, V4, 8858, 8858)],
)
def test_an_encrypted_network_gets_jumbo_frames_only_on_request(underlay, address, wanted, mtu):
    hosts = {b"a": HostFacts(name="a", vtep=address, vxlan_port=4789, underlay_mtu=underlay, routes=())}
    assert choose_mtu("overlay", wanted, ipv6=False, creator=b"a", hosts=hosts, encrypted=True) == mtu
