"""What /metrics says, read back with prometheus_client's own parser; and what it costs who does not ask."""

import math
import subprocess
import sys

import pytest
from prometheus_client.parser import text_string_to_metric_families

from meshd import __version__
from meshd.alarms import AlarmKind
from meshd.core.plan.objects import Finding
from meshd.core.state.networks.request import NetworkRequest
from meshd.core.wire.keys import Keyring, RingKey
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import create_network
from meshd.model import Rank
from tests.support.cluster import BOOT
from tests.support.world import World, attach


def page(cluster):
    families = list(text_string_to_metric_families(cluster.api.metrics_page.render().decode()))
    samples = {(s.name, *s.labels.values()): s.value for family in families for s in family.samples}
    return families, samples


def test_every_figure_is_there_under_its_name():
    world = World(3)
    here, there = world.hosts[0], world.hosts[1]
    here.sees(there, Rank.FAILED)
    here.reconciler.found["missing"] = [Finding("fdb", "x", "y")]
    here.gossip.sent, here.gossip.received, here.features.events.event_log.repairs["fdb"] = 7, 8, 6
    here.node.counters.update({"refused tag": 3, "Ping": 5, "syncs": 2, "repairs": 4})
    for lag_s in (0.25, 0.0015):
        here.lag.note(here.clock.now(), lag_s)
    families, samples = page(here)
    assert samples == samples | {
        ("meshd_members", "alive"): 2, ("meshd_members", "failed"): 1, ("meshd_members", "left"): 0,
        ("meshd_repairs_total", "fdb"): 6, ("meshd_repairs_total", "link"): 0, ("meshd_repairs_total", "route"): 0,
        ("meshd_kernel_missing",): 1,
        ("meshd_kernel_stale",): 0, ("meshd_kernel_drift",): 1, ("meshd_loop_lag_seconds",): 0.0015,
        ("meshd_loop_lag_worst_seconds",): 0.25, ("meshd_datagrams_sent_total",): 7, ("meshd_ready",): 1,
        ("meshd_datagrams_received_total",): 8, ("meshd_refused_total", "tag"): 3, ("meshd_syncs_total",): 2,
        ("meshd_digest_repairs_total",): 4, ("meshd_journal_bytes",): 4096,
    }  # fmt: skip
    assert all(family.name.startswith("meshd") and family.documentation for family in families)


@pytest.mark.long
def test_a_daemon_that_nobody_scrapes_does_not_load_the_client():
    code = "import sys, meshd.daemon; sys.exit('prometheus_client' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


async def test_each_figure_comes_from_its_own_source():
    here, there = World(2).hosts
    made = [await create_network(here, NetworkRequest(name)) for name in ("blue", "red")]
    for cookie, (host, name) in enumerate([(here, "red"), *[(there, "blue")] * 2, *[(here, "blue")] * 3], 1):
        last = await attach(host, AttachRequest(name, Netns(cookie, BOOT)))
    here.endpoints.pop(last.id)
    here.networks.pop(made[1].id)
    here.features.hosts.expiry.failed_since, here.ready = {there.me: 900.5, bytes(16): 7}, False
    for code, subject in (("disk", ""), ("names", "one"), ("names", "other")):  # subjects are no labels
        here.alarms.report(AlarmKind(code)("broken", subject=subject))
    here.gossip.send_errors, here.features.events.event_log.flapping_objects, here.disk.bytes = 11, 12, 0
    here.node.counters.update({"Ping": 5, "refused tag": 14, "refused replay": 15})
    here.node.peers.alone_until, here.node.anti_entropy.agreed_at = 900, 987
    samples = page(here)[1]
    del samples["meshd_networks",]
    assert {key: value for key, value in samples.items() if value} == {
        ("meshd_info", __version__): 1, ("meshd_endpoints",): 5, ("meshd_local_endpoints",): 4, ("meshd_health_findings",): 3,
        ("meshd_overload_slowdown",): 1,
        ("meshd_kernel_fights",): 12, ("meshd_disagreement_seconds",): 13, ("meshd_ring_keys",): 1, ("meshd_members", "alive"): 2,
        ("meshd_datagrams_send_errors_total",): 11, ("meshd_member_failed_since_seconds", "host2"): 1_700_000_900.5,
        ("meshd_member_failed_since_seconds", "00000000"): 1_700_000_007,
        ("meshd_refused_total", "tag"): 14, ("meshd_refused_total", "replay"): 15,
        ("meshd_alarm", "disk"): 1, ("meshd_alarm", "names"): 1, ("meshd_network_endpoints", "blue"): 2,
    }  # fmt: skip
    kinds = [key[1] for key in samples if key[0] == "meshd_repairs_total"]
    assert kinds == ["addr", "fdb", "link", "neigh", "nft", "route", "rule"]


@pytest.mark.parametrize(("hosts", "ago_s"), [(1, 100), (2, -1)])
def test_a_host_that_is_alone_or_has_just_agreed_does_not_disagree(hosts, ago_s):
    here = World(hosts).hosts[0]
    here.node.anti_entropy.agreed_at = here.clock.now() - ago_s
    assert page(here)[1]["meshd_disagreement_seconds",] == 0


@pytest.mark.parametrize("agreed_at", [-math.inf, 1000], ids=["never agreed", "agreed long ago"])
def test_disagreement_counts_only_from_the_time_at_which_the_host_found_a_peer(agreed_at):
    here, *others = World(3).hosts
    here.node.anti_entropy.agreed_at = agreed_at
    for other in others:
        here.sees(other, Rank.FAILED)
    here.world.time += 3600
    for other in others:
        here.sees(other, Rank.ALIVE)
        here.world.time += 7
    assert page(here)[1]["meshd_disagreement_seconds",] == 14


@pytest.mark.parametrize(("missing", "stale", "drift"), [(0, 0, 0), (2, 0, 1), (0, 3, 1), (2, 3, 1)])
def test_a_kernel_drifts_by_what_it_lacks_and_by_what_it_has_too_much(missing, stale, drift):
    (here,) = World().hosts
    here.reconciler.found |= {"missing": ["a row"] * missing, "stale": ["a row"] * stale}
    samples = page(here)[1]
    assert [samples[f"meshd_kernel_{name}",] for name in ("missing", "stale", "drift")] == [
        missing,
        stale,
        drift,
    ]


def test_both_keys_count_while_the_cluster_changes_its_key():
    (here,) = World().hosts
    here.node.sealer.keyring = Keyring((RingKey(1, b"a" * 32), RingKey(2, b"b" * 32)))
    assert page(here)[1]["meshd_ring_keys",] == 2


def test_a_host_whose_peers_are_all_down_does_not_disagree():
    here, there = World(2).hosts
    here.world.down.add(there.me)
    assert page(here)[1]["meshd_disagreement_seconds",] == 0
