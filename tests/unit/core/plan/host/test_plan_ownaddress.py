"""Which of its addresses a host is at, for each way in which it can have several."""

import ipaddress

import pytest

from meshd.core.plan.host.ownaddress import AddressCriteria, LocalAddress, choose, peer_on_other_subnet
from meshd.errors import ConfigError

PUBLIC, PRIVATE, VPN = "203.0.113.2/24 eth0", "10.0.0.2/24 eth1", "10.8.0.2/24 tun0"
V6 = "2001:db8::2/64 eth0"


def packed(text):
    return ipaddress.ip_address(text).packed


def held(*told, here=""):
    found = []
    for text in told:
        address, nic, *more = text.split()
        ip, length = address.split("/")
        found.append(
            LocalAddress(
                packed(ip), int(length), nic, here == nic, "passing" not in more, "inward" not in more
            )
        )
    return found


def kernel(*routes):
    """What a kernel answers that has these routes: (prefix, source and card), the first that fits."""

    def source(destination, nic):
        for prefix, told in routes:
            address, by, *_ = told.split()
            if ipaddress.ip_address(destination) in ipaddress.ip_network(prefix) and nic in ("", by):
                return packed(address.split("/")[0])
        return None

    return source


def chosen(told, source, *, here="", seeds=(), peers=(), before="", **more):
    want = AddressCriteria(
        seeds=tuple(map(packed, seeds)),
        peers=tuple(map(packed, peers)),
        before=packed(before) if before else b"",
        **more,
    )
    return str(ipaddress.ip_address(choose(want, held(*told, here=here), source)))


TWO_CARDS = kernel(("10.0.0.0/24", PRIVATE), ("0.0.0.0/0", PUBLIC))


def test_host_with_a_private_seed_chooses_its_private_address():
    assert chosen([PUBLIC, PRIVATE], TWO_CARDS, seeds=["10.0.0.1"]) == "10.0.0.2"


def test_first_host_chooses_the_default_routes_address():
    assert chosen([PUBLIC, PRIVATE], TWO_CARDS) == "203.0.113.2"


def test_host_without_seeds_chooses_the_address_that_reaches_its_peers():
    assert chosen([PUBLIC, PRIVATE], TWO_CARDS, peers=["10.0.0.1"]) == "10.0.0.2"


@pytest.mark.parametrize("seeds", [[], ["198.51.100.1"], ["10.0.0.1"]])
def test_host_keeps_its_previous_address_when_routes_change(seeds):
    by_vpn = kernel(("0.0.0.0/0", VPN))
    told = [PUBLIC, PRIVATE, VPN]
    assert chosen(told, by_vpn, seeds=seeds, before="203.0.113.2", nic="eth0") == "203.0.113.2"
    assert chosen(told, by_vpn, seeds=seeds, before="203.0.113.2") == "203.0.113.2"


def test_host_waits_if_its_nic_has_lost_its_address():
    """Its lease is renewed, or its switch starts: the default route of another card leads elsewhere."""
    for waited in (False, True):
        with pytest.raises(ConfigError, match="eth1 no longer has an IPv4 address"):
            chosen([PUBLIC], TWO_CARDS, peers=["10.0.0.1"], before="10.0.0.2", nic="eth1", waited=waited)


def test_new_address_on_the_same_nic_is_chosen_at_once():
    renewed = "10.0.0.99/24 eth1"
    by = kernel(("0.0.0.0/0", VPN), ("0.0.0.0/0", renewed))
    assert (
        chosen([VPN, renewed], by, here="eth1", peers=["10.9.0.1"], before="10.0.0.2", nic="eth1")
        == "10.0.0.99"
    )


def test_other_nic_in_the_peers_subnet_is_chosen_after_waiting():
    moved = "10.0.0.7/24 bond0"
    by = kernel(("10.0.0.0/24", moved), ("0.0.0.0/0", PUBLIC))
    known = {"peers": ["198.51.100.1", "10.0.0.1"], "before": "10.0.0.2", "nic": "eth1"}
    with pytest.raises(ConfigError):
        chosen([PUBLIC, moved], by, **known)
    assert chosen([PUBLIC, moved], by, waited=True, **known) == "10.0.0.7"


def test_bind_to_a_nic_overrides_routes_and_previous_address():
    by = kernel(("0.0.0.0/0", PUBLIC), ("0.0.0.0/0", PRIVATE))
    assert chosen([PUBLIC, PRIVATE], by, here="eth1", bind="eth1") == "10.0.0.2"
    assert (
        chosen([PUBLIC, PRIVATE], by, here="eth1", bind="eth1", before="203.0.113.2", nic="eth0")
        == "10.0.0.2"
    )
    with pytest.raises(ConfigError, match="this host has no interface eth1 with an IPv4 address"):
        chosen([PUBLIC], by, bind="eth1", before="10.0.0.2", nic="eth1", waited=True)


def test_address_family_follows_the_seeds_and_then_the_previous_address():
    by = kernel(("0.0.0.0/0", PUBLIC), ("::/0", V6))
    assert chosen([PUBLIC, V6], by) == "203.0.113.2"
    assert chosen([PUBLIC, V6], by, family=6) == "2001:db8::2"
    assert chosen([PUBLIC, V6], by, seeds=["2001:db8:1::1"]) == "2001:db8::2"
    with pytest.raises(ConfigError, match="eth0 no longer has an IPv4 address"):
        chosen([V6], by, before="203.0.113.2", nic="eth0")


def test_own_address_among_the_seeds_is_chosen_unless_it_is_loopback():
    assert chosen([PUBLIC, PRIVATE], TWO_CARDS, seeds=["203.0.113.9", "10.0.0.2"]) == "10.0.0.2"
    local = "127.0.0.1/8 lo inward"
    assert chosen([local, PUBLIC, PRIVATE], TWO_CARDS, seeds=["127.0.0.1"]) == "203.0.113.2"


def test_host_without_routes_chooses_its_only_nic():
    nowhere = kernel()
    docker = "172.17.0.1/16 docker0 inward"
    assert chosen([docker, PRIVATE, "10.0.0.3/24 eth1"], nowhere) == "10.0.0.2"
    with pytest.raises(ConfigError, match=r"it has 203\.0\.113\.2 \(eth0\), 10\.0\.0\.2 \(eth1\)$"):
        chosen([docker, PUBLIC, PRIVATE], nowhere)
    with pytest.raises(ConfigError, match="this host has no address that other hosts could reach"):
        chosen([docker], nowhere)


def test_stable_ipv6_address_is_preferred_to_a_temporary_one_in_the_same_subnet():
    passing = "2001:db8::aaaa/64 eth0 passing"
    other = "fd00::2/64 eth0"
    assert chosen([passing, other, V6], kernel(("::/0", passing))) == "2001:db8::2"
    assert chosen([passing, other, "2001:db8::3/64 eth1"], kernel(("::/0", passing))) == "2001:db8::aaaa"


@pytest.mark.parametrize(
    ("address", "peers", "found"),
    [
        ("203.0.113.2", ["203.0.113.9", "10.0.0.1"], ("10.0.0.1", "eth1")),
        ("10.0.0.2", ["10.0.0.1"], None),
        ("10.0.0.2", ["10.0.0.1", "198.51.100.1"], None),  # routed: nothing is known of its way back
        ("10.0.0.2", ["203.0.113.9"], ("203.0.113.9", "eth0")),
        ("203.0.113.2", ["172.17.0.2"], None),  # a container
    ],
)
def test_peer_in_another_nics_subnet_is_detected(address, peers, found):
    told = held(VPN, PUBLIC, PRIVATE, V6, "172.17.0.1/16 docker0 inward")
    said = peer_on_other_subnet(packed(address), told, map(packed, peers))
    assert (said and (str(ipaddress.ip_address(said[0])), said[1].nic)) == found


def test_bind_to_a_nic_with_several_addresses_keeps_the_previous_one():
    told = [PRIVATE, "10.0.0.3/24 eth1"]
    assert chosen(told, TWO_CARDS, here="eth1", bind="eth1", before="10.0.0.3") == "10.0.0.3"


@pytest.mark.parametrize("known", [{"before": "10.0.0.2"}, {"nic": "eth1"}])
def test_host_does_not_wait_unless_previous_address_and_nic_are_both_known(known):
    assert chosen([PUBLIC], TWO_CARDS, **known) == "203.0.113.2"


def test_host_without_routes_skips_temporary_addresses():
    assert chosen(["fd00::2/64 eth1 passing", V6], kernel()) == "2001:db8::2"
    assert chosen(["fd00::2/64 eth0 passing", V6], kernel(), here="eth0", bind="eth0") == "2001:db8::2"


def test_route_to_a_seed_is_preferred_to_route_to_a_peer():
    assert chosen([PUBLIC, PRIVATE], TWO_CARDS, seeds=["10.0.0.1"], peers=["203.0.113.1"]) == "10.0.0.2"


@pytest.mark.parametrize(
    ("other", "peer"),
    [
        (f"{PRIVATE} passing", "10.0.0.1"),
        ("10.0.0.2/24 eth0", "10.0.0.1"),
        ("203.0.113.3/24 eth1", "203.0.113.1"),
    ],
)
def test_other_subnet_check_ignores_temporary_addresses_and_own_nic_and_subnet(other, peer):
    assert peer_on_other_subnet(packed("203.0.113.2"), held(VPN, PUBLIC, other), [packed(peer)]) is None


def test_nic_with_several_addresses_uses_the_routes_source_or_else_the_first():
    told, nic = [PRIVATE, "10.0.0.3/24 eth1", "10.5.0.2/24 eth1"], {"here": "eth1", "bind": "eth1"}
    by = kernel(("10.5.0.0/24", told[2]), ("0.0.0.0/0", told[1]))
    assert chosen(told, by, **nic) == "10.0.0.3"
    assert chosen(told, by, peers=["10.5.0.1"], **nic) == "10.5.0.2"
    assert chosen(told, by, seeds=["10.5.0.1"], peers=["10.0.0.1"], **nic) == "10.5.0.2"
    assert chosen([f"{each} passing" for each in told], kernel(), **nic) == "10.0.0.2"
