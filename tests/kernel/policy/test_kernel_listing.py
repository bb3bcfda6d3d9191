"""Only the policy's table is read from the listing of all bridge tables, which its rules make long."""

from contextlib import closing

import pytest

from meshd.core.plan.firewall import render
from meshd.features.monitor.frames import probe_arrival_ruleset
from meshd.features.policy.nftables import tracking
from meshd.system.kernel.firewall import nfttool
from meshd.system.kernel.firewall.nft import NftTableManager
from meshd.system.kernel.netlink.own_events import OwnEvents


@pytest.fixture
def firewall(site):
    site.isolate("c3")
    site.write()
    with closing(NftTableManager(OwnEvents())) as made:
        site.host.call(made.set, render(gossip_port=7947, vxlan_port=4789), {})
        yield made


def test_a_small_table_is_read_without_the_policys_rules(site, firewall, monkeypatch):
    site.host.run("nft", "add table bridge meshd_probes")
    run, outputs = nfttool.run, []

    def recording(*args, **options):
        outputs.append(run(*args, **options))
        return outputs[-1]

    monkeypatch.setattr(nfttool, "run", recording)
    site.host.call(firewall.current)
    site.host.call(firewall.for_feature_tables("probes", probe_arrival_ruleset().sets).current)
    assert outputs
    assert not any("meshd_policy" in each for each in outputs)
    outputs.clear()
    site.host.call(firewall.for_feature_tables("policy", tracking.SETS).current)
    assert any("meshd_probes" in each for each in outputs), "`list table` would read all tracked connections"


def test_both_listings_agree_so_that_an_upgrade_recognises_the_tables(site, firewall):
    def items(table, large_sets):
        found = firewall.socket.listing("bridge", table, large_sets=large_sets)
        return [item for item in found if "metainfo" not in item]

    for table in ("meshd", "meshd_policy"):
        assert site.host.call(items, table, False) == site.host.call(items, table, True) != []
