"""meshd's tables as the installed nft reads and lists them. Each version of nft has its own keywords and its own way
to print a rule, so `make test-platforms` also runs these tests with a newer one."""

import pytest

from meshd.core.plan.elements import FIELDS, PREFIX, SETS, build_element, pack_map_data
from meshd.core.plan.firewall import render
from meshd.system.kernel.firewall import packetwatch, probe_matches
from meshd.system.kernel.firewall.nft import NftTableManager
from meshd.system.kernel.netlink.own_events import OwnEvents

TEXT = render(gossip_port=7947, vxlan_port=4789)


def example(kinds):
    return [b"mo1" if "ifname" in kind else b"\x06" * FIELDS[kind].size for kind in kinds]


ELEMENTS = {
    build_element(name, *example(spec.key)): pack_map_data(name, *example(spec.data)) if spec.data else b""
    for name, spec in SETS.items()
    if not spec.learned
}


@pytest.fixture
def host(netns):
    """A namespace with the main tables, an element in every set, and the table of a running trace."""
    firewall = NftTableManager(OwnEvents())
    watch = packetwatch.PacketTracer(firewall, OwnEvents(), "meshd")
    netns.call(firewall.set, TEXT, ELEMENTS)
    flows = {
        "tunnel": probe_matches.match_vxlan_probes(bytes(4), bytes(4), 4789),
        "vxlan": probe_matches.match_plain_probes(bytes(16), bytes(16)),
    }
    netns.call(watch.begin, "a", flows)
    yield netns
    netns.call(watch.end, "a")
    firewall.close()


def test_no_chain_or_set_has_a_name_that_could_become_a_keyword(host):
    listed = host.json("nft", "-j", "-t", "list", "ruleset")["nftables"]
    names = {item[kind]["name"] for item in listed for kind in ("chain", "set", "map") if kind in item}
    assert {PREFIX + "vxlan", PREFIX + "members4"} <= names
    assert [name for name in names if not name.startswith(PREFIX)] == []


def test_a_saved_ruleset_loads_after_a_reboot_and_is_recognised(host, make_netns):
    rebooted, firewall = make_netns(), NftTableManager(OwnEvents())
    rebooted.run("nft", "-f", "-", input=host.run("nft", "list", "ruleset").stdout)
    try:
        assert rebooted.call(firewall.current, TEXT) == (TEXT, ELEMENTS)
    finally:
        firewall.close()
