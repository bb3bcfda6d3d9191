"""How recorded ports are kept in their bridges."""

import msgspec
import pytest
import trio
from msgspec.structs import replace

from meshd.core.plan.host.bridges import DeviceConfiguration, NicMoveRequest
from meshd.core.plan.objects import Finding
from meshd.features.bridges import bridges, ports
from meshd.features.bridges import keeper as bridgekeep
from meshd.features.bridges.keeper import BACKOFF_MAX_S, PortKeeper
from meshd.model import BridgePort
from tests.support.bridges import (
    ETH_MAC,
    REFUSED,
    boottime,
    no_managers,
    recorded,
    site,
)
from tests.unit.interleave import waits_for

__all__ = ["boottime", "no_managers", "site"]


async def confirmed(site):
    await site.add()
    await ports.confirm(site.cluster)
    site.kernel.on[2] = DeviceConfiguration()
    site.kernel.moves.clear()
    return PortKeeper(site.cluster)


async def test_a_port_that_is_right_is_left_alone(site, autojump_clock):
    keeper = await confirmed(site)
    await keeper.check_ports()
    assert (
        site.kernel.moves,
        await bridgekeep.missing_port_findings(site.cluster),
    ) == ([], [])


async def test_what_appears_on_a_port_follows(site, autojump_clock):
    keeper = await confirmed(site)
    site.kernel.on[2] = DeviceConfiguration(b"", 1)
    await keeper.check_ports()
    assert [what for what, _ in site.kernel.moves] == ["join"]


async def test_a_port_taken_out_again_and_again_joins_ever_later(site, autojump_clock):
    keeper = await confirmed(site)
    joined = 0
    for _ in range(600):
        site.kernel._master(site.kernel.moves[-1][1], "") if site.kernel.moves else None
        site.kernel.nics["eth0"] = msgspec.structs.replace(site.kernel.nics["eth0"], master="")
        await keeper.check_ports()
        joined += site.master() == "br0"
        await trio.sleep(0.7)  # so that it is mostly looked at after a port is due, not just then
    assert 6 < joined < 6 + 0.7 * 600 / BACKOFF_MAX_S + 2


async def test_a_card_that_another_bridge_has_is_left_there(site, autojump_clock):
    keeper = await confirmed(site)
    eth0 = site.kernel.nics["eth0"]
    site.kernel.nics["eth0"] = msgspec.structs.replace(eth0, master="virbr0", master_kind="bridge")
    await keeper.check_ports()
    assert site.kernel.moves == []
    assert "moved it to virbr0" in site.cluster.alarms["bridge-port eth0"]
    (finding,) = await bridgekeep.missing_port_findings(site.cluster)
    assert (finding.object, finding.what) == ("port", "dev eth0 master br0")
    site.kernel.nics["eth0"] = eth0
    await keeper.check_ports()
    assert site.cluster.alarms == {}


async def test_a_card_that_is_gone_is_said_to_be_and_joins_when_it_is_back(site, autojump_clock):
    keeper = await confirmed(site)
    nic = site.kernel.nics.pop("eth0")
    await keeper.check_ports()
    assert "does not exist" in site.cluster.alarms["bridge-port eth0"]
    site.kernel.nics["eth0"] = msgspec.structs.replace(nic, master="", index=7)
    await keeper.check_ports()
    assert (site.master(), site.cluster.alarms) == ("br0", {})


async def test_what_a_bridge_made_anew_lost_is_put_on_it(site, autojump_clock):
    keeper = await confirmed(site)
    site.kernel.nics["br0"] = msgspec.structs.replace(site.kernel.nics["br0"], index=12)
    site.kernel.nics["eth0"] = msgspec.structs.replace(site.kernel.nics["eth0"], master="")
    await keeper.check_ports()
    assert [(what, move.restore) for what, move in site.kernel.moves] == [("join", True)]
    assert recorded(site.cluster, "br0")[1].ports[0].bridge_index == 12


async def test_an_unconfirmed_port_that_somebody_takes_out_goes_back_at_once(site, autojump_clock):
    await site.add()
    site.kernel.nics["eth0"] = msgspec.structs.replace(site.kernel.nics["eth0"], master="")
    await PortKeeper(site.cluster).check_ports()
    await trio.sleep(0.1)
    assert (site.ports, site.reverted()) == ([], ["it is no longer a port of the bridge"])


async def test_what_cannot_go_back_for_want_of_the_disk_is_tried_once_at_a_time(site, autojump_clock):
    await site.add(within=5)
    site.cluster.disk.full = True
    keeper = PortKeeper(site.cluster)
    for _ in range(100):
        await keeper.check_ports()
        await trio.sleep(1)
    assert len(site.kernel.moves) < 250, "each look had another task go on for ever"
    site.cluster.disk.full = False
    await trio.sleep(2)
    assert (site.ports, len(site.reverted()), site.cluster.alarms) == ([], 1, {})


async def test_the_keeper_looks_when_something_changed_and_when_a_port_is_due_again(
    site, autojump_clock, monkeypatch, nursery
):
    keeper, looks = PortKeeper(site.cluster), []

    async def look():
        looks.append(round(trio.current_time() - start, 1))
        keeper._backoff = {"eth0": (start + 7, 1.0)} if len(looks) == 1 else {}

    monkeypatch.setattr(keeper, "check_ports", look)
    start = trio.current_time()
    nursery.start_soon(keeper.run)
    await trio.sleep(20)
    assert looks == [0, 7]
    keeper.changed()
    await trio.sleep(bridgekeep.RECONCILE_S + 5)
    assert looks == [0, 7, 20, 20 + bridgekeep.RECONCILE_S]


async def test_a_repair_that_fails_is_an_alarm_and_is_tried_ever_later_until_a_minute_was_quiet(
    site, autojump_clock, nursery
):
    keeper, tried = await confirmed(site), []

    def refuse(move):
        tried.append(trio.current_time())
        raise REFUSED

    site.kernel.join = refuse
    site.change("eth0", master="")
    nursery.start_soon(keeper.run)
    await trio.sleep(200)
    assert site.cluster.alarms == {"bridge-port eth0": f"bridge port eth0: {REFUSED.what}"}
    site.change("eth0", master="br0")
    await trio.sleep(104)
    site.change("eth0", master="")
    keeper.changed()
    await trio.sleep(2)
    assert tried == [0, 1, 3, 7, 15, 31, 63, 123, 183, 304, 305]


async def test_a_flood_of_changes_costs_five_looks_a_second(site, autojump_clock, nursery, monkeypatch):
    keeper, looks = PortKeeper(site.cluster), []

    async def look():
        looks.append(round(trio.current_time(), 1))
        if len(looks) < 3:
            keeper.changed()

    monkeypatch.setattr(keeper, "check_ports", look)
    nursery.start_soon(keeper.run)
    await trio.sleep(1)
    assert looks == [0, 0.2, 0.4]


async def test_a_second_port_is_put_back_without_a_write_and_that_is_an_event(site, autojump_clock):
    keeper = await confirmed(site)
    await site.add("eth1")
    await ports.confirm(site.cluster)
    site.change("eth1", master="")
    assert await bridgekeep.missing_port_findings(site.cluster) == [
        Finding("port", "dev eth1 master br0", "eth1 is currently not a port of bridge br0")
    ]
    site.cluster.disk.full = True
    await trio.sleep(5)
    assert await waits_for(site.cluster.locks.lan_bridge_lock, keeper.check_ports)
    assert site.kernel.moves[-1] == ("join", NicMoveRequest("eth1", "br0", ETH_MAC, 3, elapsed_s=5))
    assert site.cluster.events.recent()[-1] == {
        "time": 1234.5,
        "kind": "bridge-port-repaired",
        "bridge": "br0",
        "port": "eth1",
    }


async def test_after_a_reboot_the_record_has_what_card_and_bridge_have_now_also_if_the_daemon_stops(
    site, autojump_clock
):
    keeper = await confirmed(site)
    site.restarted("another")
    site.change("eth0", master="", index=5)
    site.change("br0", index=6)
    await trio.sleep(5)

    def read(index):
        if index == 6:
            daemon.cancel()
        return DeviceConfiguration(b"on %d" % index)

    site.kernel.device_configuration = read
    with trio.CancelScope() as daemon:
        await keeper.check_ports()
    assert recorded(site.cluster, "br0")[1].ports == (
        BridgePort("eth0", ETH_MAC, "another", 5, 6, 0, 1_005_000, b"on 5", b"on 6"),
    )
    assert [move.restore for _, move in site.kernel.moves] == [False]


@pytest.mark.parametrize(("missing", "stays"), [("eth1", True), ("eth0", True), ("br0", False)])
async def test_an_unconfirmed_port_waits_for_its_deadline_unless_its_bridge_is_gone(
    site, autojump_clock, missing, stays
):
    await site.add()
    del site.kernel.nics[missing]
    await PortKeeper(site.cluster).check_ports()
    assert (site.ports, [*site.cluster.alarms]) == ([("eth0", True)] * stays, ["bridge-unconfirmed"] * stays)


async def test_a_port_waits_for_a_bridge_that_is_being_made_anew(site):
    keeper = await confirmed(site)
    del site.kernel.nics["br0"]
    await keeper.check_ports()
    assert site.cluster.alarms == {}
    site.change("eth0", master="")
    await keeper.check_ports()
    assert (site.kernel.moves, [*site.cluster.alarms]) == ([], ["bridge-port eth0"])


@pytest.mark.parametrize("removed", ["port", "bridge"])
async def test_what_is_removed_while_the_keeper_waits_is_not_put_back(site, removed):
    keeper, (id_, bridge) = await confirmed(site), recorded(site.cluster, "br0")
    site.change("eth0", master="")
    async with trio.open_nursery() as nursery, site.cluster.locks.lan_bridge_lock:
        nursery.start_soon(keeper.check_ports)
        await trio.testing.wait_all_tasks_blocked()
        await bridges.commit_bridge_record(site.cluster, id_, replace(bridge, ports=()))
        if removed == "bridge":
            await bridges.forget(site.cluster.writer, id_)
    assert site.kernel.moves == []


async def test_each_port_is_tried_again_when_it_is_due(site, autojump_clock, nursery):
    keeper = await confirmed(site)
    await site.add("eth1")
    await ports.confirm(site.cluster)
    site.kernel.refuse = REFUSED
    site.change("eth0", master="")
    nursery.start_soon(keeper.run)
    await trio.sleep(16)
    site.kernel.moves.clear()
    site.change("eth1", master="")
    keeper.changed()
    await trio.sleep(4)
    assert [move.nic for _, move in site.kernel.moves] == ["eth1"] * 3


async def test_the_ports_of_all_bridges_are_looked_at_also_after_one_that_fails(site):
    keeper = await confirmed(site)
    await site.bridge("br1")
    await site.add("eth1", "br1")
    await ports.confirm(site.cluster)
    for nic in ("eth0", "eth1"):
        site.change(nic, master="")
    assert [each.what for each in await bridgekeep.missing_port_findings(site.cluster)] == [
        "dev eth0 master br0",
        "dev eth1 master br1",
    ]
    site.kernel.moves, site.kernel.refuse = [], REFUSED
    await keeper.check_ports()
    assert [(move.nic, move.bridge) for _, move in site.kernel.moves] == [("eth0", "br0"), ("eth1", "br1")]
