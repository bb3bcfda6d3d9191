"""Names and MACs follow from ids alone."""

import pytest

from meshd.config import VXLAN_PORT
from meshd.core.plan import names

NETWORK = bytes.fromhex("0123456789abcdef0123456789abcdef")
ENDPOINT = bytes.fromhex("fedcba9876543210fedcba9876543210")
IFNAMSIZ = 16
B2SUM_ZEROS = "aa9596bb83"
B2SUM_GATEWAY = "2614eb6795"  # printf gateway, then 16 zero bytes | b2sum -l 40


@pytest.mark.parametrize(
    ("make", "id_", "name"),
    [
        (names.bridge, NETWORK, "mo01234567"),
        (names.vxlan, NETWORK, "mv01234567"),
        (names.veth, ENDPOINT, "mhfedcba98"),
        (names.peer, ENDPOINT, "mpfedcba98"),
        (names.host, NETWORK, "mox01234567"),
        (names.shim, NETWORK, "ms01234567"),
        (names.container_device, ENDPOINT, "mufedcba98"),
        (names.tunnel, ENDPOINT, "mwfedcba98"),
    ],
)
def test_a_device_is_named_by_its_kind_and_eight_digits_of_its_id(make, id_, name):
    assert make(id_) == name
    assert len(name) < IFNAMSIZ
    assert names.looks_like_meshd_device(name)


@pytest.mark.parametrize(
    "name",
    ["lo", "eth0", "mo0123456", "mo012345678", "mo0123456g", "mz01234567", "mo", "mox0123456", "mx01234567"],
)
def test_foreign_device_names_are_not_recognised_as_ours(name):
    assert not names.looks_like_meshd_device(name)


def test_generated_macs_are_unicast_locally_administered_and_distinct():
    macs = {
        names.endpoint_mac(ENDPOINT),
        names.gateway_mac(NETWORK),
        names.vtep_mac(NETWORK, b"a" * 16),
        names.vtep_mac(NETWORK, b"b" * 16),
        names.vtep_mac(ENDPOINT, b"a" * 16),
    }
    assert len(macs) == 5
    assert all(len(mac) == 6 and mac[0] == 2 for mac in macs)


def test_macs_are_the_same_in_every_release():
    # Two releases in one cluster, or one after an upgrade, must agree: these values may never change.
    assert names.endpoint_mac(bytes(16)).hex() == "02" + B2SUM_ZEROS
    assert names.gateway_mac(bytes(16)).hex() == "02" + B2SUM_GATEWAY
    assert names.vtep_mac(bytes(16), b"a" * 16).hex() == "02d27b00e0f2"
    assert names.lan_bridge_mac(bytes(16)).hex() == "022c2f6318b1"


def test_device_alias_round_trips_the_cluster_and_network_ids():
    mark = names.cluster_alias_mark(bytes.fromhex("c1c2c3c4" + "00" * 12))
    assert names.ownership_alias(mark, NETWORK) == "meshd:c1c2c3c4:0123456789abcdef0123456789abcdef"
    assert names.network_id_from_alias(names.ownership_alias(mark, NETWORK), mark) == NETWORK
    assert (
        names.ownership_alias(mark, NETWORK, b"\x77" * 16)
        == "meshd:c1c2c3c4:0123456789abcdef0123456789abcdef:77777777"
    )
    assert names.network_id_from_alias(names.ownership_alias(mark, NETWORK, b"\x77" * 16), mark) == NETWORK
    assert names.network_id_from_alias(names.ownership_alias("00000000", NETWORK), mark) is None
    assert names.network_id_from_alias("meshd:c1c2c3c4:zz", mark) is None
    assert names.network_id_from_alias("uplink to rack 4", mark) is None


def test_nftables_table_name_encodes_a_custom_vxlan_port():
    assert (names.nft_table_name(VXLAN_PORT), names.nft_table_name(8472)) == ("meshd", "meshd-8472")
    assert [names.vxlan_port_of_table(names.nft_table_name(port)) for port in (VXLAN_PORT, 8472)] == [
        VXLAN_PORT,
        8472,
    ]


def test_only_this_clusters_container_device_alias_yields_an_endpoint_id():
    mark = "0badcafe"
    ours = names.container_device_alias(mark, NETWORK, ENDPOINT)
    assert names.endpoint_id_from_alias(ours, mark) == ENDPOINT
    others = (
        names.container_device_alias("deadbeef", NETWORK, ENDPOINT),
        names.ownership_alias(mark, NETWORK),
        names.ownership_alias(mark, NETWORK, ENDPOINT),
        names.lan_bridge_alias(mark, NETWORK),
        "",
    )
    assert {names.endpoint_id_from_alias(text, mark) for text in others} == {None}


def test_lan_bridge_is_recognised_by_alias_prefix_and_suffix():
    assert [*map(names.is_lan_bridge, ("meshd:0:1:lan", "meshd:0:1", "office:lan"))] == [True, False, False]
