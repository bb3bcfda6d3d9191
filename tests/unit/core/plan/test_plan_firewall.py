"""The firewall's text and elements. What its rules do to packets is tested on the real kernel (tests/kernel, tests/lab)."""

import re
import subprocess

import msgspec
import pytest

from meshd.core.plan import elements, firewall, firewall_elements, names
from meshd.core.plan.changes.diff import diff
from meshd.core.plan.changes.ops import DelElement, PutElement, SetFirewall
from meshd.core.plan.desired import desired_kernel_state
from meshd.model import Network, Subnet
from tests.plan_world import BLUE, BRIDGE, HOSTS, LAN, A, B, blue_on_two_hosts, facts, id_of, ip4


def table(gossip=7947, vxlan=4789):
    return firewall.render(gossip_port=gossip, vxlan_port=vxlan)


def said(found):
    """Elements as text, by set."""
    by_set = {}
    for of in sorted(found):
        by_set.setdefault(of.set, []).append(elements.format_element(of, found[of]))
    return by_set


def published(*texts, ips=("10.1.0.2",)):
    world = blue_on_two_hosts()
    id_ = world.endpoint("web", BLUE, A, *ips)
    world.endpoints[id_] = msgspec.structs.replace(world.endpoints[id_], published=texts)
    return world


def in_a_namespace(*commands, stdin):
    script = " && ".join(commands)
    return subprocess.run(
        ["unshare", "-n", "sh", "-c", script], input=stdin, capture_output=True, text=True, check=False
    )


def test_firewall_rules_depend_only_on_the_gossip_and_vxlan_ports():
    world = blue_on_two_hosts()
    few = desired_kernel_state(world.view()).firewall
    for n in range(3, 60):
        world.endpoint(f"e{n}", BLUE, A, f"10.1.0.{n}")
    world.networks[LAN] = BRIDGE
    assert desired_kernel_state(world.view()).firewall == few == table()
    assert "udp dport { 4789, 7000 } iifname @m_bridges drop" in table(gossip=7000)
    assert "tcp dport 7000 iifname @m_bridges drop" in table(gossip=7000)


def test_custom_port_renames_the_tables_and_blocks_containers_from_all_cluster_ports():
    text = table(gossip=7000, vxlan=8472)
    assert "table inet meshd-8472 {" in text
    assert "table bridge meshd-8472 {" in text
    assert 'udp dport { 4789, 7000, 7947, 8472 } iifname "mo*" oifname != "mo*" goto m_guarded' in text
    assert 'tcp dport { 7000, 7947 } iifname "mo*" oifname != "mo*" goto m_guarded' in text
    assert "th sport { 4789, 7000, 7947, 8472 } ct label set" in text
    assert "FROM" not in text
    assert "udp dport 8472 goto m_vxlan" in text


def test_host_without_networks_has_no_firewall_tables():
    world = blue_on_two_hosts()
    world.networks.clear()
    world.release("web")
    kernel = desired_kernel_state(world.view())
    assert (kernel.firewall, kernel.elements) == ("", {})


def test_networks_members_and_endpoints_become_nftables_set_elements():
    host_if = names.veth(id_of("web"))
    mac = names.endpoint_mac(id_of("web")).hex(":")
    assert said(desired_kernel_state(blue_on_two_hosts().view()).elements) == {
        "bridges": ['"mo11111111"'],
        "ways": ['"mo11111111"'],
        "same": ['"mo11111111" . "mo11111111"'],
        "vnis": ["0x001389"],
        "members4": ["192.0.2.1", "192.0.2.2", "192.0.2.3"],
        "hosts4": ["192.0.2.1", "192.0.2.2", "192.0.2.3"],
        "ports": [f'"{host_if}"'],
        "macs": [f'"{host_if}" . {mac}'],
        "ips4": [f'"{host_if}" . 0x{mac.replace(":", "")}0800 . 0x0a010002'],
        "targets4": [f'"{host_if}" . 10.1.0.2'],
    }


def test_an_endpoint_with_v6_may_use_its_own_link_local_address():
    world = blue_on_two_hosts()
    v6 = bytes.fromhex("fd000001000000000000000000000002")
    world.endpoint("web", BLUE, A, "10.1.0.2", v6, mac=bytes.fromhex("02aabbccddee"))
    found = said(desired_kernel_state(world.view()).elements)
    port = f'"{names.veth(id_of("web"))}"'
    ips = ["0xfd000001000000000000000000000002", "0xfe8000000000000000aabbfffeccddee"]
    assert found["ips6"] == [f"{port} . 0x02aabbccddee86dd . {ip}" for ip in ips]
    assert [one.rpartition(" ")[2] for one in found["targets6"]] == ips


def test_internal_network_is_in_the_internal_set_and_a_bridge_has_no_vni():
    inside = Network("dark", "overlay", (Subnet("10.1.16.0/20", ""),), vni=5002, internal=True)
    assert said(firewall_elements.network_elements("mo2", inside, ["mox2"]))["internal"] == [
        '"mo2"',
        '"mox2"',
    ]
    assert set(said(firewall_elements.network_elements("mo33333333", BRIDGE))) == {"bridges", "ways", "same"}


@pytest.mark.parametrize("name", ["bridges", "ways"])
def test_device_name_is_extracted_from_a_set_element(name):
    assert elements.device_name_in_key(elements.build_element(name, b"mo11111111")) == "mo11111111"


def test_ipv6_member_is_in_a_separate_nftables_set():
    world = blue_on_two_hosts(hosts={**HOSTS, B: facts(bytes.fromhex("20010db8000000000000000000000002"))})
    found = said(desired_kernel_state(world.view()).elements)
    assert (found["members6"], found["members4"]) == (["2001:db8::2"], ["192.0.2.1", "192.0.2.3"])


PUBLISHED = {
    "8080:80/tcp": {"everywhere4": ["tcp . 8080 : 10.1.0.2 . 80"]},
    "0.0.0.0:53:53/udp": {"everywhere4": ["udp . 53 : 10.1.0.2 . 53"]},
    "[::]:53:53/udp": {},
    "192.0.2.1:90-91:80-81/sctp": {
        "publish4": ["192.0.2.1 . sctp . 90 : 10.1.0.2 . 80", "192.0.2.1 . sctp . 91 : 10.1.0.2 . 81"]
    },
}


@pytest.mark.parametrize("text", PUBLISHED)
def test_published_port_becomes_a_dnat_map_element(text):
    found = said(desired_kernel_state(published(text).view()).elements)
    assert {name: listed for name, listed in found.items() if name[:3] in ("pub", "eve")} == PUBLISHED[text]


def test_published_port_maps_to_the_endpoint_address_of_the_same_family():
    world = published("8080:80/tcp", ips=("10.1.0.2", bytes.fromhex("fd000001000000000000000000000002")))
    found = said(desired_kernel_state(world.view()).elements)
    assert found["everywhere6"] == ["tcp . 8080 : fd00:1::2 . 80"]
    assert found["everywhere4"] == ["tcp . 8080 : 10.1.0.2 . 80"]


def test_published_port_with_an_unknown_protocol_is_ignored():
    """A daemon that was rolled back did not start."""
    assert (
        desired_kernel_state(published("9:9/quic", "8080:80/tcp").view()).elements
        == desired_kernel_state(published("8080:80/tcp").view()).elements
    )


def test_bridge_has_route_localnet_only_while_a_port_is_published():
    assert desired_kernel_state(published("8080:80/tcp").view()).links["mo11111111"].localnet
    assert not desired_kernel_state(published().view()).links["mo11111111"].localnet


def test_remote_endpoints_published_port_adds_no_local_dnat():
    world = blue_on_two_hosts()
    id_ = world.endpoint("db", BLUE, B, "10.1.0.66")
    world.endpoints[id_] = msgspec.structs.replace(world.endpoints[id_], published=("8080:80/tcp",))
    assert "everywhere4" not in said(desired_kernel_state(world.view()).elements)


ROUTED_V6 = bytes.fromhex("20010db8007700000000000000000002")


def test_routed_address_skips_masquerading_and_opens_its_published_ports():
    listed = ("8080:80/tcp", "0.0.0.0:53:53/udp", "[2001:db8::1]:9000:90/udp")
    world = published(*listed, ips=("10.1.0.2", ROUTED_V6))
    before = desired_kernel_state(world.view()).elements
    world.networks[BLUE] = msgspec.structs.replace(world.networks[BLUE], options={"routed": "ipv6"})
    after = desired_kernel_state(world.view()).elements
    assert said({of: after[of] for of in after.keys() - before.keys()}) == {
        "routed6": ["2001:db8:77::2"],
        "open6": ["2001:db8:77::2 . tcp . 80"],
    }
    assert before.items() <= after.items()


@pytest.mark.parametrize("there", [10, 400])
def test_new_endpoint_adds_a_constant_number_of_set_elements(there):
    world = blue_on_two_hosts()
    for n in range(there):
        world.endpoint(f"e{n}", BLUE, A, ip4(f"10.1.{1 + n // 250}.{n % 250}"))
    before = desired_kernel_state(world.view())
    id_ = world.endpoint("new", BLUE, A, "10.1.0.3")
    world.endpoints[id_] = msgspec.structs.replace(world.endpoints[id_], published=("8080:80/tcp",))
    after = desired_kernel_state(world.view())
    sort = (PutElement, DelElement, SetFirewall)
    added = [op for op in diff(after, before, deletions=True) if isinstance(op, sort)]
    assert sorted(op.key.set for op in added) == [
        "everywhere4",
        "ips4",
        "loops",
        "macs",
        "ports",
        "selves4",
        "targets4",
    ]
    removed = [op for op in diff(before, after, deletions=True) if isinstance(op, sort)]
    assert removed == [DelElement(op.key) for op in added]


def everything():
    world = published("8080:80/tcp", "[2001:db8::1]:9000:90/udp", ips=("10.1.0.2", bytes(15) + b"\x02"))
    world.networks[LAN] = BRIDGE
    world.networks[BLUE] = msgspec.structs.replace(world.networks[BLUE], options={"routed": "ipv4,ipv6"})
    return desired_kernel_state(world.view()).elements


@pytest.mark.namespaces
def test_nft_loads_and_reloads_the_firewall_tables():
    text = firewall.script_with_elements(table(), everything())
    replace = "".join(f"table {f} meshd\ndelete table {f} meshd\n" for f in ("inet", "bridge")) + text
    twice = in_a_namespace("nft -f - ", "nft list ruleset >&2", stdin=replace + replace)
    assert twice.returncode == 0, twice.stderr
    assert "masquerade" in twice.stderr
    for listed in (
        "192.0.2.2",
        "tcp . 8080 : 10.1.0.2 . 80",
        "2001:db8::1 . udp . 9000 : ::2 . 90",
        "10.1.0.2 . tcp . 80",
    ):
        assert listed in twice.stderr


@pytest.mark.namespaces
def test_nft_lists_the_rules_as_they_were_written():
    if " v1.0.6 " not in in_a_namespace("nft --version", stdin="").stdout:
        pytest.skip("needs nft 1.0.6: later versions word the same rules differently")
    listed = in_a_namespace("nft -f -", "nft list ruleset", stdin=table())

    def words(text):  # nft orders what is between braces as it likes
        return sorted(re.sub(r"[\s,]+|#.*|(timeout|gc-interval) \d\w+", " ", text).split())

    assert words(listed.stdout) == words(table())


@pytest.mark.parametrize(
    ("vxlan", "whose"),
    [(4789, "tcp dport 7947 iifname @m_bridges drop"), (8472, 'tcp dport 7947 iifname "mo*" drop')],
)
def test_custom_vxlan_port_blocks_gossip_from_containers_of_every_cluster(vxlan, whose):
    assert whose in table(vxlan=vxlan).partition("chain m_containers")[2]
    assert ('iifname "mo*" oifname' in table(vxlan=vxlan)) == (vxlan != 4789)


def test_set_names_are_unique_and_elements_need_their_tables():
    declared = re.findall(r"\t(?:set|map) (\w+) \{", table())
    assert len(declared) == len({*declared})
    assert firewall.script_with_elements("", everything()) == ""


def test_publishing_endpoint_gets_hairpin_elements_in_both_families():
    found = said(everything())
    assert found == found | {
        "selves4": ["10.1.0.2 . 10.1.0.2"], "selves6": ["::2 . ::2"], "routed4": ["10.1.0.2"], "open4": ["10.1.0.2 . tcp . 80"],
    }  # fmt: skip


def test_only_a_bridge_network_isolates_its_ports():
    assert not firewall_elements.isolates_ports(
        Network("blue", "overlay", (), options={"isolate-ports": "yes"})
    )


def test_only_concatenated_set_keys_are_padded():
    assert elements.build_element("vnis", b"abc").key == b"abc"
    port = elements.build_element("everywhere4", b"\x84", b"\0\x50")
    assert (port.key, elements.format_element(port)) == (b"\x84\0\0\0\0\x50\0\0", "sctp . 80")


def test_port_published_for_one_family_is_open_only_in_that_family():
    world = published("0.0.0.0:53:53/udp", "[::]:64-65:54-55/udp", ips=("10.1.0.2", ROUTED_V6))
    assert said(firewall_elements.no_masquerade_elements(world.endpoints[id_of("web")], {4, 16})) == {
        "routed4": ["10.1.0.2"],
        "routed6": ["2001:db8:77::2"],
        "open4": ["10.1.0.2 . udp . 53"],
        "open6": ["2001:db8:77::2 . udp . 54", "2001:db8:77::2 . udp . 55"],
    }


def test_unknown_network_is_firewalled_regardless_of_device_order():
    links = [*desired_kernel_state(blue_on_two_hosts().view()).links.values()]
    for order in (links, links[::-1]):
        assert said(firewall_elements.unknown_network_isolation_elements(order)).keys() == {
            "bridges",
            "ways",
            "same",
            "internal",
            "vnis",
        }


def test_a_port_may_use_the_virtual_addresses_of_both_families():
    web = published(ips=("10.1.0.2", ROUTED_V6)).endpoints[id_of("web")]
    vips = ip4("10.1.0.9"), b"\xfd" * 16
    more = (
        firewall_elements.allowed_source_elements("mh1", web, vips).keys()
        - firewall_elements.allowed_source_elements("mh1", web).keys()
    )
    assert {
        (of.set, elements.unpack_key_fields(of)[-1]) for of in [*more, *firewall_elements.vip_elements(vips)]
    } == {
        (name + family, vip)
        for name in ("ips", "targets", "vips")
        for family, vip in zip("46", vips, strict=True)
    }


def test_set_elements_are_written_in_sorted_order():
    assert elements.add_element_commands(
        firewall_elements.member_vtep_elements([bytes(16), ip4("192.0.2.2"), ip4("192.0.2.1")]), "t"
    ) == ("add element inet t m_members4 { 192.0.2.1, 192.0.2.2 }\nadd element inet t m_members6 { :: }\n")


def chains(text):
    return dict(re.findall(r"\tchain (\w+) \{\n(.*?)\n\t\}", text, re.DOTALL))


def test_firewall_has_no_unused_chains_or_sets_except_those_that_only_record():
    for text in table().split("table bridge"):
        inner = {name for name, rules in chains(text).items() if " hook " not in rules}
        assert {*re.findall(r"(?:goto|jump) (\w+)", text)} == inner
        declared = {*re.findall(r"\t(?:set|map) (\w+) \{", text)}
        used = {*re.findall(r"@(\w+)\s", re.sub(" # with .*", "", text))}
        assert used == declared - {"m_vips4", "m_vips6", "m_guests"}


def test_ipv4_and_ipv6_rules_match_except_for_loopback():
    text = table().partition("table bridge")[0].replace("fd53::53", "169.254.53.53")
    text = re.sub(r"daddr \{.*\}", "daddr PRIVATE", text.replace("hoplimit", "ttl"))
    text = re.sub(" # with ip _gate", "", text)  # the table of either family would do
    for name, body in chains(text).items():
        rules = [rule for rule in body.splitlines() if not re.search(r"127\.0|::1 ", rule)]
        four = [rule for rule in rules if "ip " in rule]
        six = [rule.replace("ip6", "ip").replace("icmpv6", "icmp") for rule in rules if "ip6 " in rule]
        assert four == [re.sub(r"(?<=[a-z])6\b", "4", rule) for rule in six], name
