"""DNS queries leave no entries, and the full table outlasts a restart and a saved ruleset."""

from ipaddress import ip_address

import pytest

from meshd.core.plan import names
from meshd.core.plan.reserved_numbers import MASQUERADED_TTL
from meshd.features.policy.nftables.tracking import FLOW_S
from tests.support.forgetting import TABLE, entries, sets_of
from tests.support.policy import ips, port
from tests.support.policy_bridge import ADDRESSES, HOST, OUTSIDE, OWNER, Flow, flow, text


def listing(site):
    return site.host.run("nft", "-a", "-t", f"list table {TABLE}").stdout


@pytest.mark.parametrize("isolated", ["", "c2", "c3"])
def test_dns_queries_are_not_tracked(site, monkeypatch, isolated):
    if isolated:
        site.isolate(isolated)
        site.isolate(isolated, egress=True)
    site.write()
    handle = listing(site).splitlines()[0]
    site.tables.set_resolvers([*map(text, ADDRESSES[OUTSIDE]), "fe80::1%lan"])
    site.host.call(site.in_kernel.change, site.tables.take_changes())
    for own, server, resolver in zip(ips(3), names.NAME_SERVERS, ADDRESSES[OUTSIDE], strict=True):
        ip = ip_address(server).packed
        monkeypatch.setitem(OWNER, ip, HOST)
        for called in ((ip, "udp"), (ip, "tcp"), (resolver, "udp")):
            assert site.call(Flow(own, *called, 53)).completes(True)
    assert entries(site.host, *sets_of("flows", "open", "brief")) == []
    assert site.passes(flow(4, HOST, "udp", 53), True)
    assert len(entries(site.host, *sets_of("flows"))) == 1
    assert listing(site).splitlines()[0] == handle
    assert site.host.call(site.in_kernel.findings, None) == ([], [])


def test_restarted_daemon_keeps_the_rules_for_inherited_lan_verdicts(site):
    site.isolate("c3", egress=True)
    site.allow("c3", "outside")
    assert site.passes(flow(3, OUTSIDE), True)
    denial = site.tables.key("group_blocks4", port(3), bytes(6), ADDRESSES[OUTSIDE][0], 6, 80)
    site.tables.put("lan", {denial: b""})
    assert not site.passes(flow(3, OUTSIDE), False)
    before = listing(site)
    site.tables = site.restarted()
    site.in_kernel = site.kernel.tables_of(site.tables)
    assert not site.passes(flow(3, OUTSIDE), False)
    assert listing(site) == before


def test_another_versions_table_with_the_same_sets_keeps_their_elements(site):
    site.host.run("sysctl", "-qw", f"net.ipv4.ip_default_ttl={MASQUERADED_TTL}")
    site.isolate("c3")
    site.allow("outside", "c3")
    assert site.call(flow(HOST, 3)).completes(True)
    site.tables = site.restarted()
    site.tables.layout_id = "0" * 16
    site.in_kernel = site.kernel.tables_of(site.tables)
    site.write()
    assert "m_seal_0000" in site.host.run("nft", "list", "chains").stdout
    assert entries(site.host, "disguised4")


def test_ruleset_that_was_saved_with_a_masqueraded_client_loads_again(site):
    site.host.run("sysctl", "-qw", f"net.ipv4.ip_default_ttl={MASQUERADED_TTL}")
    site.isolate("c3")
    site.allow("outside", "c3")
    assert site.call(flow(HOST, 3)).completes(True)
    assert site.passes(flow(HOST, 3), True)
    assert sorted(each["expires"] > FLOW_S for each in entries(site.host, "disguised4")) == [False, True]
    saved = site.host.run("nft", "list", "ruleset").stdout
    site.host.run("nft", "-f", "-", input=f"flush ruleset\n{saved}")
