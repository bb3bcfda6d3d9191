"""Operators' bridges: how they are made, taken back and removed. The kernel is a fake with devices and
what is on them; the moves themselves are tested on a real one."""

import time

import msgspec
import pytest
import trio
from structlog.testing import CapturingLogger

from meshd.core.plan import names
from meshd.core.plan.changes.ops import DelLink, PutLink
from meshd.core.plan.host.bridges import Nic
from meshd.core.plan.host.managers import InterfaceManager
from meshd.core.plan.host.parents import StackedDevice
from meshd.core.plan.objects import Link
from meshd.errors import BadRequest, Conflict, KernelError, NotFound
from meshd.features.bridges import bridges, managers, ports
from meshd.features.bridges.bridges import BridgeRequest, boottime_ms
from meshd.model import Bridge, BridgePort
from tests.support.bridges import ETH_MAC, OTHER_MAC, REFUSED, boottime, no_managers, site
from tests.support.cluster import BOOT

__all__ = ["boottime", "no_managers", "site"]


async def test_a_bridge_and_a_port_that_are_there_stay_as_they_are(site, autojump_clock):
    there, new = await bridges.create(site.cluster, BridgeRequest("br0"))
    assert (there.bridge.name, new) == ("br0", False)
    assert (await site.add(within=60)).new
    await trio.sleep(20)
    assert not (await site.add(within=60)).new  # and its deadline is not put off
    await trio.sleep(41)
    assert site.ports == []
    await site.add()
    await ports.confirm(site.cluster)
    assert not (await site.add()).new
    assert site.ports == [("eth0", False)]


async def test_names(site, autojump_clock):
    for name in ("", "a/b", "x" * 16, "lo", "all", "mo01234567", "mo1", "a b"):
        with pytest.raises(BadRequest):
            await bridges.create(site.cluster, BridgeRequest(name))
    with pytest.raises(Conflict, match="exists on this host"):
        await bridges.create(site.cluster, BridgeRequest("eth0"))
    site.kernel.nics["old0"] = Nic("old0", kind="bridge", alias=names.lan_bridge_alias("deadbeef", bytes(16)))
    with pytest.raises(Conflict, match="another cluster's meshd created"):
        await bridges.create(site.cluster, BridgeRequest("old0"))
    with pytest.raises(NotFound):
        await site.add(bridge="nosuch")


async def test_a_bridge_whose_record_was_lost_is_taken_back_with_its_card_and_nothing_else_is_advised(
    site, autojump_clock
):
    """The host's addresses are on it: whoever took the card out or deleted it would cut the host off."""
    await site.add()
    await ports.confirm(site.cluster)
    (bridge_id,) = site.cluster.bridges
    on = msgspec.structs.replace(site.kernel.nics["br0"], mac=ETH_MAC, ports=("tap0", "eth0"))
    site.kernel.nics |= {"br0": on, "tap0": Nic("tap0", index=12, mac=OTHER_MAC, master="br0")}
    await bridges.forget(site.cluster.writer, bridge_id)
    for refused in (
        bridges.remove(site.cluster, "br0"),
        ports.remove(site.cluster, "br0", "eth0"),
        site.add("eth1"),
    ):
        with pytest.raises(Conflict, match="no longer has a record of") as caught:
            await refused
        assert caught.value.hint.startswith("meshctl bridge create br0 adopts it again")
    found, new = await bridges.create(site.cluster, BridgeRequest("br0"))
    assert (found.id, found.bridge.mac, found.others) == (bridge_id, ETH_MAC, ("tap0",))
    assert found.bridge.ports == (BridgePort("eth0", ETH_MAC, BOOT, 2, 9, moved_ms=1_000_000),)
    assert (new, site.cluster.reconciler.settles) == (True, 2)
    await ports.remove(site.cluster, "br0", "eth0")
    assert site.master() == ""


async def test_a_bridge_that_a_manager_is_to_make_is_not_made(site, autojump_clock, tmp_path):
    folder = tmp_path / "etc/systemd/network"
    folder.mkdir(parents=True)
    (folder / "1.netdev").write_text("[NetDev]\nName=br5\nKind=bridge\n")
    with pytest.raises(Conflict, match="systemd-networkd is configured to create bridge br5"):
        await bridges.create(site.cluster, BridgeRequest("br5"))


async def test_a_bridge_that_goes_while_all_are_listed_is_left_out(site):
    await site.bridge("br1")
    look = site.kernel.nic

    def removed_meanwhile(name):
        for bridge_id in [id_ for id_, bridge in site.cluster.bridges.items() if bridge.name == "br1"]:
            site.cluster.bridges.pop(bridge_id)
        return look(name)

    site.kernel.nic = removed_meanwhile
    assert [found.bridge.name for found in await bridges.list_all(site.cluster)] == ["br0"]


async def test_a_bridge_goes_when_nothing_is_on_it(site, autojump_clock):
    await site.add()
    await ports.confirm(site.cluster)
    with pytest.raises(Conflict, match="has ports: eth0") as caught:
        await bridges.remove(site.cluster, "br0")
    assert caught.value.hint == "meshctl bridge port rm br0 eth0"
    await ports.remove(site.cluster, "br0", "eth0")
    site.kernel.nics["br0"] = msgspec.structs.replace(site.kernel.nics["br0"], ports=("tap0",))
    with pytest.raises(Conflict, match="tap0"):
        await bridges.remove(site.cluster, "br0")
    site.kernel.nics["br0"] = msgspec.structs.replace(site.kernel.nics["br0"], ports=())
    await bridges.remove(site.cluster, "br0")
    assert (site.cluster.bridges, list(site.cluster.store.live(35))) == ({}, [])


async def test_a_bridge_that_the_kernel_does_not_make_or_delete_has_the_record_that_it_had(site):
    refused, before = site.cluster.reconciler.refused, dict(site.cluster.bridges)
    refused[PutLink(Link("mo01234567", "bridge", "", 1500))] = REFUSED
    await bridges.create(site.cluster, BridgeRequest("br2"))
    await bridges.remove(site.cluster, "br2")
    refused[PutLink(Link("br1", "bridge", "", 1500))] = REFUSED
    with pytest.raises(KernelError):
        await bridges.create(site.cluster, BridgeRequest("br1"))
    refused[DelLink("br0")] = REFUSED
    with pytest.raises(KernelError):
        await bridges.remove(site.cluster, "br0")
    assert site.cluster.bridges == before


async def test_a_bridge_that_other_devices_are_on_stays(site):
    site.kernel.uppers[9] = [StackedDevice("vlan", "vlan7")]
    with pytest.raises(Conflict, match="br0 is the parent of vlan vlan7"):
        await bridges.remove(site.cluster, "br0")
    assert site.cluster.bridges


async def test_a_card_that_is_no_port_is_told_from_one_that_joined_without_meshd(site):
    with pytest.raises(NotFound, match="eth0 is not a port of br0"):
        await ports.remove(site.cluster, "br0", "eth0")
    site.kernel.nics["br0"] = msgspec.structs.replace(site.kernel.nics["br0"], ports=("eth0",))
    with pytest.raises(Conflict, match="a port of br0 that meshd did not add") as caught:
        await ports.remove(site.cluster, "br0", "eth0")
    assert caught.value.hint == "ip link set eth0 nomaster"


async def test_on_a_bridge_of_the_hosts_own_the_ports_are_the_hosts(site, autojump_clock):
    site.kernel.nics["lan0"] = Nic("lan0", index=7, kind="bridge", up=True, ports=("eth1",))
    with pytest.raises(Conflict, match="eth1 is already one of its ports"):
        await site.add("eth1", "lan0")
    for change in (site.add("eth0", "lan0"), ports.remove(site.cluster, "lan0", "eth1")):
        with pytest.raises(Conflict, match="lan0 exists on this host: a bridge that meshd does not manage"):
            await change
    assert site.kernel.moves == []


async def test_a_new_bridge_has_a_mac_of_its_own_and_all_are_listed_by_name(site, autojump_clock):
    found, new = await bridges.create(site.cluster, BridgeRequest("a0"))
    assert (found.bridge, new) == (Bridge("a0", names.lan_bridge_mac(found.id), 1_700_001_000_000), True)
    assert [each.bridge.name for each in await bridges.list_all(site.cluster)] == ["a0", "br0"]
    assert await bridges.create(site.cluster, BridgeRequest("a0")) == (found, False)


async def test_the_kernel_is_waited_for_and_only_its_refusal_of_that_very_step_counts(site):
    reconciler = site.cluster.reconciler
    reconciler.settles, reconciler.refused = 0, {DelLink("br1"): REFUSED}
    await bridges.create(site.cluster, BridgeRequest("br1"))
    reconciler.refused[PutLink(Link("br0", "bridge", "", 1500))] = REFUSED
    await bridges.remove(site.cluster, "br0")
    assert reconciler.settles == 2


async def test_bridges_and_ports_are_changed_one_at_a_time(site, autojump_clock, monkeypatch):
    cluster, locked, commit = site.cluster, [], site.cluster.writer.commit
    monkeypatch.setattr(
        cluster.writer,
        "commit",
        lambda *said: locked.append(cluster.locks.lan_bridge_lock.locked()) or commit(*said),
    )
    await site.bridge("br1")
    await site.add()
    await ports.stop(cluster)
    await site.add()
    await ports.confirm(cluster)
    await ports.remove(cluster, "br0", "eth0")
    await bridges.remove(cluster, "br0")
    assert locked == [True] * 7


@pytest.mark.parametrize(
    ("kind", "owner", "what", "whose"),
    [
        ("", None, "a NIC", ""),
        ("vlan", InterfaceManager("ifupdown", "/f"), "a vlan device", "; ifupdown (/f) manages x0"),
        ("bridge", InterfaceManager("NetworkManager", "u", watches=True), "a bridge", ""),
    ],
)
async def test_a_device_of_the_hosts_is_neither_made_nor_removed_and_its_manager_is_named(
    site, monkeypatch, kind, owner, what, whose
):
    with pytest.raises(NotFound, match="no bridge 'x0'"):
        await bridges.remove(site.cluster, "x0")
    site.kernel.nics["x0"] = Nic("x0", kind=kind)
    monkeypatch.setattr(managers, "find_interface_manager", lambda nic: owner)
    for change, said in ((bridges.create, BridgeRequest("x0")), (bridges.remove, "x0")):
        with pytest.raises(Conflict) as caught:
            await change(site.cluster, said)
        assert (
            caught.value.what
            == f"x0 exists on this host: {what} that meshd does not manage; it was left alone{whose}"
        )


async def test_neither_a_recorded_bridge_nor_a_networks_device_is_taken_back(site):
    for nic in (
        site.kernel.nics["br0"],
        Nic("eth0.10", alias=names.ownership_alias(site.cluster.mark, b"n" * 16)),
    ):
        assert bridges.unrecorded_bridge_id(site.cluster, nic) is None


async def test_a_port_of_another_program_and_a_recorded_one_that_is_missing_keep_a_bridge(
    site, autojump_clock
):
    site.change("br0", ports=("tap1", "tap0"))
    with pytest.raises(Conflict, match="has ports: tap0, tap1;") as caught:
        await bridges.remove(site.cluster, "br0")
    assert caught.value.hint == "ip link set tap0 nomaster"
    await site.add()
    site.change("br0", ports=())
    with pytest.raises(Conflict, match="has ports: eth0;"):
        await bridges.remove(site.cluster, "br0")
    (found,) = await bridges.list_all(site.cluster)
    assert bridges.port_state(found, found.bridge.ports[0]) == ("missing", None)


async def test_each_step_of_a_port_is_an_event_and_a_warning_unless_it_settles_something(
    site, autojump_clock, monkeypatch
):
    monkeypatch.setattr(bridges, "log", log := CapturingLogger())
    await site.add(within=3600)
    await ports.confirm(site.cluster)
    await ports.remove(site.cluster, "br0", "eth0")
    await site.add(within=1)
    await trio.sleep(2)
    steps = [
        ("added", {"confirm_within_s": 3600}),
        ("confirmed", {}),
        ("removed", {}),
        ("added", {"confirm_within_s": 1}),
        ("reverted", {"why": "it was not confirmed in time"}),
    ]
    assert [event for event in site.cluster.events.recent() if event["kind"] != "alarm"] == [
        {"time": 1234.5, "kind": f"bridge-port-{kind}", "bridge": "br0", "port": "eth0", **more}
        for kind, more in steps
    ]
    assert [call.method_name for call in log.calls] == ["warning", "info", "info", "warning", "warning"]
    assert log.calls[1].kwargs == {"bridge": "br0", "port": "eth0"}


def test_deadlines_count_milliseconds_of_the_clock_that_goes_on_in_a_suspension(monkeypatch):
    monkeypatch.setattr(time, "clock_gettime_ns", {time.CLOCK_BOOTTIME: 7_000_999_999}.get)
    assert boottime_ms() == 7000


async def test_all_recorded_ports_are_a_bridges_own_and_keep_it(site):
    for nic in ("eth0", "eth1"):
        await site.add(nic)
        assert (await ports.confirm(site.cluster)).others == ()
    site.change("br0", ports=())
    with pytest.raises(Conflict, match="has ports: eth0, eth1;"):
        await bridges.remove(site.cluster, "br0")
