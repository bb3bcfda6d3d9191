"""Cards that join and leave an operator's bridge: records, deadlines, what is undone when."""

import msgspec
import pytest
import trio
from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.plan.host.bridges import DeviceConfiguration, Nic, NicMoveRequest
from meshd.core.plan.host.managers import InterfaceManager
from meshd.core.plan.host.parents import StackedDevice
from meshd.core.wire.items import decode_item, encode_item
from meshd.errors import BadRequest, Conflict, KernelError, NotFound, Unavailable
from meshd.features.bridges import bridges, managers, ports
from meshd.features.bridges.keeper import PortKeeper
from meshd.features.bridges.ports import PortRequest
from meshd.features.endpoints import lan
from meshd.model import BridgePort
from tests.support.bridges import (
    ETH_MAC,
    OTHER_MAC,
    REFUSED,
    boottime,
    no_managers,
    recorded,
    site,
)
from tests.support.cluster import BOOT
from tests.unit.interleave import after

__all__ = ["boottime", "no_managers", "site"]


class Killed(Exception):
    """The daemon ends here."""


async def test_what_is_confirmed_in_time_stays(site, autojump_clock):
    added = await site.add()
    assert (site.ports, site.master()) == ([("eth0", True)], "br0")
    assert bridges.port_state(added.found, added.found.bridge.ports[0]) == ("unconfirmed", 60.0)
    assert site.cluster.alarms["bridge-unconfirmed"].startswith("eth0 will be removed from bridge br0 unless")
    await trio.sleep(59)
    found = await ports.confirm(site.cluster)
    assert bridges.port_state(found, found.bridge.ports[0]) == ("up", None)
    await trio.sleep(1000)
    assert (site.ports, site.master(), site.reverted(), site.cluster.alarms) == (
        [("eth0", False)],
        "br0",
        [],
        {},
    )


async def test_what_is_not_goes_back_and_the_bridge_has_its_own_mac_again(site, autojump_clock):
    await site.add(within=5)
    assert site.kernel.nics["br0"].mac == ETH_MAC
    await trio.sleep(4.9)
    assert site.master() == "br0"
    await trio.sleep(0.2)
    bridge_id, bridge = recorded(site.cluster, "br0")
    assert (site.ports, site.master(), bridge.mac) == ([], "", names.lan_bridge_mac(bridge_id))
    assert site.kernel.nics["br0"].mac == bridge.mac
    assert site.kernel.moves[-1][1].restore
    assert (site.reverted(), site.cluster.alarms) == (["it was not confirmed in time"], {})
    with pytest.raises(Conflict, match="no bridge port is waiting"):
        await ports.confirm(site.cluster)


async def test_to_confirm_again_is_no_error_unless_a_port_went_back_since(site, autojump_clock):
    with pytest.raises(Conflict, match="no bridge port is waiting"):
        await ports.confirm(site.cluster)
    await site.add()
    first = await ports.confirm(site.cluster)
    assert await ports.confirm(site.cluster) == first
    await site.add("eth1", within=5)
    await trio.sleep(6)
    with pytest.raises(Conflict, match="eth1 was removed from br0: it was not confirmed in time"):
        await ports.confirm(site.cluster)
    await site.add("eth1")
    await ports.confirm(site.cluster)
    assert (await ports.confirm(site.cluster)).bridge.name == "br0"
    assert site.ports == [("eth0", False), ("eth1", False)]


async def test_the_record_is_on_disk_before_the_kernel_is_asked(site, autojump_clock):
    seen = []
    join = site.kernel.join

    def look(move):
        seen.append(site.ports)
        join(move)

    site.kernel.join = look
    await site.add()
    assert seen == [[("eth0", True)]]


async def test_a_full_disk_leaves_the_kernel_alone(site, autojump_clock):
    site.cluster.disk.full = True
    with pytest.raises(Unavailable):
        await site.add()
    assert (site.kernel.moves, site.ports, site.master()) == ([], [], "")


async def test_what_the_kernel_refuses_is_forgotten(site, autojump_clock):
    site.kernel.refuse = REFUSED
    with pytest.raises(KernelError, match="the change was rolled back"):
        await site.add()
    assert (site.ports, site.reverted()) == ([], [])
    await trio.sleep(100)
    assert [what for what, _ in site.kernel.moves] == ["join"]


async def test_going_back_is_tried_until_it_works_and_nobody_can_confirm_any_more(site, autojump_clock):
    await site.add(within=5)
    site.kernel.refuse = REFUSED
    await trio.sleep(10)
    assert (site.ports, "cannot" in site.cluster.alarms["bridge-revert"]) == ([("eth0", True)], True)
    with pytest.raises(Conflict, match="too late: eth0 is already being removed from br0"):
        await ports.confirm(site.cluster)
    site.kernel.refuse = None
    await trio.sleep(2)
    assert (site.ports, site.master(), site.cluster.alarms) == ([], "", {})


async def test_what_does_not_come_back_with_the_card_is_said(site, autojump_clock):
    await site.add(within=5)
    site.kernel.kept_back = [KernelError("route default table 254 on eth0", errno=101, words="unreachable")]
    await trio.sleep(6)
    assert site.ports == []
    assert "route default table 254 on eth0: unreachable" in site.cluster.alarms["bridge-revert"]


async def test_one_change_waits_at_a_time(site, autojump_clock):
    await site.bridge("br1")
    await site.add()
    with pytest.raises(Conflict, match=r"eth0 in br0 is not confirmed yet, and will be rolled back in 60 s"):
        await site.add("eth1", "br1")
    await ports.confirm(site.cluster)
    await site.add("eth1", "br1")
    assert site.ports == [("eth0", False), ("eth1", True)]
    await ports.confirm(site.cluster)
    assert site.ports == [("eth0", False), ("eth1", False)]


async def test_a_second_card_leaves_the_bridges_mac_and_the_first_takes_it_along(site, autojump_clock):
    await site.add()
    await ports.confirm(site.cluster)
    added = await site.add("eth1")
    assert any("loop" in line for line in added.warnings)
    await ports.confirm(site.cluster)
    assert recorded(site.cluster, "br0")[1].mac == ETH_MAC
    await ports.remove(site.cluster, "br0", "eth0")
    assert (site.ports, recorded(site.cluster, "br0")[1].mac) == ([("eth1", False)], OTHER_MAC)


async def test_a_port_that_cannot_be_taken_out_whole_stays(site, autojump_clock):
    await site.add()
    await ports.confirm(site.cluster)
    site.kernel.kept_back = [REFUSED]
    with pytest.raises(KernelError):
        await ports.remove(site.cluster, "br0", "eth0")
    assert (site.ports, site.master()) == ([("eth0", False)], "br0")


@pytest.mark.parametrize("passed_s", [10, 60, 100])
async def test_a_restart_goes_on_waiting_or_undoes(site, autojump_clock, nursery, passed_s):
    site.world.nursery = None  # the first daemon is killed: nobody waits for the deadline
    await site.add(within=60)
    await trio.sleep(passed_s)
    site.world.nursery = nursery
    site.restarted()
    await ports.recover_unconfirmed_port(site.cluster)
    assert site.ports == ([("eth0", True)] if passed_s < 60 else [])
    assert ("bridge-unconfirmed" in site.cluster.alarms) == (passed_s < 60)
    await trio.sleep(60)
    assert (site.ports, site.master(), site.reverted()) == ([], "", ["it was not confirmed in time"])


async def test_a_restart_undoes_what_was_recorded_and_not_done(site, autojump_clock, monkeypatch):
    def killed(_move):
        raise (
            trio.Cancelled._create(source="test", reason="killed", source_task="x")
            if False
            else KeyboardInterrupt
        )

    monkeypatch.setattr(site.kernel, "join", killed)

    async def lost(*_):
        raise Killed

    saved = ports.commit_bridge_record

    async def save_once(*args):
        monkeypatch.setattr(ports, "commit_bridge_record", lost)  # nothing more gets to the disk
        await saved(*args)

    monkeypatch.setattr(ports, "commit_bridge_record", save_once)
    with pytest.raises(Killed):
        await site.add()
    assert (site.ports, site.master()) == ([("eth0", True)], "")
    monkeypatch.setattr(ports, "commit_bridge_record", saved)
    await ports.recover_unconfirmed_port(site.cluster)
    assert (site.ports, site.reverted()) == ([], ["the daemon exited while the port was being added"])
    assert site.kernel.moves[-1][0] == "leave"
    assert site.kernel.moves[-1][1].restore


@pytest.mark.parametrize("confirmed", [False, True])
async def test_a_reboot_has_undone_what_was_unconfirmed_and_the_rest_joins_again(
    site, autojump_clock, confirmed
):
    await site.add()
    if confirmed:
        await ports.confirm(site.cluster)
    site.kernel.nics["eth0"] = msgspec.structs.replace(site.kernel.nics["eth0"], master="", index=5)
    site.kernel.on[5] = DeviceConfiguration(b"", 4)
    site.kernel.moves.clear()
    site.restarted(boot="another")
    await ports.recover_unconfirmed_port(site.cluster)
    await PortKeeper(site.cluster).check_ports()
    if confirmed:
        ((what, move),) = site.kernel.moves
        assert (what, move.restore, site.ports) == ("join", False, [("eth0", False)])
        (port,) = recorded(site.cluster, "br0")[1].ports
        assert (port.boot_id, port.index) == ("another", 5)
    else:
        assert (site.kernel.moves, site.ports) == ([], [])
        assert site.reverted() == ["the host was restarted before the change was confirmed"]


@pytest.mark.parametrize("boot", [None, "another"])
async def test_a_start_on_a_full_disk_goes_on_and_undoes_it_once_there_is_room(site, autojump_clock, boot):
    site.world.nursery, nursery = None, site.world.nursery
    await site.add(within=60)
    await trio.sleep(100)
    site.world.nursery = nursery
    site.restarted(boot)
    site.cluster.disk.full = True
    with trio.fail_after(1):
        await ports.recover_unconfirmed_port(site.cluster)
    await trio.sleep(10)
    site.cluster.disk.full = False
    await trio.sleep(2)
    assert (site.ports, len(site.reverted())) == ([], 1)
    assert [what for what, _ in site.kernel.moves].count("leave") == (0 if boot else 12)


async def test_a_stop_undoes_what_is_unconfirmed_only(site, autojump_clock):
    await ports.stop(site.cluster)
    await site.add()
    await ports.stop(site.cluster)
    assert (site.ports, site.master()) == ([], "")
    await site.add()
    await ports.confirm(site.cluster)
    await ports.stop(site.cluster)
    assert (site.ports, site.master()) == ([("eth0", False)], "br0")


PROGRAMS = {
    "systemd-networkd": "networkctl reload", "NetworkManager": "nmcli connection modify br0 connection.autoconnect yes", "netplan": "netplan try",
}  # fmt: skip


@pytest.mark.parametrize("program", PROGRAMS)
async def test_a_card_of_a_manager_that_keeps_at_it_is_refused_with_its_lines(
    site, autojump_clock, monkeypatch, program
):
    monkeypatch.setattr(
        managers,
        "find_interface_manager",
        lambda nic: InterfaceManager(program, "/etc/x") if nic.name == "eth0" else None,
    )
    with pytest.raises(Conflict, match=f"{program}.* manages eth0 and would undo") as caught:
        await site.add()
    assert caught.value.lines[-1] == PROGRAMS[program]
    assert (site.ports, site.kernel.moves) == ([], [])


async def test_a_bridge_that_a_manager_takes_for_its_own_is_refused(site, autojump_clock, monkeypatch):
    owner = InterfaceManager("systemd-networkd", "/etc/systemd/network/all.network")
    monkeypatch.setattr(managers, "find_interface_manager", lambda nic: owner if nic.name == "br0" else None)
    with pytest.raises(Conflict, match="manages br0 too") as caught:
        await site.add()
    assert "Unmanaged=yes" in caught.value.hint
    assert caught.value.lines == ["networkctl reload"]


async def test_ifupdown_is_warned_of(site, autojump_clock, monkeypatch):
    monkeypatch.setattr(
        managers,
        "find_interface_manager",
        lambda nic: InterfaceManager("ifupdown", "/etc/network/interfaces", dhcp=True),
    )
    site.kernel.on[2] = DeviceConfiguration(b"", 3, leased=("192.0.2.5",))
    added = await site.add()
    assert "do not run ifdown eth0 or restart networking" in added.warnings[0]
    assert "the DHCP lease is renewed on eth0 and then moved to br0" in added.warnings[0]
    assert "a DHCP client manages" not in " ".join(added.warnings)


async def test_a_card_that_network_manager_watches_is_refused_with_the_lines_that_keep_it_off(
    site, autojump_clock, monkeypatch
):
    owner = InterfaceManager("NetworkManager", "uuid", watches=True)
    monkeypatch.setattr(managers, "find_interface_manager", lambda nic: owner)
    with pytest.raises(Conflict, match="watches eth0, and would reconfigure it once it leaves br0") as caught:
        await site.add()
    assert "unmanaged-devices+=interface-name:br0;interface-name:eth0" in caught.value.hint
    assert caught.value.lines == ["nmcli general reload"]
    monkeypatch.setattr(managers, "find_interface_manager", lambda nic: owner if nic.name == "br0" else None)
    await site.add()  # what is watched on the bridge alone hurts nothing
    assert site.ports


async def test_leases_and_advertisements(site, autojump_clock):
    site.kernel.on[2] = DeviceConfiguration(b"", 3, leased=("192.0.2.5",), advertised=True)
    with pytest.raises(Conflict, match="router advertisements") as caught:
        await site.add()
    assert "net.ipv6.conf.br0.accept_ra=2" in caught.value.hint
    site.kernel.nics["br0"] = msgspec.structs.replace(site.kernel.nics["br0"], accept_ra=True)
    added = await site.add()
    assert "a DHCP client manages 192.0.2.5 on eth0" in added.warnings[0]


async def test_a_network_in_the_way_is_named_and_not_the_device_that_a_host_has_on_it(
    site, autojump_clock, monkeypatch
):
    async def users(_cluster, parent):
        return {"eth0": ["yard"], "br0": ["barn", "shed"]}[parent]

    monkeypatch.setattr(lan, "networks_on_parent", users)
    site.kernel.uppers = {index: [StackedDevice("macvlan", "ms79c4b9f8")] for index in (2, 9)}
    with pytest.raises(Conflict, match="it is the parent of endpoints of yard;"):
        await site.add()
    with pytest.raises(Conflict, match="bridge br0 is the parent of endpoints of barn, shed;"):
        await bridges.remove(site.cluster, "br0")


async def test_a_card_that_carries_a_macvlan_in_a_container_does_not_join(site, autojump_clock):
    site.kernel.uppers[2] = [StackedDevice("macvlan", "net1", elsewhere=True)]
    with pytest.raises(Conflict, match="is the parent of macvlan net1 in another network namespace"):
        await site.add()


async def test_cards_and_bridges_may_be_named_by_an_alternative_name(site, autojump_clock):
    site.kernel.nics |= {"enp3s0": site.kernel.nics["eth0"], "lan": site.kernel.nics["br0"]}
    await site.add("enp3s0", "lan")
    assert not (await site.add("enp3s0")).new
    assert site.ports == [("eth0", True)]
    await ports.remove(site.cluster, "lan", "enp3s0")
    assert site.ports == []


async def test_what_does_not_move_in_one_step_does_not_move(site, autojump_clock):
    site.kernel.on[2] = DeviceConfiguration(b"", 900, fits=False)
    with pytest.raises(Conflict, match="900 addresses and routes"):
        await site.add()


@pytest.mark.parametrize(
    "changes, words",
    [
        ({"missing": True}, "does not exist"),
        ({"loopback": True}, "loopback"),
        ({"alias": "meshd:1:2"}, "meshd's own"),
        ({"master": "bond0", "master_kind": "bond"}, "already a port of bond bond0"),
        ({"kind": "bridge"}, "bridges cannot be nested"),
        ({"ethernet": False}, "not an Ethernet"),
        ({"wireless": True}, "wireless"),
        ({"up": False}, "is down"),
    ],
)
async def test_a_device_that_cannot_be_a_port_is_refused_with_a_hint(site, autojump_clock, changes, words):
    site.kernel.nics["eth0"] = msgspec.structs.replace(site.kernel.nics["eth0"], **changes)
    with pytest.raises(Conflict, match=words) as caught:
        await site.add()
    assert "port of br0" in caught.value.what
    assert (bool(caught.value.hint), site.ports, site.kernel.moves) == (True, [], [])


async def test_a_long_time_is_told_in_plain_digits(site, autojump_clock):
    with pytest.raises(BadRequest, match="3596400 is not between 1 and 3600"):
        await site.add(within=3_596_400.0)


@pytest.mark.parametrize("within", [0, -1, 0.9, 3601, float("nan")])
async def test_a_time_that_nobody_means(site, autojump_clock, within):
    with pytest.raises(BadRequest, match="confirm_within_s"):
        await site.add(within=within)


async def test_record_and_moves_carry_what_card_bridge_and_other_ports_had(site, autojump_clock):
    site.kernel.on = {
        index: DeviceConfiguration(had) for index, had in ((2, b"first"), (3, b"second"), (9, b"bridge"))
    }
    added = await ports.add(site.cluster, PortRequest("br0", "eth0"))
    assert added.found.bridge.ports == (
        BridgePort("eth0", ETH_MAC, BOOT, 2, 9, 1_060_000, 1_000_000, b"first", b"bridge"),
    )
    assert added.warnings == ()
    await ports.confirm(site.cluster)
    await site.add("eth1")
    await trio.sleep(7.5)
    await ports.remove(site.cluster, "br0", "eth0")
    assert site.kernel.moves == [
        ("join", NicMoveRequest("eth0", "br0", ETH_MAC, 2, b"first", b"bridge")),
        ("join", NicMoveRequest("eth1", "br0", ETH_MAC, 3, b"second", b"bridge", b"first")),
        ("leave", NicMoveRequest("eth0", "br0", OTHER_MAC, 2, b"first", b"bridge", b"second", elapsed_s=7)),
    ]
    assert [*site.cluster.alarms] == ["bridge-unconfirmed"], "the other port still waits"


async def test_a_bridge_keeps_its_mac_when_a_card_with_another_leaves(site, autojump_clock):
    found = (await site.add()).found
    await bridges.commit_bridge_record(site.cluster, found.id, replace(found.bridge, mac=OTHER_MAC))
    await ports.remove(site.cluster, "br0", "eth0")
    assert site.cluster.bridges[found.id].mac == OTHER_MAC


@pytest.mark.parametrize(("boot", "restore"), [(BOOT, True), ("another", False)])
async def test_a_port_that_was_out_already_gets_back_what_it_had_within_one_boot(
    site, autojump_clock, boot, restore
):
    await site.add()
    await ports.confirm(site.cluster)
    site.restarted(boot)
    site.change("eth0", master="")
    site.cluster.alarms.report(ports.MISSING_PORT("it is no port", subject="eth0"))
    await ports.remove(site.cluster, "br0", "eth0")
    what, move = site.kernel.moves[-1]
    assert (what, move.restore, site.cluster.alarms) == ("leave", restore, {})


async def test_an_unconfirmed_port_leaves_although_not_all_comes_back_with_it(site, autojump_clock):
    site.kernel.kept_back = [KernelError(what) for what in "abcdef"]
    await site.add()
    with pytest.raises(KernelError, match=r"^a$"):
        await ports.remove(site.cluster, "br0", "eth0")
    assert (site.ports, site.master()) == ([], "")
    await site.add()
    await ports.stop(site.cluster)
    assert ": a; b; c; d; e and 1 more; add the missing" in site.cluster.alarms["bridge-revert"]


async def test_a_caller_that_goes_leaves_no_move_half_done(site, autojump_clock):
    with trio.CancelScope() as caller:
        after(site.cluster.writer, "commit", caller.cancel)
        await site.add()
    assert (site.ports, site.master()) == ([("eth0", True)], "br0")
    with trio.CancelScope() as caller:
        after(site.cluster.reconciler, "in_kernel_thread", caller.cancel)
        await ports.remove(site.cluster, "br0", "eth0")
    assert (site.ports, site.master()) == ([], "")


async def test_no_card_joins_a_bridge_whose_device_is_missing(site, autojump_clock):
    del site.kernel.nics["br0"]
    with pytest.raises(Unavailable, match="br0 is being recreated"):
        await site.add()
    with pytest.raises(NotFound, match="no bridge 'eth1'"):
        await site.add(bridge="eth1")


@pytest.mark.parametrize(
    ("owner", "adds", "removes"),
    [
        (
            InterfaceManager("NetworkManager", "u"),
            "nmcli connection add",
            "remove eth0 from lan0 in the configuration of NetworkManager",
        ),
        (
            InterfaceManager("NetworkManager", "u", watches=True),
            "add the port with: ip link set eth0 master lan0",
            "remove the port with: ip link set eth0 nomaster",
        ),
    ],
)
async def test_ports_of_the_hosts_own_bridge_are_left_to_whoever_manages_it(
    site, autojump_clock, monkeypatch, owner, adds, removes
):
    site.kernel.nics["lan0"] = Nic("lan0", kind="bridge")
    monkeypatch.setattr(managers, "find_interface_manager", lambda nic: owner)
    with pytest.raises(Conflict) as adding:
        await site.add(bridge="lan0")
    with pytest.raises(Conflict) as removing:
        await ports.remove(site.cluster, "lan0", "eth0")
    assert adding.value.hint.startswith(adds)
    assert removing.value.hint.startswith(removes)


async def test_a_lease_that_is_not_the_managers_and_rules_that_name_the_card_are_warned_of(
    site, autojump_clock, monkeypatch
):
    monkeypatch.setattr(
        managers,
        "find_interface_manager",
        lambda nic: InterfaceManager("ifupdown", "/etc/network/interfaces"),
    )
    site.kernel.on[2] = DeviceConfiguration(b"", 1, leased=("192.0.2.5",))
    _, lease, rules = (await site.add()).warnings
    assert lease.startswith("a DHCP client manages 192.0.2.5 on eth0: move the client to br0")
    assert "that name eth0 do not apply to br0" in rules


async def test_a_repeated_confirmation_shows_the_bridge_of_the_last_port(site, autojump_clock):
    await site.bridge("br1")
    site.kernel.nics["eth2"] = Nic("eth2", index=4, up=True, mac=b"\2third")
    for nic, bridge in (("eth0", "br0"), ("eth1", "br1"), ("eth2", "br0")):
        await site.add(nic, bridge)
        await trio.sleep(1)
        assert [(await ports.confirm(site.cluster)).bridge.name for _ in range(2)] == [bridge] * 2


async def test_other_events_do_not_hide_that_a_port_went_back(site, autojump_clock):
    await site.add()
    await ports.stop(site.cluster)
    site.cluster.events.publish("endpoint-up")
    with pytest.raises(Conflict, match="eth0 was removed from br0: the daemon was stopped"):
        await ports.confirm(site.cluster)


async def test_at_the_deadline_it_is_too_late_and_a_stop_tries_for_five_seconds(site, autojump_clock):
    found = (await site.add(within=1)).found
    site.kernel.refuse = REFUSED
    await trio.sleep(1)
    with pytest.raises(Conflict, match="too late"):
        await ports.confirm(site.cluster)
    await ports.stop(site.cluster)
    assert trio.current_time() == 6
    assert bridges.port_state(found, found.bridge.ports[0]) == ("unconfirmed", 0)


async def test_a_deadline_that_passes_in_a_suspension_is_noticed_within_ten_seconds(
    site, autojump_clock, monkeypatch
):
    await site.add(within=3600)
    await trio.sleep(1)
    monkeypatch.setattr(ports, "boottime_ms", lambda: 9_000_000)
    await trio.sleep(10)
    assert site.ports == []


@pytest.mark.parametrize("then", ["the same card later", "another card", "no bridge"])
async def test_the_deadline_of_a_port_that_was_removed_undoes_nothing(site, autojump_clock, then):
    found = (await site.add()).found
    await ports.remove(site.cluster, "br0", "eth0")
    if then == "no bridge":
        await bridges.remove(site.cluster, "br0")
    else:
        await (site.add("eth1") if then == "another card" else site.add(within=90))
    await ports.roll_back_with_retry(site.cluster, found.id, found.bridge.ports[0], "too late")
    assert site.reverted() == []


async def test_of_two_ports_the_one_that_is_named_is_meant(site, autojump_clock):
    for nic in ("eth0", "eth1"):
        await site.add(nic)
        await ports.confirm(site.cluster)
    assert not (await site.add("eth1")).new
    await ports.remove(site.cluster, "br0", "eth1")
    assert site.ports == [("eth0", False)]


async def test_a_bridge_takes_as_many_cards_as_its_record_holds(site):
    id_, bridge = recorded(site.cluster, "br0")
    others = tuple(BridgePort(f"card{n}", OTHER_MAC, BOOT, 100 + n) for n in range(63))
    await bridges.commit_bridge_record(site.cluster, id_, replace(bridge, ports=others))
    await site.add()
    await ports.confirm(site.cluster)
    with pytest.raises(Conflict, match="bridge br0 already has the maximum of 64 interfaces"):
        await site.add("eth1")
    assert not (await site.add()).new
    (record,) = site.cluster.disk.batches[-1]
    assert len(decode_item(encode_item(record), local=True).body.ports) == 64


async def test_a_third_card_is_told_of_both_others_and_the_oldest_that_stays_gives_the_mac(site):
    site.kernel.nics["eth2"] = Nic("eth2", index=4, up=True, mac=b"\2third")
    site.kernel.on = {
        2: DeviceConfiguration(b"a"),
        3: DeviceConfiguration(b"b"),
        4: DeviceConfiguration(leased=("192.0.2.5", "2001:db8::5")),
    }
    for nic in ("eth0", "eth1", "eth2"):
        added = await site.add(nic)
        await ports.confirm(site.cluster)
    assert [line.partition(": ")[0] for line in added.warnings] == [
        "a DHCP client manages 192.0.2.5 on eth2",
        "a DHCP client manages 2001:db8::5 on eth2",
        "if eth2 and eth0, eth1 are connected to the same switch, they form a loop",
    ]
    assert site.kernel.moves[-1][1].others == b"ab"
    await ports.remove(site.cluster, "br0", "eth0")
    assert recorded(site.cluster, "br0")[1].mac == OTHER_MAC
