"""How tracked connections survive a repair of the policy's table, also if there are many."""

import msgspec
import pytest

from meshd.errors import KernelError
from meshd.features.policy.enforce import connections
from meshd.features.policy.nftables.tracking import IDLE_S
from meshd.system.kernel.firewall import nftelements, nfttool
from tests.support import tracked
from tests.support.policy import port
from tests.support.policy_bridge import flow, waiting
from tests.support.safety import promise

MANY = 23_000  # the hash table grows at 24,576 entries, and a dump misses some meanwhile
PREFILLED = "100.64.0.1 "
TABLE = "bridge meshd_policy"


@pytest.fixture
def scripts(monkeypatch):
    """The scripts that nft has been given."""
    found = []
    run = nfttool.run

    def record(*arguments, **options):
        found.extend(arguments[2:])
        return run(*arguments, **options)

    monkeypatch.setattr(nfttool, "run", record)
    return found


def crowd(site, name="open_in4"):
    tracked.prefill(site.host.name, name, port(3), MANY)
    site.host.call(site.copy.refresh)


def restore_backlog(site):
    site.host.call(lambda: [*map(site.in_kernel.learn, site.copy.backlog)])


@pytest.mark.guest
def test_the_rules_return_before_many_tcp_entries_and_open_nothing(site, scripts):
    forbidden = [site.call(flow(4, 3, protocol)) for protocol in ("tcp", "udp")]
    assert all(call.completes(True) for call in forbidden)
    site.isolate("c3")
    site.allow("c2", "c3")
    pooled = site.call(flow(3, 4, version=6))
    assert pooled.completes(True)
    crowd(site)
    before = tracked.entries(site.host.name).keys()

    site.flush()
    assert not tracked.entries(site.host.name)
    assert site.passes(flow(2, 3), True)
    for call in forbidden:
        assert call.carries(False) == (False, False)
    pooled.client.send(b"early")
    with promise("a connection of unknown origin carries nothing"):
        assert not waiting(pooled.accepted)

    restore_backlog(site)
    assert tracked.entries(site.host.name).keys() >= before
    assert waiting(pooled.accepted, 60)
    assert pooled.accepted.recv(9) == b"early"
    assert scripts
    assert not any(PREFILLED in script for script in scripts)


def test_many_udp_flows_of_an_isolated_endpoint_return_with_the_rules(site, scripts):
    site.isolate("c3")
    site.write()
    crowd(site, "flows_in4")
    site.flush()
    assert len(tracked.entries(site.host.name, ["flows_in4"])) == MANY
    assert not any(PREFILLED in script for script in scripts)


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(f"flush table {TABLE}", marks=pytest.mark.guest),
        "delete table inet meshd_policy",
        (
            f"add chain {TABLE} theirs {{ type filter hook forward priority 0; policy drop; }}; "
            f"add counter {TABLE} theirs; add chain {TABLE} m_sent {{ policy drop; }}"
        ),
        f"add table {TABLE} {{ flags dormant; }}",
    ],
    ids=["flushed", "half deleted", "extended", "dormant"],
)
def test_a_changed_table_is_repaired_around_its_entries(site, scripts, change):
    site.isolate("c3")
    pooled = site.call(flow(3, 4))
    assert pooled.completes(True)
    tracked.prefill(site.host.name, "open_in4", port(3), 10)
    before = tracked.entries(site.host.name).keys()
    site.host.run("nft", change)
    site.host.call(lambda: site.in_kernel.repair(deletions=True))
    assert tracked.entries(site.host.name).keys() == before
    assert pooled.carries(True) == (True, True)
    assert not site.call(flow(4, 3)).completes(False)
    assert "theirs" not in site.host.run("nft", "-t", "list", "ruleset").stdout
    assert not any(PREFILLED in script for script in scripts)


@pytest.mark.parametrize("reloads", [False, True], ids=["flush", "saved ruleset"])
def test_a_second_flush_during_the_repair_loses_no_entry(site, reloads):
    site.isolate("c4")
    site.write()
    saved = site.host.run("nft", "list", "ruleset").stdout
    forbidden = site.call(flow(2, 3, "udp"))
    assert forbidden.completes(True)
    site.isolate("c3")
    site.write()
    site.host.call(site.copy.refresh)

    def restore_and_flush(*arguments):
        site.tables.restore = site.copy.starting
        found = site.copy.starting(*arguments)
        site.host.run("nft", "-f", "-", input="flush ruleset\n" + saved * reloads)
        return found

    site.tables.restore = restore_and_flush
    with pytest.raises(KernelError):
        site.flush()
    site.host.call(lambda: site.in_kernel.repair(deletions=True))
    assert forbidden.carries(False) == (False, False)


def test_a_restored_entry_keeps_its_idle_time(site):
    site.isolate("c3")
    site.write()
    tracked.prefill(site.host.name, "open_in6", port(3), 1, idle_s=IDLE_S // 2)
    site.host.call(site.copy.refresh)
    site.flush()
    assert [*tracked.entries(site.host.name).values()] == [pytest.approx(IDLE_S / 2, rel=0.01)]


def test_the_saved_copy_has_the_released_format(site, tmp_path):
    assert site.call(flow(3, 4)).completes(True)
    dump = site.host.call(site.copy.refresh)
    saved = (tmp_path / "copy").read_bytes()
    periods = msgspec.msgpack.decode(saved, type=list[connections.DumpWithLog])
    assert periods[-1].dump == dump


def test_flush_after_a_transaction_without_effect_is_repaired(site):
    site.isolate("c3")
    site.write()
    table = site.in_kernel._firewall
    existing = nftelements.pack_add(table.table, {site.tables.key("watched", port(3)): b""}, site.tables.sets)
    assert site.host.call(table.socket.add_if_missing, existing) == []
    site.flush()
    assert not site.passes(flow(2, 3), False)
