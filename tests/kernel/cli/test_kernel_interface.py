"""Routes and rules that `meshctl attach` gives a container on several networks; ip(8) reads them."""

import sys
from types import SimpleNamespace

import pytest

from meshctl.errors import Failed
from meshctl.namespaces.interface import configure
from meshctl.namespaces.netns import open_namespace
from meshctl.setup.interfaces import open_host_network
from tests.support.steps import steps_answer

LINKS = "".join(f"link add far{n} up type veth peer net{n} address 02:00:00:00:00:0{n}\n" for n in (1, 2, 3))
PREFIX, LENGTH = {4: "10.{}.0.", 6: "fd0{}::"}, {4: 24, 6: 64}
families = pytest.mark.parametrize("version", [4, 6])


def plumb(wanted, namespace):
    defaults = {"mac": "", "mtu": 1400, "addresses": [], "routes": [], "ipv6": False, "existing": False}
    wanted = defaults | wanted
    wanted["routes"] = [{"via": None} | route for route in wanted["routes"]]
    daemon = SimpleNamespace(post=lambda *_, body: steps_answer(wanted, body))
    configure(daemon, {"id": "ab", "plumb": wanted}, namespace)


@pytest.fixture
def attach(netns):
    """Configure the container's link ``number``, with an address and a default route of each family."""
    netns.run("ip", "-batch", "-", input=LINKS)

    def run(number, **more):
        wanted = {
            "link": "mp1", "ifname": f"net{number}", "mac": f"02:00:00:00:00:0{number}", "mtu": 1400, "ipv6": True,
            "addresses": [f"10.{number}.0.2/24", f"fd0{number}::2/64"],
            "routes": [{"dst": "default", "via": f"{prefix.format(number)}1"} for prefix in PREFIX.values()],
        }  # fmt: skip
        with open_namespace(f"/run/netns/{netns.name}") as namespace:
            netns.call(plumb, wanted | more, namespace)

    return run


def way(number, version, last=2):
    prefix, table = PREFIX[version].format(number), 1000 + number
    rules = [
        {"priority": 32763, "table": table, "source": f"{prefix}{last}", "ports": [1, 32767]},
        {"priority": 32764, "table": 254, "specific": True},
        {"priority": 32765, "table": table, "protocol": 17, "ports": [53, 54]},
    ]
    return {"version": version, "ifname": f"net{number}", "table": table, "prefixes": [f"{prefix}0/{LENGTH[version]}"],
            "gateway": f"{prefix}1", "rules": rules}  # fmt: skip


def rules(netns, version):
    lines = netns.run("ip", "-N", f"-{version}", "rule").stdout.replace("ipproto-", "").splitlines()
    return [" ".join(line.split()) for line in lines if not line.startswith(("0:", "32766:", "32767:"))]


def routes(netns, version, *which):
    found = netns.json("ip", "-j", f"-{version}", "route", "show", *which)
    return {(each["dst"], each.get("gateway"), each["dev"], each.get("metric", 0) % 1024) for each in found}


@families
def test_with_a_second_network_each_address_gets_its_table_in_place_of_an_earlier_ones(
    netns, attach, version
):
    one, two = (PREFIX[version].format(number) for number in (1, 2))
    attach(1, ways=[way(1, 4), way(1, 6)])
    assert rules(netns, version) == []
    netns.run("ip", f"-{version}", "rule", "add", "priority", "32764", "fwmark", "7", "table", "main")
    attach(2, ways=[way(9, version), way(1, version), way(2, version, last=9)])  # net9 is gone
    attach(1, ways=[way(1, version), way(2, version)])
    assert rules(netns, version) == [
        f"32763: from {one}2 sport 1-32767 lookup 1001",
        f"32763: from {two}2 sport 1-32767 lookup 1002",
        "32764: from all fwmark 0x7 lookup 254",
        "32764: from all lookup 254 suppress_prefixlength 0",
        "32765: from all ipproto 17 sport 53-54 lookup 1001",
        "32765: from all ipproto 17 sport 53-54 lookup 1002",
    ]
    subnet = {4: "10.1.0.0/24", 6: "fd01::/64"}[version]
    assert routes(netns, version, "table", "1001") == {
        ("default", f"{one}1", "net1", 0),
        (subnet, None, "net1", 0),
    }


@families
def test_a_single_address_gets_a_table_unless_its_link_is_the_way_out(netns, attach, version):
    attach(3, routes=[], ways=[way(3, version)])
    attach(1, routes=[{"dst": "default", "via": way(1, version)["gateway"]}])
    attach(2, ways=[way(2, version)])
    attach(1, ways=[way(1, version)])
    assert {line.split()[-1] for line in rules(netns, version) if "sport" in line} == {"1002", "1003"}


def test_each_family_ranks_its_default_routes_and_no_others(netns, attach):
    netns.run(
        "ip",
        "-batch",
        "-",
        input="route add default dev far1 table 7 metric 50\nroute add unreachable default metric 60",
    )
    attach(1, routes=[{"dst": "default"}])
    for _ in range(2):
        attach(2)
        attach(3, routes=[{"dst": "0.0.0.0/0"}, {"dst": "::/0"}, {"dst": "192.0.2.0/24", "via": "10.3.0.9"}])
    assert routes(netns, 4, "proto", "static") == {
        ("default", None, "net1", 0),
        ("default", "10.2.0.1", "net2", 1),
        ("default", None, "net3", 2),
        ("192.0.2.0/24", "10.3.0.9", "net3", 0),
    }
    assert routes(netns, 6, "proto", "static") == {
        ("default", "fd02::1", "net2", 0),
        ("default", None, "net3", 1),
    }


def test_a_link_is_not_taken_for_ours_by_its_name_or_while_ours_is_still_outside(attach):
    for other in ({"mac": "02:00:00:00:00:09"}, {"link": "far1"}):
        with pytest.raises(Failed, match="already has an interface net1"):
            attach(1, **other)


def test_a_link_that_cannot_be_moved_is_not_said_to_be_gone(netns, make_netns):
    netns.run("ip", "link", "add", "mp1", "type", "bridge")
    with (
        open_namespace(f"/run/netns/{make_netns().name}") as namespace,
        pytest.raises(Failed, match="mp1 cannot be moved"),
    ):
        netns.call(plumb, {"link": "mp1", "ifname": "eth0"}, namespace)


def test_ipv4_needs_no_ipv6_in_the_kernel(netns, attach):
    netns.run("ip", "link", "set", "net1", "mtu", "1000")  # too small for IPv6
    attach(1, ipv6=False, mtu=1000, addresses=["10.1.0.2/24"], routes=[])
    assert routes(netns, 4) == {("10.1.0.0/24", None, "net1", 0)}


def read(netns, query):
    def opened_there():
        with open_host_network() as host:
            return query(host)

    return netns.call(opened_there)


def test_init_reads_links_addresses_and_sources_as_they_are(netns):
    script = """
        link add br0 index 49 up type bridge
        link add eth0 index 50 type veth peer far0 index 51
        link set eth0 master br0
        address add 10.1.0.2/24 dev br0
        address add 10.1.0.3/24 dev br0
        address add 10.2.0.2 peer 10.2.0.1 dev eth0
        address add fe80::2/64 dev eth0 nodad
        address add fd00::2/64 dev lo nodad
        address add fd00::3/64 dev lo nodad preferred_lft 0
        address add fd00::4/64 dev eth0
    """
    netns.run("ip", "-batch", "-", input=script)
    assert read(netns, lambda host: host.interfaces()[50]) == ("eth0", "veth", 49, ())
    addresses = read(netns, lambda host: host.addresses())
    assert {str(each.at): each.stable for each in addresses if not each.at.is_loopback} == {
        "10.1.0.2/24": True, "10.1.0.3/24": True, "10.2.0.2/32": True,
        "fd00::2/64": True, "fd00::3/64": False, "fd00::4/64": False,
    }  # fmt: skip
    lookups = [("10.1.0.9", 0), ("10.1.0.2", 0), ("192.0.2.1", 0), ("192.0.2.1", 49), ("fd00::2", 0)]
    sources = read(netns, lambda host: [host.source(*each) for each in lookups])
    assert sources == ["10.1.0.2", None, None, "10.1.0.2", None]


def test_a_table_has_all_prefixes_and_a_rule_all_its_conditions_and_each_old_rule_goes(netns, attach):
    for port in (53, 63):
        rule = {"table": 1001, "source": "10.1.0.2", "protocol": 17, "ports": [port, 99], "specific": True}
        more = {"prefixes": ["10.1.0.0/24", "10.9.0.0/24"], "rules": [rule | {"priority": n} for n in (7, 8)]}
        attach(1, routes=[], ways=[way(1, 4) | more])
    assert {route[0] for route in routes(netns, 4, "table", "1001")} == {
        "default",
        "10.1.0.0/24",
        "10.9.0.0/24",
    }
    assert rules(netns, 4) == [
        f"{n}: from 10.1.0.2 ipproto 17 sport 63-99 lookup 1001 suppress_prefixlength 0" for n in (7, 8)
    ]


def test_the_link_attached_first_keeps_its_routes_whatever_its_index(netns, attach):
    wanted = [{"dst": "default"}, {"dst": "192.0.2.0/24"}]
    attach(2, routes=wanted)
    attach(1, routes=wanted)
    attach(2, routes=wanted, ways=[way(2, 4)])
    assert (rules(netns, 4), routes(netns, 4, "192.0.2.0/24")) == ([], {("192.0.2.0/24", None, "net2", 0)})


def test_a_route_by_a_device_without_an_address_has_no_source(netns):
    netns.run("ip", "link", "add", "bare0", "up", "type", "bridge")
    netns.run("ip", "route", "add", "192.0.2.0/24", "dev", "bare0")
    assert read(netns, lambda host: host.source("192.0.2.1")) is None


def test_only_an_interface_on_the_lan_announces_its_addresses(netns, attach):
    attach(1, link="mu1")
    attach(2)
    for setting in ("ipv4/conf/net{}/arp_notify", "ipv6/conf/net{}/ndisc_notify"):
        paths = (f"/proc/sys/net/{setting.format(number)}" for number in (1, 2))
        assert netns.run("cat", *paths).stdout.split() == ["1", "0"]


@pytest.mark.parametrize("name", ["enp3s0", "enP65p1s0f0np0v12"])
def test_a_link_is_found_by_an_alternative_name(netns, name):
    netns.run("ip", "link", "add", "eth0", "index", "50", "type", "bridge")
    netns.run("ip", "link", "property", "add", "dev", "eth0", "altname", name)
    assert read(netns, lambda host: host.interfaces()[50].altnames) == (name,)


@pytest.mark.long
def test_init_finds_its_address_when_started_as_a_program(netns, tmp_path):
    """The entry point blocks modules that it expects no command to import."""
    netns.run("ip", "-batch", "-", input=LINKS + "link set net1 up\naddress add 10.1.0.2/24 dev net1")
    said = netns.json(
        sys.executable, "-m", "meshctl", "-o", "json", "init", "--config-dir", str(tmp_path / "etc")
    )
    assert said["config"] == str(tmp_path / "etc/meshd.toml")
