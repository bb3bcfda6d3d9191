"""Where packets of a network's size do not get through, in words."""

import pytest

from meshd.core.state.pathcheck import find_mtu_mismatches
from meshd.model import HostFacts, Network, Subnet

A, B, C = (letter * 16 for letter in (b"a", b"b", b"c"))
NAMES = {A: "host1", B: "host2", C: "host3"}


def network(name="blue", mtu=1450, driver="overlay", v6=False, **more):
    subnets = [Subnet("10.1.0.0/20", "10.1.0.1"), Subnet("fd00:1::/64", "fd00:1::1")]
    return Network(name, driver, tuple(subnets[: 1 + v6]), mtu=mtu, **more)


BLUE = network()


def check(
    *,
    mtus=(1500, 1500, 1500),
    paths=(1500, 1500),
    networks=(BLUE,),
    alive=(A, B, C),
    v6=False,
    whole=(),
    far=(),
):
    vtep = bytes(16 if v6 else 4)
    hosts = {id_: HostFacts(NAMES[id_], vtep, 4789, mtu) for id_, mtu in zip((A, B, C), mtus, strict=True)}
    measured = {id_: mtu for id_, mtu in zip((B, C), paths, strict=True) if mtu}
    by_id = {n.name.encode() * 4: n for n in networks}
    return find_mtu_mismatches(
        A, alive, hosts, by_id, measured, NAMES.__getitem__, drop_fragments=whole, indirect=far
    )


def test_sufficient_or_unknown_path_mtu_is_not_reported():
    assert check() == []
    assert check(paths=(None, None)) == [], "not measured is not wrong"
    assert check(mtus=(1500, 0, 0)) == [], "nor is not told"


def test_low_path_mtu_is_reported_with_both_hosts_and_sizes():
    (found,) = check(paths=(1500, 1499))
    assert (found.kind, found.hosts, found.carried, found.needed) == (
        "narrow",
        ("host1", "host3"),
        1499,
        1500,
    )
    assert found.text == (
        "the path from host1 to host3 carries 1499 bytes, but network blue needs 1500 (mtu 1450 and 50 for "
        "VXLAN): TCP is clamped to fit, but a large UDP datagram may be lost until its sender has adapted; "
        "raise the path's MTU, or recreate the network: run `meshctl export > exported.toml`, "
        "set `mtu = 1449` under [network.blue] in that file, detach its endpoints, "
        "and run `meshctl network rm blue && meshctl apply -f exported.toml`"
    )


@pytest.mark.parametrize(
    ("carried", "v6", "remedy"),
    [
        (1330, True, "set `mtu = 1280` under"),
        (1329, True, "set `mtu = 1279` and delete all IPv6 addresses under"),
        (1280, False, "set `mtu = 1230` under"),
    ],
)
def test_mtu_advice_proposes_only_valid_network_settings(carried, v6, remedy):
    (found,) = check(paths=(carried, 1500), networks=(network(v6=v6),))
    assert remedy in found.text


def test_a_dsl_line_to_a_host_behind_nat_is_reported_only_if_it_drops_fragments():
    encrypted = network("red", mtu=1370, options={"encrypted": "yes"})
    dsl = {"mtus": (1500, 1500, 9000), "paths": (1500, 1492), "networks": (BLUE, encrypted), "far": {C}}
    assert check(**dsl) == []
    (found,) = check(**dsl, whole={C})
    assert found.text.startswith("the path from host1 to host3 carries 1492 bytes, but network red needs")


def test_path_mtu_check_includes_wireguard_overhead_for_encrypted_networks():
    encrypted = network("red", mtu=1370, options={"encrypted": "yes"})
    assert check(networks=(network(mtu=1400), encrypted)) == []
    (found,) = check(paths=(1499, 1500), networks=(network(mtu=1400), encrypted))
    assert "network red needs 1500 (mtu 1370 and 130 for VXLAN and WireGuard)" in found.text
    assert "set `mtu = 1354` under" in found.text


@pytest.mark.parametrize(
    ("carried", "v6", "whole", "lost_above"),
    [(1400, False, (), 0), (1400, False, (B,), 1258), (1420, False, (B,), 0), (1400, True, (), 0)],
)
def test_ipv6_loss_is_reported_when_a_low_mtu_path_drops_fragments(carried, v6, whole, lost_above):
    encrypted = network("red", mtu=1300, v6=True, options={"encrypted": "yes"})
    (found,) = check(paths=(carried, 9000), networks=(network(), encrypted), v6=v6, whole=whole)
    assert (f"IPv6 packets of more than {lost_above} bytes are lost" in found.text) == bool(lost_above)
    assert ("network red" in found.text) == bool(lost_above)


def test_ipv4_loss_is_reported_when_a_path_below_1280_bytes_drops_fragments():
    encrypted = network("red", mtu=1300, options={"encrypted": "yes"})
    (found,) = check(paths=(1400, 9000), networks=(network(), encrypted), whole=(B,))
    assert "network red needs" in found.text
    assert "with some kernels other packets of more than 1258 bytes are lost" in found.text


def test_ipv6_loss_is_reported_on_a_low_mtu_ipv6_underlay_despite_fragment_support():
    (found,) = check(paths=(1340, 9000), networks=(network(v6=True),), v6=True)
    assert "IPv6 packets of more than 1270 bytes are lost" in found.text
    assert "set `mtu = 1270` and delete all IPv6 addresses" in found.text


def test_ipv6_underlay_needs_twenty_more_bytes_of_path_mtu():
    (found,) = check(paths=(1519, 1520), v6=True)
    assert (found.hosts, found.needed) == (("host1", "host2"), 1520)


@pytest.mark.parametrize("networks", [(), (network(mtu=1400),), (network(mtu=1500, driver="bridge"),)])
def test_low_path_mtu_is_not_reported_if_all_overlays_fit(networks):
    assert check(paths=(1450, 1450), networks=networks) == []


def test_path_mtu_is_checked_against_the_largest_network_mtu():
    (found,) = check(paths=(1490, 1500), networks=(BLUE, network("red", 1400), network("thin", 1300)))
    assert "network blue needs 1500" in found.text


def test_differing_underlay_mtus_are_reported_once_with_all_hosts():
    (found,) = check(mtus=(9000, 1500, 1500))
    assert (found.kind, found.carried, found.needed) == ("differ", 1500, 9000)
    assert (
        found.text
        == "underlay MTUs differ: host1 has 9000 bytes, host2 1500, host3 1500; set the same MTU on all hosts"
    )


def test_mtu_check_ignores_hosts_that_are_not_alive():
    assert check(mtus=(9000, 1500, 9000), paths=(1400, 9000), alive=(A, C)) == []


def test_mtu_mismatch_report_truncates_a_long_host_list():
    ids = [bytes([n]) * 16 for n in range(20)]
    hosts = {id_: HostFacts(f"h{n:02}", bytes(4), 1, 9000 if n else 1500) for n, id_ in enumerate(ids)}
    (found,) = find_mtu_mismatches(ids[0], ids, hosts, {}, {}, lambda id_: hosts[id_].name)
    assert found.text.endswith("h05 9000 and 14 more; set the same MTU on all hosts")


def test_unknown_underlay_mtu_is_not_compared():
    assert check(mtus=(0, 1500, 9000)) == []
    for known in (A, B):
        assert (
            find_mtu_mismatches(
                A, (A, B), {known: HostFacts("h", bytes(4), 1, 1500)}, {b"n": BLUE}, {}, NAMES.get
            )
            == []
        )


def test_mtu_findings_are_independent_of_host_and_network_order():
    found = check(
        mtus=(1500, 9000, 1400), paths=(1400, 1300), alive=(C, B, A), networks=(BLUE, network("red"))
    )
    assert [(each.kind, each.hosts, each.carried, each.needed) for each in found] == [
        ("differ", ("host1", "host2", "host3"), 1400, 9000),
        ("narrow", ("host1", "host2"), 1400, 1500),
        ("narrow", ("host1", "host3"), 1300, 1500),
    ]
    assert "network red needs" in found[1].text


def test_advised_mtu_fits_the_path_with_the_lowest_mtu():
    assert ["`mtu = 1250`" in each.text for each in check(paths=(1400, 1300))] == [True, True]
