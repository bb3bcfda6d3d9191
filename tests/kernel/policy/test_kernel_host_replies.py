"""The host and a masqueraded client share an address, but each follows its own rule, in both directions."""

import pytest

from meshd.core.plan.reserved_numbers import MASQUERADED_TTL
from tests.support.policy_bridge import HOST, flow

CLIENT_PORT = 5000
MASQUERADE = f"""table inet disguise {{
    chain out {{
        type filter hook output priority 0
        MATCH ip ttl set {MASQUERADED_TTL}
        MATCH ip6 hoplimit set {MASQUERADED_TTL}
    }}
}}"""


def masquerade(site, match=f"th sport {CLIENT_PORT}"):
    site.host.run("nft", "-f", "-", input=MASQUERADE.replace("MATCH", match))


def listing(site):
    return site.host.run("nft", "-a", "-t", "list", "table", "bridge", "meshd_policy").stdout


@pytest.mark.parametrize(("removed", "kept"), [("host", "outside"), ("outside", "host")])
def test_removing_one_callers_rule_cuts_only_its_connections(site, removed, kept):
    masquerade(site)
    site.isolate("c3")
    rules = {each: site.allow(each, "c3", "80/tcp", "80/udp") for each in ("host", "outside", "c3")}
    flows = [flow(HOST, 3, protocol, 80, version) for protocol in ("tcp", "udp") for version in (4, 6)]
    calls = {}
    for caller, source_port in (("host", 0), ("outside", CLIENT_PORT)):
        calls[caller] = [site.call(each, source_port) for each in flows]
        assert all(each.completes(True) for each in calls[caller])
    site.remove(rules[removed])
    site.write()
    assert {each.carries(False) for each in calls[removed]} == {(False, False)}
    assert {each.carries(True) for each in calls[kept]} == {(True, True)}


def test_the_host_gets_its_replies_on_ports_that_a_denied_client_has_used(site):
    flows = [flow(HOST, 3, *kind, version) for kind in (("udp", 80), ("icmp", 0)) for version in (4, 6)]
    assert all(site.passes(each, True) for each in flows)  # resolves the neighbours
    site.isolate("c3")
    rule = site.allow("outside", "c3")
    site.allow("host", "c3")
    masquerade(site, "meta length > 1000")
    calls = [site.call(each) for each in flows]
    assert all(each.completes(True, size=1000) for each in calls)
    site.remove(rule)
    site.write()
    assert not any(each.completes(False, size=1000) for each in calls)
    assert all(each.completes(True) for each in calls)


def test_the_rules_are_added_once_and_without_recreating_the_table(site):
    site.write()
    handle = listing(site).splitlines()[0]
    site.isolate("c3")
    site.write()
    extended = listing(site)
    assert extended.splitlines()[0] == handle
    assert "m_disguised4" in extended
    site.tables = site.restarted()
    site.in_kernel = site.kernel.tables_of(site.tables)
    site.write()
    assert listing(site) == extended
    assert site.host.call(site.in_kernel.findings, None) == ([], [])
