"""The policy's table with ``firewall.tracking = "isolated"``."""

import pytest

from tests.support.forgetting import assert_senders_are_reset, entries, sets_of
from tests.support.policy import REMOTE, port
from tests.support.policy_bridge import HOST, OUTSIDE, flow

FORMS = pytest.mark.parametrize("full", [False, True], ids=["reduced", "full"])


def ports_with_entries(site, *kinds):
    return {each["val"]["concat"][0] for each in entries(site.host, *sets_of(*kinds))}


@FORMS
def test_only_tcp_of_endpoints_without_isolation_or_audit_is_untracked(site, full):
    site.set_tracking("isolated")
    if full:
        site.isolate("c4", audit=True)
    for ends in ((2, 3), (3, 4), (REMOTE, 2), (HOST, 3), (2, OUTSIDE)):
        for version in (4, 6):
            for protocol in ("tcp", "udp"):
                assert site.call(flow(*ends, protocol, version=version)).completes(True)
    assert ports_with_entries(site, "open", "brief") == ({port(4)} if full else set())
    assert ports_with_entries(site, "flows") == {port(2), port(3), port(4)}
    saved = site.host.run("nft", "list", "ruleset").stdout
    site.host.run("nft", "-f", "-", input=f"flush ruleset\n{saved}")
    assert site.host.call(site.in_kernel.findings, None) == ([], [])


def test_first_isolation_resets_older_connections_unless_they_are_allowed_either_way(site):
    site.set_tracking("isolated")
    allowed, *others = (site.call(flow(*ends)) for ends in ((2, 3), (4, 3), (4, 3), (3, 4), (3, 4)))
    assert all(each.completes(True) for each in (allowed, *others))
    site.allow("c2", "c3", "80/tcp")
    site.isolate("c3")
    site.write()
    assert allowed.carries(True) == (True, True)
    assert_senders_are_reset([(each.client, each.accepted) for each in others[::2]])
    assert_senders_are_reset([(each.accepted, each.client) for each in others[1::2]])


@FORMS
def test_restart_without_the_setting_tracks_all_before_the_host_is_in_sync(site, full):
    if full:
        site.isolate("c4")
    site.set_tracking("isolated")
    site.tables = site.restarted()
    site.in_kernel = site.kernel.tables_of(site.tables)
    site.write()
    site.tables.keep_inherited(site.in_kernel.inherited)
    assert site.call(flow(2, 3)).completes(True)
    assert ports_with_entries(site, "open") == {port(2), port(3)}


@FORMS
@pytest.mark.parametrize("then", ["saved ruleset", "flush"])
def test_entry_from_earlier_tracking_does_not_return(site, full, then):
    if full:
        site.isolate("c4")
    earlier = site.call(flow(3, 2, "tcp", 5000), source_port=5000)
    assert earlier.completes(True)
    site.host.call(site.copy.refresh)
    saved = site.host.run("nft", "list", "ruleset").stdout
    site.set_tracking("isolated")
    earlier.close()
    reverse = site.call(flow(2, 3, "tcp", 5000), source_port=5000)
    assert reverse.completes(True)
    if then == "saved ruleset":
        site.host.run("nft", "-f", "-", input=f"flush ruleset\n{saved}")
        site.host.call(lambda: site.in_kernel.repair(deletions=True))
    site.isolate("c3")
    site.write()
    if then == "flush":
        site.flush()
    assert_senders_are_reset([(reverse.client, reverse.accepted)])
