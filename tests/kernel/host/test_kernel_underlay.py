"""Which address carries the overlay, as the kernel's routes have it, and what the host routes itself."""

import ipaddress
import time
from pathlib import Path

import pytest

from meshctl.lab.host import SETTLE_S, wait_for
from meshd.core.plan.host.ownaddress import AddressCriteria
from meshd.errors import ConfigError
from meshd.features.hosts.ownaddress import host_facts
from meshd.model import Address, HostFacts
from meshd.system.kernel.host.underlay import read_underlay, source_towards
from meshd.system.kernel.namespace import Namespace
from meshd.system.kernel.netlink import netlink
from meshd.system.kernel.rtnetlink import addresses
from tests.kernel.inplace import nic
from tests.kernel.iproute2 import ip_batch
from tests.kernel.layout import ALIAS, MARK, ip
from tests.support.world import World


@pytest.fixture
def host(netns):
    """eth0 (MTU 1400) with 192.0.2.10/24, eth1 with 198.51.100.10/24 and 2001:db8::10/64, without routes beyond."""
    for n, mtu in enumerate((1400, 9000)):
        ip_batch(
            netns,
            f"link add eth{n} mtu {mtu} type veth peer name far{n}",
            f"link set far{n} up",
            f"link set eth{n} up",
        )
    ip_batch(
        netns,
        "addr add 192.0.2.10/24 dev eth0",
        "addr add 198.51.100.10/24 dev eth1",
        "addr add 2001:db8::10/64 dev eth1 nodad",
    )
    with netns.call(Namespace) as namespace:
        netns.kernel = namespace
        yield netns


def route(host, *words):
    host.run("ip", *(["-6"] if ":" in " ".join(words) else []), "route", "add", *words)


def underlay(host, bind=None, seeds=(), before=None, **more):
    packed = tuple(Address(seed, 0).packed for seed in seeds)
    before = Address(before, 0).packed if before else b""
    return host.call(host.kernel.underlay, AddressCriteria(bind, seeds=packed, before=before, **more), MARK)


@pytest.mark.parametrize(
    "bind, device, mtu",
    [("192.0.2.10", "eth0", 1400), ("198.51.100.10", "eth1", 9000), ("2001:db8::10", "eth1", 9000)],
)
def test_a_given_address_decides_the_device(host, bind, device, mtu):
    found = underlay(host, bind)
    assert (found.address, found.device, found.mtu) == (bind, device, mtu)


@pytest.mark.parametrize("device", ["eth0", "far0"])
def test_nic_that_is_down_or_has_no_carrier_is_reported_as_down(host, device):
    def is_up():
        return underlay(host, "192.0.2.10").up

    # The kernel updates a device's operational state a moment after its carrier.
    wait_for("the carrier", SETTLE_S, is_up)
    host.run("ip", "link", "set", device, "down")
    wait_for("the loss of the carrier", SETTLE_S, lambda: not is_up())
    host.run("ip", "link", "set", device, "up")
    wait_for("the carrier", SETTLE_S, is_up)


def test_a_given_address_is_known_however_it_is_written(host):
    assert underlay(host, "2001:0DB8:0::10").address == "2001:db8::10"


def test_an_address_on_lo_has_the_mtu_of_the_way_out(host):
    ip_batch(host, "link set lo up", "addr add 203.0.113.1/32 dev lo")
    assert underlay(host, "203.0.113.1").mtu == 1500, "with no way out, Ethernet's: lo's own is no link's"
    route(host, "default", "nexthop", "via", "198.51.100.1", "nexthop", "via", "192.0.2.1")
    found = underlay(host, "203.0.113.1")
    assert (found.device, found.mtu) == ("lo", 1400)


@pytest.mark.parametrize("bind", ["192.0.2.11", "2001:db8::11"])
def test_an_address_that_no_interface_has_is_an_error_that_names_it(host, bind):
    with pytest.raises(ConfigError, match=f"gossip.bind: no interface of this host has {bind}"):
        underlay(host, bind)


def test_without_a_default_route_and_with_several_cards_the_operator_has_to_say(host):
    with pytest.raises(ConfigError) as told:
        underlay(host)
    assert told.value.what == (
        "gossip.bind: cannot choose an address because this host has no default route; it has "
        "192.0.2.10 (eth0), 198.51.100.10 (eth1), 2001:db8::10 (eth1)"
    )


def test_a_lone_card_needs_no_default_route_and_containers_bridges_are_no_cards(host):
    host.run("ip", "link", "del", "eth1")
    for name, address in (("docker0", "172.17.0.1/16"), ("mesh", "10.1.0.1/24")):
        ip_batch(
            host, f"link add {name} type bridge", f"addr add {address} dev {name}", f"link set {name} up"
        )
    assert underlay(host).address == "192.0.2.10"


def test_a_host_is_at_the_address_that_its_packets_to_the_seeds_come_from(host):
    route(host, "default", "via", "192.0.2.1")
    assert underlay(host, seeds=["198.51.100.1"]).address == "198.51.100.10"
    assert underlay(host, seeds=["2001:db8::1"]).address == "2001:db8::10"
    assert underlay(host, seeds=["203.0.113.1"]).address == "192.0.2.10"
    route(host, "203.0.113.0/24", "via", "198.51.100.1")
    assert underlay(host, seeds=["203.0.113.1"]).address == "198.51.100.10"
    host.run("ip", "addr", "add", "198.51.100.77/24", "dev", "eth1")
    route(host, "203.0.113.1", "via", "198.51.100.1", "src", "198.51.100.77")
    assert underlay(host, seeds=["203.0.113.1"]).address == "198.51.100.77"


def test_policy_rules_count_too(host):
    route(host, "default", "via", "192.0.2.1")
    route(host, "default", "via", "198.51.100.1", "table", "77")
    host.run("ip", "rule", "add", "to", "203.0.113.0/24", "lookup", "77")
    assert underlay(host, seeds=["203.0.113.1"]).address == "198.51.100.10"


def test_a_seed_that_no_route_leads_to_says_nothing(host):
    assert underlay(host, seeds=["203.0.113.1", "198.51.100.1"]).address == "198.51.100.10"


def test_a_host_that_a_seed_names_is_there(host):
    route(host, "default", "via", "192.0.2.1")
    assert underlay(host, seeds=["192.0.2.7", "198.51.100.10"]).address == "198.51.100.10"


def test_no_better_route_moves_a_host_that_has_its_address(host):
    route(host, "default", "via", "192.0.2.1", "metric", "100")
    route(host, "default", "via", "198.51.100.1", "metric", "50")
    for seeds in ([], ["203.0.113.1"], ["198.51.100.1"]):
        assert underlay(host, seeds=seeds, before="192.0.2.10", nic="eth0").address == "192.0.2.10"


def test_a_lost_address_is_replaced_by_another_of_its_card_alone(host):
    route(host, "default", "via", "198.51.100.1")
    host.run("ip", "addr", "del", "192.0.2.10/24", "dev", "eth0")
    with pytest.raises(ConfigError, match="eth0 no longer has an IPv4 address"):
        underlay(host, seeds=["203.0.113.1"], before="192.0.2.10", nic="eth0")
    host.run("ip", "addr", "add", "192.0.2.33/24", "dev", "eth0")
    assert underlay(host, seeds=["203.0.113.1"], before="192.0.2.10", nic="eth0").address == "192.0.2.33"


def test_a_card_that_went_into_a_bridge_has_its_address_there(host):
    ip_batch(host, "link add br0 type bridge", "link set br0 up", "link set eth0 master br0")
    host.run("ip", "addr", "del", "192.0.2.10/24", "dev", "eth0")
    host.run("ip", "addr", "add", "192.0.2.44/24", "dev", "br0")
    assert underlay(host, before="192.0.2.10", nic="eth0").address == "192.0.2.44"
    assert underlay(host, bind="eth0").address == "192.0.2.44"


def test_a_named_card_has_the_address_whatever_it_is(host):
    route(host, "default", "via", "192.0.2.1")
    assert underlay(host, bind="eth1").address == "198.51.100.10"
    assert underlay(host, bind="eth1", family=6).address == "2001:db8::10"
    assert underlay(host, bind="eth1", seeds=["192.0.2.7"], family=4).address == "198.51.100.10"
    host.run("ip", "addr", "add", "203.0.113.5/24", "dev", "eth1")
    assert underlay(host, bind="eth1", seeds=["203.0.113.1"]).address == "203.0.113.5"
    assert underlay(host, bind="eth1", before="192.0.2.10", nic="eth0").address == "198.51.100.10"
    host.run("ip", "link", "property", "add", "dev", "eth1", "altname", "enp3s0")
    assert underlay(host, bind="enp3s0").address == "198.51.100.10"


@pytest.mark.parametrize("bind", ["eth7", "far0", "lo"])
def test_a_named_card_without_address_is_an_error_that_names_it(host, bind):
    with pytest.raises(ConfigError, match=f"this host has no interface {bind} with an address"):
        underlay(host, bind)


def test_the_default_routes_source_is_taken(host):
    route(host, "default", "via", "198.51.100.1", "metric", "200")
    assert underlay(host).address == "198.51.100.10"
    route(host, "default", "via", "192.0.2.1", "metric", "100")
    assert underlay(host).address == "192.0.2.10"


def test_a_preferred_source_goes_before_the_devices_first_address(host):
    host.run("ip", "addr", "add", "192.0.2.20/24", "dev", "eth0")
    route(host, "default", "via", "192.0.2.1", "src", "192.0.2.20")
    assert underlay(host).address == "192.0.2.20"


def test_v4_goes_before_v6(host):
    route(host, "default", "via", "2001:db8::1", "dev", "eth1")
    assert underlay(host).address == "2001:db8::10"
    route(host, "default", "via", "192.0.2.1")
    assert underlay(host).address == "192.0.2.10"


def test_a_family_that_was_asked_for_is_never_left_for_the_other(host):
    route(host, "default", "via", "2001:db8::1")
    assert underlay(host).address == "2001:db8::10"
    with pytest.raises(ConfigError, match="this host has no default route"):
        underlay(host, family=4)
    route(host, "default", "via", "192.0.2.1")
    assert underlay(host, family=4).address == "192.0.2.10"
    assert underlay(host, family=6).address == "2001:db8::10"


def test_a_multipath_default_route_has_devices_too(host):
    route(host, "default", "nexthop", "via", "198.51.100.1", "nexthop", "via", "192.0.2.1")
    assert underlay(host).address in ("192.0.2.10", "198.51.100.10")


def test_temporary_and_deprecated_addresses_are_not_taken(host):
    host.run("ip", "addr", "del", "2001:db8::10/64", "dev", "eth1")
    ip_batch(
        host,
        "addr add 2001:db8::10/64 dev eth1 nodad preferred_lft 0",
        "addr add 2001:db8::11/64 dev eth1 nodad",
    )
    route(host, "default", "via", "2001:db8::1", "dev", "eth1")
    assert underlay(host).address == "2001:db8::11"


def test_an_address_that_the_kernel_prefers_for_privacy_is_not_taken(host):
    """A temporary address is replaced each day."""
    host.run("sysctl", "-qw", "net.ipv6.conf.eth1.use_tempaddr=2")
    host.run(
        "ip",
        "addr",
        "add",
        "2001:db8:1::10/64",
        "dev",
        "eth1",
        "nodad",
        "mngtmpaddr",
        "valid_lft",
        "9000",
        "preferred_lft",
        "8000",
    )

    def temporary():
        told = host.json("ip", "-j", "-6", "addr", "show", "dev", "eth1")[0]["addr_info"]
        return [each["local"] for each in told if each.get("temporary") and not each.get("tentative")]

    until = time.monotonic() + 10
    while not temporary() and time.monotonic() < until:
        time.sleep(0.05)
    (passing,) = temporary()
    route(host, "2001:db8:2::/48", "via", "2001:db8:1::1")
    asked = Address("2001:db8:2::1", 0).packed
    link = host.call(netlink.Netlink)
    assert str(ipaddress.ip_address(host.call(source_towards, link, asked))) == passing
    link.close()
    assert underlay(host, seeds=["2001:db8:2::1"]).address == "2001:db8:1::10"


def test_the_hosts_own_prefixes_are_told_and_nothing_that_all_have(host):
    route(host, "10.1.0.0/16", "via", "192.0.2.1")
    route(host, "10.2.0.0/16", "nexthop", "via", "192.0.2.1", "nexthop", "via", "198.51.100.1")
    route(host, "2001:db8:7::/48", "via", "2001:db8::1")
    route(host, "203.0.113.7", "dev", "eth0")
    route(host, "default", "via", "192.0.2.1")
    route(host, "169.254.0.0/16", "dev", "eth0")
    route(host, "blackhole", "10.3.0.0/16")
    route(host, "10.4.0.0/16", "dev", "eth0", "table", "77")
    assert underlay(host).routes == (
        "10.1.0.0/16",
        "10.2.0.0/16",
        "192.0.2.0/24",
        "198.51.100.0/24",
        "203.0.113.7/32",
        "2001:db8::/64",
        "2001:db8:7::/48",
    )


def test_prefixes_on_our_own_devices_are_not_the_hosts_and_those_on_another_clusters_are(host):
    ip_batch(
        host,
        "link add mo00000001 type bridge",
        "addr add 10.9.0.1/24 dev mo00000001",
        "link set mo00000001 up",
    )
    assert "10.9.0.0/24" in underlay(host, "192.0.2.10").routes
    host.run("ip", "link", "set", "mo00000001", "alias", ALIAS)
    assert "10.9.0.0/24" not in underlay(host, "192.0.2.10").routes
    host.run("ip", "link", "set", "mo00000001", "alias", ALIAS.replace(MARK, "ffffffff"))
    assert "10.9.0.0/24" in underlay(host, "192.0.2.10").routes


def test_addresses_lead_outward_unless_their_device_is_ours_or_has_only_containers_behind_it(here):
    ports = {"veth": "docker0", "tun": "docker0", "vxlan": "docker0", "": "lan"}
    holders = ["lo", "dummy0", "flannel", "docker0", "ours", "lan", "eth0"]
    here.link.kinds = {"dummy0": "dummy", "flannel": "vxlan", "ours": "macvlan", "eth0": ""} | {
        f"p{kind}": kind for kind in ports
    }
    here.ip(
        *(f"link add {name} type bridge" for name in holders[1:]),
        *(f"link add p{kind} master {master} type veth" for kind, master in ports.items()),
        *(f"addr add 10.{n}.0.1/24 dev {name}" for n, name in enumerate(holders)),
        f"link set ours alias {ALIAS}\nlink set lan alias {ALIAS}:lan",
    )
    for wanted in (AddressCriteria("p", nic="eth0"), AddressCriteria(before=ip("10.5.0.1"), nic="p")):
        held = read_underlay(here.link, wanted, MARK).held
        assert {each.nic for each in held if each.outward} == {"lan", "eth0"}
        assert [(each.nic, each.ip, each.prefix) for each in held if each.here] == [
            ("lan", ip("10.5.0.1"), 24)
        ]


def test_which_addresses_are_told_and_which_of_them_last(here, monkeypatch):
    told = [(99, "10.1.0.1", 0, 0), (1, "10.1.0.1", 0, 0x01), (1, "fe80::1", 253, 0)]
    told += [(1, f"fd01::{flags:x}", 0, flags) for flags in (0x01, 0x20, 0x40, 0x80)]
    seen = [
        addresses.AddressInfo(index, ip(text), 24, scope, flags, None) for index, text, scope, flags in told
    ]
    monkeypatch.setattr(addresses, "read", lambda _link: seen)
    held = read_underlay(here.link, AddressCriteria("10.1.0.1"), MARK).held
    assert [(str(ipaddress.ip_address(each.ip)), each.lasting) for each in held] == [
        ("10.1.0.1", True), ("fd01::1", False), ("fd01::20", False), ("fd01::40", False), ("fd01::80", True),
    ]  # fmt: skip


def test_packets_of_an_address_on_lo_leave_by_the_default_routes_of_its_family(here):
    here.ip(
        *(nic(f"eth{n}", 5 + n, f"mtu {1300 + n}") for n in range(3)),
        "addr add 10.1.0.1 dev lo\naddr add fd01::1 dev lo nodad\naddr add 10.2.0.1/24 dev eth0",
        "route add default nexthop dev eth2 nexthop dev eth1\nroute add ::/0 dev eth2",
        "route add ::/0 dev eth0 metric 2000\nroute add fd09::/48 dev eth1",
    )
    found = [
        read_underlay(here.link, AddressCriteria(bind), MARK) for bind in ("10.1.0.1", "fd01::1", "10.2.0.1")
    ]
    assert [(each.mtu, each.nics) for each in found] == [
        (1301, ("eth2", "eth1")),
        (1300, ("eth2", "eth0")),
        (1300, ("eth0",)),
    ]


def test_a_prefix_is_the_hosts_unless_all_its_ways_are_ours_or_lo(here):
    here.sysctl("ipv4/nexthop_compat_mode", 0)  # so a route by a nexthop object names no device
    here.ip(
        nic("eth0", 5),
        f"link set far5 alias {ALIAS}\nlink set lo up\naddr add 10.9.0.1 dev eth0",
        *(
            f"route add {to} dev eth0"
            for to in ("224.0.0.0/4", "127.1.0.0/16", "169.254.0.0/16", "default", "10.1.0.0/24", "fd01::/48")
        ),
        "route add 10.1.0.0/16 nexthop dev far5 nexthop dev eth0",
        "route add 10.2.0.0/16 nexthop dev far5 nexthop dev lo",
        "nexthop add id 7 dev eth0\nroute add 10.3.0.0/16 nhid 7",
    )
    assert read_underlay(here.link, AddressCriteria("10.9.0.1"), MARK).routes == (
        "10.1.0.0/16",
        "10.1.0.0/24",
        "10.3.0.0/16",
        "fd01::/48",
    )


def test_a_source_is_asked_for_by_the_named_card_and_there_is_none_towards_the_host_itself(here):
    here.ip(
        nic("eth0", 5),
        "link set lo up\naddr add 10.1.0.1/24 dev far5\naddr add fd01::1/64 dev far5 nodad",
        "addr add 10.2.0.1/24 dev eth0\naddr add 10.3.0.1/24 dev eth0",
        "route add 10.9.0.0/16 via 10.1.0.9\nroute add 10.9.0.0/16 via 10.3.0.9 metric 5",
    )
    found = [source_towards(here.link, ip(to)) for to in ("10.9.0.1", "fd01::9", "10.1.0.1", "10.8.0.1")]
    assert found == [ip("10.1.0.1"), ip("fd01::1"), None, None]
    seeds = (ip("10.9.0.1"),)
    chosen = [
        read_underlay(here.link, AddressCriteria(bind, seeds=seeds), MARK).address for bind in (None, "eth0")
    ]
    assert chosen == ["10.1.0.1", "10.3.0.1"]


LEASE = "valid_lft 600 preferred_lft 600"
OWN, FLOATING, NEW = "10.0.0.2", "10.0.0.100", "10.0.0.3"
OWN6, FLOATING6, NEW6 = "fd00::2", "fd00::100", "fd00::3"


def gap(own, floating, afterwards):
    """Return the steps of a host that loses its own address while it has a floating one."""
    return [f"add {own}", f"add {floating}", f"del {own.split()[0]}", f"add {afterwards}"]


HISTORIES = {
    "floating /32": (gap(f"{OWN}/24", f"{FLOATING}/32", f"{OWN}/24"), OWN),
    "floating /24": (gap(f"{OWN}/24", f"{FLOATING}/24", f"{OWN}/24"), OWN),
    "both /32": (gap(f"{OWN}/32", f"{FLOATING}/32", f"{OWN}/32"), OWN),
    "new static address": (gap(f"{OWN}/24", f"{FLOATING}/32", f"{NEW}/24"), NEW),
    "new lease": (gap(f"{OWN}/24 {LEASE}", f"{FLOATING}/24", f"{NEW}/24 {LEASE}"), NEW),
    "new lease without a gap": (
        [f"add {OWN}/24 {LEASE}", f"add {FLOATING}/24", f"add {NEW}/24 {LEASE}", f"del {OWN}/24"], NEW,
    ),
    "floating address arrives in the gap": (
        [f"add {OWN}/24", f"del {OWN}/24; add {FLOATING}/32", f"add {OWN}/24"], OWN,
    ),
    "IPv6": (gap(f"{OWN6}/64 nodad", f"{FLOATING6}/64 nodad preferred_lft 0", f"{OWN6}/64 nodad"), OWN6),
    "DHCPv6": (gap(f"{OWN6}/128 nodad {LEASE}", f"{FLOATING6}/128 nodad", f"{NEW6}/128 nodad {LEASE}"), NEW6),
    "renumbered, then a floating address": (gap(f"{OWN}/24", f"{NEW}/24", f"{FLOATING}/24"), NEW),
    "renumbered, then the old address floats": (gap(f"{OWN}/24", f"{NEW}/24", f"{OWN}/32"), NEW),
    "renumbered, then a lease elsewhere": (gap(f"{OWN}/24", f"{NEW}/24", f"10.9.0.2/24 {LEASE}"), NEW),
    "replaced, then the old address too": ([f"add {OWN}/24", f"del {OWN}/24; add {NEW}/24", f"add {OWN}/24"], NEW),
    "a lease beside a static address": ([f"add {OWN}/24", f"add {NEW}/24 {LEASE}"], OWN),
}  # fmt: skip


@pytest.mark.parametrize("bind", [None, "eth0"])
@pytest.mark.parametrize(("steps", "expected"), HISTORIES.values(), ids=HISTORIES)
async def test_host_ends_at_its_own_address_and_not_at_a_floating_one(host, steps, expected, bind):
    (cluster,) = World().hosts
    ip_batch(host, "addr flush dev eth0")
    host.call(Path("/proc/sys/net/ipv4/conf/eth0/promote_secondaries").write_text, "1")
    facts = HostFacts("host", b"", 4789, 1400)
    for step in steps:
        ip_batch(host, *(f"addr {change} dev eth0" for change in step.split("; ")))
        for _ in range(2):  # the periodic check must not forget the lost address
            wanted = AddressCriteria(
                bind, before=facts.vtep, nic="eth0", additional=facts.nic_addresses, lost=facts.lost_address
            )
            found = host.call(host.kernel.underlay, wanted, MARK)
            facts = host_facts(cluster, found)
    assert found.address == expected


def test_default_routes_are_read_in_order_of_preference_from_all_tables(host):
    route(host, "default", "via", "192.0.2.7", "table", "7")
    route(host, "default", "dev", "eth1", "metric", "30")
    route(
        host, "default", "metric", "20", "nexthop", "via", "192.0.2.254", "nexthop", "via", "198.51.100.254"
    )
    route(host, "default", "via", "fe80::1", "dev", "eth1")
    route(host, "203.0.113.0/24", "via", "192.0.2.9")
    eth0, eth1 = (host.kernel.lan.parent(name).index for name in ("eth0", "eth1"))
    assert [
        (hop.version, hop.device, hop.router and str(hop.router)) for hop in host.kernel.default_routes()
    ] == [
        (4, eth0, "192.0.2.254"),
        (4, eth1, "198.51.100.254"),
        (4, eth1, None),
        (6, eth1, "fe80::1"),
        (4, eth0, "192.0.2.7"),
    ]


def test_interfaces_with_a_public_address_are_public_unless_they_are_a_vpns(host):
    def add(name, *ips):
        ip_batch(host, f"link add {name} type veth", *(f"addr add {each} dev {name}" for each in ips))

    add("lan", "10.0.0.1/24", "2001:db8:1::1/64")
    add("ula", "fd00::1/64")
    add("sixonly", "2001:db8:2::1/64")
    add("mixed", "10.0.1.1/24", "192.0.3.1/24")
    add("cgnat", "100.64.0.9/10", "2001:db8:3::1/64")
    for name, parent in (("ms00000001", "eth0"), ("inner", "lan")):
        ip_batch(host, f"link add {name} link {parent} type macvlan", f"addr add 10.0.2.1/32 dev {name}")
    ip_batch(host, "tuntap add vpn mode tun", "addr add 192.0.4.1/24 dev vpn", "addr add 192.0.5.1/32 dev lo")
    assert host.kernel.public_interfaces() == {"eth0", "eth1", "sixonly", "mixed", "cgnat", "ms00000001"}
