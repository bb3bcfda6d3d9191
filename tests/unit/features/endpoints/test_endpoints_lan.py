"""Attach to a network that is the LAN: which device, which address, and what is left when it fails. The kernel is a
fake with a LAN on it: who has which address, which devices there are."""

from contextlib import suppress
from functools import partial

import msgspec
import pytest
import trio.testing
from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.plan.changes.ops import SetFirewall
from meshd.core.plan.desired import desired_kernel_state
from meshd.core.plan.host.parents import StackedDevice
from meshd.core.plan.objects import Route
from meshd.core.plan.recovered import RunningEndpoint
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import BadRequest, Conflict, KernelError, Unavailable
from meshd.features.endpoints import hostaccess, inherited, lan
from meshd.features.endpoints.adopt import stop_adoption
from meshd.features.endpoints.detach import detach, detach_in_batches
from meshd.features.endpoints.orphans import OrphanedEndpointReporter, is_namespace_path_gone
from meshd.features.endpoints.reclaim import reclaim_and_retry
from meshd.features.endpoints.records import fresh_endpoint_id
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import networks
from meshd.model import HOST_NETNS, Attachment, text_ip
from meshd.system.kernel.devices.lan import LanDeviceSpec
from tests.support.alarms import text_of
from tests.support.cluster import BOOT
from tests.support.kernel import REFUSED_BY_KERNEL
from tests.support.lan import ETH, OTHERS, STRANGER, ask, lab, make, packed
from tests.support.world import attach, free_counts
from tests.unit.interleave import after, before, waits_for


async def test_an_endpoint_is_a_device_on_its_parent_with_its_own_mark_and_mac(autojump_clock):
    cluster = lab()
    network = await make(cluster)
    made = await attach(cluster, ask())
    container_device = cluster.kernel.links[names.container_device(made.id)]
    assert container_device == LanDeviceSpec(
        names.container_device(made.id), "macvlan", "bridge", names.container_device_alias(cluster.mark, network.id, made.id),
        ETH.index, 1500, names.endpoint_mac(made.id),
    )  # fmt: skip
    assert made.attachment.host_if == made.attachment.peer_if == container_device.name
    assert (made.attachment.parent, made.attachment.parent_index) == (ETH.name, ETH.index)
    assert await detach(cluster.features.endpoints.ctx, made.id)
    assert cluster.kernel.links == {}


async def test_an_address_asked_for_by_name_comes_back_with_its_id_and_mac_once_the_former_device_is_gone(
    autojump_clock,
):
    cluster = lab()
    await make(cluster)
    first = await attach(cluster, ask(cookie=1, ips=("10.44.0.9",)))
    cluster.kernel.fail_delete = KernelError("deleting", errno=16)
    await detach(cluster.features.endpoints.ctx, first.id)
    assert first.attachment.host_if in cluster.kernel.links
    cluster.kernel.fail_delete, make_container_device = None, cluster.kernel.lan.make_container_device

    def made_once(container_device):
        assert container_device.name not in cluster.kernel.links
        make_container_device(container_device)

    cluster.kernel.lan.make_container_device = made_once
    again = await attach(cluster, ask(cookie=2, ips=("10.44.0.9",)))
    assert (again.id, again.endpoint.mac) == (first.id, first.endpoint.mac)
    assert list(cluster.kernel.links) == [names.container_device(first.id)]


async def test_an_id_whose_device_name_an_endpoint_on_the_lan_has_is_not_drawn_again(autojump_clock):
    cluster = lab()
    await make(cluster)
    made = await attach(cluster, ask())
    other = bytes(16)
    drawn = iter([made.id[:4] + bytes(12), other])
    cluster.entropy = lambda size: next(drawn)
    assert fresh_endpoint_id(cluster) == other


@pytest.mark.parametrize(("driver", "mode"), [("ipvlan", "l2"), ("ipvlan", "l3"), ("macvlan", "passthru")])
async def test_where_the_parents_mac_is_all_there_is_the_record_says_so(autojump_clock, driver, mode):
    cluster = lab()
    await make(cluster, driver, mode=mode)
    with pytest.raises(BadRequest, match="use their parent's MAC address"):
        await attach(cluster, ask(mac="02:00:00:00:00:07"))
    made = await attach(cluster, ask())
    assert made.endpoint.mac == ETH.mac
    assert cluster.kernel.links[made.attachment.host_if].mac is None


async def test_a_strangers_address_is_passed_over_and_rests(autojump_clock):
    cluster = lab()
    network = await make(cluster)
    first = await attach(cluster, ask(cookie=1))
    cluster.kernel.lan.held = {packed(f"10.44.0.{n}"): STRANGER for n in (3, 4)}
    made = await attach(cluster, ask(cookie=2))
    assert [text_ip(ip) for end in (first, made) for ip in end.endpoint.ips] == ["10.44.0.2", "10.44.0.5"]
    assert free_counts(cluster) == {network.id: 2}, "nothing stays reserved for the stranger"
    cluster.kernel.lan.asked = []
    await attach(cluster, ask(cookie=3))
    assert "10.44.0.3" not in cluster.kernel.lan.asked, "it rests, so the next attach does not ask again"
    told = [event["text"] for event in cluster.events.recent() if event["kind"] == "conflict"]
    assert told == [f"in use on the LAN: 10.44.0.{n} by {mac.hex(':')}" for n, mac in OTHERS]


@pytest.mark.parametrize("held", [{packed("10.44.0.9"): STRANGER}, {}])
async def test_an_address_that_was_asked_for_and_is_taken_is_refused_with_the_mac(autojump_clock, held):
    """By a stranger on the LAN, or by this host itself, which its own LAN does not hear."""
    cluster = lab()
    await make(cluster)
    cluster.kernel.lan.held = held
    wanted, mac = ("10.44.0.9", STRANGER) if held else ("10.44.0.1", ETH.mac)
    with pytest.raises(Conflict) as caught:
        await attach(cluster, ask(ips=(wanted,)))
    assert f"{wanted} by {mac.hex(':')}" in caught.value.what
    assert (cluster.kernel.links, cluster.attachments, free_counts(cluster)) == ({}, {}, {})


@pytest.mark.parametrize(("ready_s", "waited_s", "warned"), [(1.5, 1.5, 0), (60, 3, 1), (None, 0, 1)])
async def test_a_card_that_has_just_come_up_is_waited_for_before_it_asks_for_ipv6_addresses(
    autojump_clock, ready_s, waited_s, warned
):
    """``ready_s`` None: it has no link-local address that could become usable."""
    cluster = lab()
    await make(cluster, subnets=("10.44.0.0/24", "fd44::/64"), gateways=())
    begun, fake = trio.current_time(), cluster.kernel.lan
    waits = trio.current_time() + (ready_s or 0)

    def parent(name):
        now = trio.current_time()
        state = "no" if ready_s is None else "yes" if now >= waits - 1e-6 else "soon"
        return msgspec.structs.replace(ETH, solicits=state)

    fake.parent = parent
    asked = []
    fake.ask = lambda index, ips: asked.append(trio.current_time() - begun) or {}
    made = await attach(cluster, ask())
    assert waited_s <= asked[0] < waited_s + 0.1
    assert sum("no usable link-local address" in line for line in made.warnings) == warned


async def test_a_port_of_the_host_leads_to_nobody_on_the_lan(autojump_clock):
    cluster = lab()
    await make(cluster)
    with pytest.raises(BadRequest, match="network yard is directly on the LAN"):
        await attach(cluster, ask(published=("8080:80",)))
    assert (cluster.kernel.links, cluster.attachments, free_counts(cluster)) == ({}, {}, {})


async def test_a_lan_full_of_strangers_ends_in_one_clear_line(autojump_clock):
    cluster = lab()
    await make(cluster)
    cluster.kernel.lan.held = {packed(f"10.44.0.{n}"): STRANGER for n in range(2, 250)}
    with pytest.raises(Conflict, match="8 addresses in a row are in use on the LAN of eth0"):
        await attach(cluster, ask())
    assert (cluster.kernel.links, free_counts(cluster)) == ({}, {})


async def test_an_address_that_the_lan_could_not_be_asked_for_is_free_again(autojump_clock, monkeypatch):
    """The card was taken out, or its cable moved, while an attach asked."""
    cluster = lab()
    await make(cluster)

    def gone(_index, _ips):
        raise KernelError("neighbour", errno=19, words="no such device")

    monkeypatch.setattr(cluster.kernel.lan, "ask", gone)
    with pytest.raises(KernelError, match="no such device"):
        await attach(cluster, ask())
    assert free_counts(cluster) == {}


async def test_a_device_that_the_kernel_refuses_leaves_nothing(autojump_clock):
    cluster = lab()
    await make(cluster)
    cluster.kernel.lan.refuse = KernelError("macvlan device", errno=16, words="device or resource busy")
    with pytest.raises(KernelError):
        await attach(cluster, ask())
    assert (cluster.kernel.links, cluster.attachments, free_counts(cluster)) == ({}, {}, {})


async def test_a_vlan_sub_interface_is_made_when_missing_and_goes_with_its_last_user(autojump_clock):
    cluster = lab()
    network = await make(cluster, parent="eth0.10")
    ends = [await attach(cluster, ask(cookie=n)) for n in (1, 2)]
    assert cluster.kernel.links["eth0.10"] == names.ownership_alias(cluster.mark, network.id)
    assert cluster.kernel.links[ends[0].attachment.host_if].parent == 10
    await detach(cluster.features.endpoints.ctx, ends[0].id)
    assert "eth0.10" in cluster.kernel.links
    await detach(cluster.features.endpoints.ctx, ends[1].id)
    assert cluster.kernel.links == {}


async def test_a_vlan_sub_interface_of_an_attach_that_fails_goes_again(autojump_clock):
    cluster = lab()
    await make(cluster, parent="eth0.10", mtu=1500)
    cluster.kernel.lan.refuse = KernelError("macvlan device", errno=16, words="device or resource busy")
    with pytest.raises(KernelError):
        await attach(cluster, ask())
    assert cluster.kernel.links == {}


async def test_a_vlan_sub_interface_that_cannot_be_read_once_it_is_made_goes_again(
    monkeypatch, autojump_clock
):
    cluster = lab()
    await make(cluster, parent="eth0.10", mtu=1500)
    lan, read = cluster.kernel.lan, cluster.kernel.lan.parent

    def parent(name):
        if name in lan.devices and name == "eth0.10":
            raise KernelError("reading devices", errno=4, words="interrupted")
        return read(name)

    monkeypatch.setattr(lan, "parent", parent)
    with pytest.raises(KernelError):
        await attach(cluster, ask())
    assert cluster.kernel.links == {}


async def test_one_that_the_operator_made_is_used_and_left(autojump_clock):
    cluster = lab()
    cluster.kernel.lan.devices["eth0.10"] = msgspec.structs.replace(ETH, name="eth0.10")
    await make(cluster, parent="eth0.10")
    made = await attach(cluster, ask())
    await detach(cluster.features.endpoints.ctx, made.id)
    assert "eth0.10" in cluster.kernel.lan.devices


@pytest.mark.parametrize("driver", ["macvlan", "ipvlan"])
async def test_a_network_of_a_kind_that_this_kernel_lacks_is_refused_by_the_features_name(driver):
    cluster = lab()
    cluster.kernel.lan.kinds = {"vlan"}
    with pytest.raises(Exception, match=f"this host's kernel has no {driver}") as caught:
        await make(cluster, driver)
    assert (caught.value.code, cluster.networks) == ("unavailable", {})


async def test_two_networks_in_two_modes_do_not_share_the_device_that_both_found(autojump_clock):
    cluster = lab()
    await make(cluster)
    await attach(cluster, ask(cookie=1))
    other = NetworkRequest("other", "macvlan", subnets=("10.45.0.0/24",), mode="vepa",
                           ip_range=("10.45.0.0/24",), options={"check-subnet": "no"})  # fmt: skip
    await networks.create_network(cluster, other)
    with pytest.raises(
        Conflict, match="eth0 of network other is used in macvlan mode bridge by network yard"
    ):
        await attach(cluster, ask("other", cookie=2))
    assert len(cluster.kernel.links) == 1


# --- a parent that went away -----------------------------------------------------------------------------------
async def test_a_vlan_sub_interface_stays_while_another_programs_device_is_on_it(autojump_clock):
    cluster = lab()
    await make(cluster, parent="eth0.10")
    made = await attach(cluster, ask())
    cluster.kernel.lan.upper = StackedDevice("macvlan")
    await detach(cluster.features.endpoints.ctx, made.id)
    assert [*cluster.kernel.links] == ["eth0.10"]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lan.delete_unused_vlans, cluster, cluster.features.endpoints.adoption)
        await trio.sleep(lan.LEAVING_WAIT_S / 2)
        cluster.kernel.lan.upper = None  # its namespace was being dismantled
    assert cluster.kernel.links == {}


@pytest.mark.parametrize(
    ("upper", "words"),
    [
        (StackedDevice("ipvlan", "theirs", "l2"), "ipvlan theirs in mode l2"),
        (StackedDevice("ipvlan"), "meshd cannot see"),
    ],
)
async def test_no_ipvlan_is_created_that_could_change_the_mode_of_another(autojump_clock, upper, words):
    cluster = lab()
    await make(cluster, "ipvlan", mode="l3")
    cluster.kernel.lan.upper = upper
    with pytest.raises(Conflict, match=words):
        await attach(cluster, ask())
    assert cluster.kernel.links == {}
    cluster.kernel.lan.upper = upper._replace(mode="l3")
    assert (await attach(cluster, ask())).created


WHY = "its parent eth0 disappeared"


async def test_an_endpoint_that_lost_its_device_is_attached_again_with_what_it_had(autojump_clock):
    cluster = lab()
    await make(cluster)
    made = await attach(cluster, ask())
    name = names.container_device(made.id)
    del cluster.kernel.links[name]
    assert (await attach(cluster, ask())).attachment == made.attachment, "nobody says that it is lost"
    assert cluster.kernel.links == {}
    cluster.reconciler.lost = {made.id: WHY}
    cluster.kernel.lan.devices["eth0"] = msgspec.structs.replace(ETH, index=12)
    settles = cluster.reconciler.settles
    again = await attach(cluster, ask())
    assert cluster.reconciler.settles > settles, "it has all that it needs by now"
    assert (again.id, again.endpoint, again.created) == (made.id, made.endpoint, False)
    assert (again.attachment.parent, again.attachment.parent_index) == ("eth0", 12)
    assert cluster.attachments[made.id] == again.attachment
    assert cluster.kernel.links[name].parent == 12
    assert [event["kind"] for event in cluster.events.recent()][-1] == "endpoint-up"


async def test_one_that_cannot_be_made_again_stays_as_it_is(autojump_clock):
    cluster = lab()
    await make(cluster)
    made = await attach(cluster, ask())
    cluster.kernel.links.clear()
    cluster.reconciler.lost = {made.id: WHY}
    cluster.kernel.lan.devices.clear()
    with pytest.raises(Conflict, match="does not exist on this host"):
        await attach(cluster, ask())
    cluster.kernel.lan.devices["eth0"] = ETH
    cluster.disk.full = True
    with pytest.raises(Exception, match="disk"):
        await attach(cluster, ask())
    assert cluster.kernel.links == {}
    assert cluster.attachments[made.id] == made.attachment


async def test_a_passthru_endpoint_can_be_made_again_on_a_parent_with_another_mac(autojump_clock):
    cluster = lab()
    await make(cluster, mode="passthru")
    made = await attach(cluster, ask())
    cluster.kernel.links.clear()
    cluster.reconciler.lost = {made.id: WHY}
    await attach(cluster, ask())
    cluster.kernel.lan.devices["eth0"] = msgspec.structs.replace(ETH, mac=b"\x02other")
    assert (await attach(cluster, ask())).endpoint.mac == cluster.endpoints[made.id].mac == b"\x02other"


async def test_records_follow_the_mac_and_addresses_of_an_ipvlans_parent(autojump_clock):
    cluster = lab()
    devices = cluster.kernel.lan.devices
    devices["eth0"] = replace(ETH, stable=ETH.addresses)
    await make(cluster, "ipvlan", mode="l3", subnets=("10.45.0.0/24",), gateways=(), host_access=True)
    made = await attach(cluster, ask())
    assert made.warnings[-1].endswith(f"ip route add {text_ip(made.endpoint.ips[0])} via 10.44.0.1")

    def recorded():
        return [(each.mac, each.next_hops) for each in cluster.endpoints.values()]

    assert recorded() == [(ETH.mac, ETH.addresses)] * 2
    devices["eth0"] = replace(ETH, mac=b"\x02other", stable=("10.44.0.2/24",))
    assert (await attach(cluster, ask())).endpoint.mac == b"\x02other"
    await inherited.refresh_all_from_parents(cluster)
    assert recorded() == [(b"\x02other", ("10.44.0.2/24",))] * 2
    devices["eth0"] = replace(ETH, index=12)  # another device of that name
    await inherited.refresh_all_from_parents(cluster)
    assert cluster.endpoints[made.id].mac == b"\x02other"


async def test_a_parent_with_a_long_name_must_exist_where_the_network_is_created(autojump_clock):
    cluster, altname = lab(), "enP65p1s0f0np0v12"
    with pytest.raises(BadRequest, match="is not a valid interface name"):
        await make(cluster, parent=altname)
    cluster.kernel.lan.devices[altname] = ETH
    await make(cluster, parent=altname)
    assert (await attach(cluster, ask())).attachment.parent == "eth0"


async def test_a_passthru_endpoint_whose_container_is_gone_leaves_the_parent_to_the_next(autojump_clock):
    cluster = lab()
    await make(cluster, mode="passthru")
    await attach(cluster, ask())
    with pytest.raises(Conflict, match="allows only one"):
        await reclaim_and_retry(cluster.features.endpoints.ctx, lambda: attach(cluster, ask(cookie=6)))
    cluster.kernel.links.clear()
    again = await reclaim_and_retry(cluster.features.endpoints.ctx, lambda: attach(cluster, ask(cookie=6)))
    assert [*cluster.attachments] == [again.id]


async def test_a_vlan_sub_interface_is_made_again_with_its_parent_and_not_before(autojump_clock):
    cluster = lab()
    await make(cluster, parent="eth0.10", options={"check-subnet": "no"})
    made = await attach(cluster, ask())
    devices = cluster.kernel.lan.devices
    devices.clear()
    cluster.kernel.links.clear()
    cluster.reconciler.lost = {made.id: WHY}
    await lan.restore_vlans(cluster)
    assert cluster.kernel.links == {}
    devices["eth0"] = msgspec.structs.replace(ETH, up=False)
    await lan.restore_vlans(cluster)
    assert cluster.kernel.links == {}, "a VLAN on what is down is down"
    devices["eth0"] = ETH
    await lan.restore_vlans(cluster)
    assert list(cluster.kernel.links) == ["eth0.10"]
    await lan.delete_unused_vlans(cluster, cluster.features.endpoints.adoption)
    assert list(cluster.kernel.links) == ["eth0.10"], "who lost it still wants it"
    await detach(cluster.features.endpoints.ctx, made.id)
    assert cluster.kernel.links == {}
    await lan.restore_vlans(cluster)
    assert cluster.kernel.links == {}, "nobody wants it"


@pytest.mark.parametrize(
    "taken", [{"addresses": ("192.0.2.7/24",)}, {"master": "br10", "master_kind": "bridge"}]
)
async def test_a_vlan_sub_interface_that_the_host_uses_by_now_outlasts_its_last_endpoint(
    autojump_clock, taken
):
    cluster = lab()
    await make(cluster, parent="eth0.10", options={"check-subnet": "no"})
    made = await attach(cluster, ask())
    devices = cluster.kernel.lan.devices
    unused, devices["eth0.10"] = devices["eth0.10"], msgspec.structs.replace(devices["eth0.10"], **taken)
    await detach(cluster.features.endpoints.ctx, made.id)
    assert list(cluster.kernel.links) == ["eth0.10"]
    devices["eth0.10"] = unused
    await lan.delete_unused_vlans(cluster, cluster.features.endpoints.adoption)
    assert cluster.kernel.links == {}


async def test_who_lost_a_device_is_told_of_once_and_released_with_its_namespace(autojump_clock, tmp_path):
    cluster = lab()
    await make(cluster)
    here = tmp_path / "ns"
    here.touch()
    request = AttachRequest("yard", Netns(5, BOOT, str(here)))
    made = await attach(cluster, request)
    cluster.reconciler.lost = {made.id: WHY}
    orphans = OrphanedEndpointReporter(cluster.features.endpoints.ctx)
    for _ in range(2):
        assert text_of(await orphans.check()) == f"{made.endpoint.name}: {WHY}"
    assert [event["kind"] for event in cluster.events.recent()].count("endpoint-stale") == 1
    here.unlink()
    assert text_of(await orphans.check()) == ""
    assert made.id not in cluster.endpoints


def test_a_namespace_named_by_a_process_or_not_to_be_looked_at_counts_as_there(tmp_path):
    assert is_namespace_path_gone(str(tmp_path / "gone"))
    assert not is_namespace_path_gone(str(tmp_path))
    assert not is_namespace_path_gone("/proc/4194305/ns/net")
    assert not is_namespace_path_gone("")


async def test_a_host_reaches_its_own_containers_on_the_lan_by_a_device_of_its_own(autojump_clock):
    cluster = lab()
    cluster.kernel.lan.devices["eth0.7"] = msgspec.structs.replace(ETH, name="eth0.7", index=7)
    network = await make(cluster, parent="eth0.7", host_access=True)
    made, shim = [await attach(cluster, ask(cookie=cookie)) for cookie in (5, 6)], names.shim(network.id)
    assert cluster.reconciler.settles, "an attach answers once the host has its route"
    ((id_, mine),) = [each for each in cluster.attachments.items() if each[1].netns_cookie == HOST_NETNS]
    (ip,) = cluster.endpoints[id_].ips
    wanted = desired_kernel_state(cluster.view())
    assert (mine.parent, wanted.links[shim].parent, wanted.links[shim].mac) == (
        "eth0.7", "eth0.7", cluster.endpoints[id_].mac,
    )  # fmt: skip
    assert {*wanted.routes} == {Route(shim, each.endpoint.ips[0], ip) for each in made}
    for each in made:
        await detach(cluster.features.endpoints.ctx, each.id)
    await hostaccess.reconcile_endpoint(cluster.features.endpoints.ctx, network)
    assert shim not in desired_kernel_state(cluster.view()).links
    assert free_counts(cluster) == {}


async def test_the_hosts_own_device_goes_before_the_vlan_sub_interface_that_it_is_on(autojump_clock):
    cluster, seen = lab(), []
    network = await make(cluster, parent="eth0.10", host_access=True)
    made = await attach(cluster, ask())
    shim = names.shim(network.id)
    assert made.warnings == ()
    await detach(cluster.features.endpoints.ctx, made.id)
    assert [*cluster.attachments.values()] == [
        Attachment(BOOT, HOST_NETNS, "", shim, shim, shim, parent="eth0.10")
    ]
    before(
        cluster.reconciler, "settled", lambda: seen.append(([*cluster.attachments], [*cluster.kernel.links]))
    )
    await hostaccess.reconcile_endpoint(cluster.features.endpoints.ctx, network)
    assert (seen, cluster.kernel.links) == ([([], ["eth0.10"])], {})


# --- what is asked for, and what the LAN is asked ---------------------------------------------------------------
async def test_a_macvlan_has_the_mac_that_is_asked_for_and_no_guard(autojump_clock):
    cluster = lab()
    network = await make(cluster, mode="vepa", mtu=1400)
    with pytest.raises(BadRequest, match="allow: a macvlan network like yard is not filtered"):
        await attach(cluster, ask(allow=("forwarding",)))
    made = await attach(cluster, ask(mac="02:00:00:00:00:07"))
    (device,) = cluster.kernel.links.values()
    assert made.attachment.parent_index == device.parent == 2
    assert (device.mac.hex(), device.mode, device.mtu) == ("020000000007", "vepa", 1400)
    assert made.warnings == ("yard: this host and the endpoint cannot reach each other",)
    assert (cluster.reconciler.told[-1], cluster.reconciler.settles) == ((network.id, made.id), 0)


@pytest.mark.parametrize(
    ("held", "patience_s", "expected"),
    [
        ({}, 9, [("ask", 0), ("ask", 0.1), ("ask", 0.2), ("forget", 0.3)]),
        ({packed("10.44.0.9"): STRANGER}, 9, [("ask", 0), ("forget", 0.05)]),
        ({}, 0.12, [("ask", 0), ("ask", 0.1), ("forget", 0.12)]),
    ],
    ids=["free", "taken", "given up"],
)
async def test_the_lan_is_asked_three_times_at_most_and_no_question_stays(
    autojump_clock, held, patience_s, expected
):
    cluster, seen = lab(), []
    await make(cluster)

    def note(what, index, ips):
        assert (index, ips) == (2, (packed("10.44.0.9"),))
        seen.append((what, round(trio.current_time(), 3)))
        return {}

    fake = cluster.kernel.lan
    fake.ask, fake.forget, fake.held = partial(note, "ask"), partial(note, "forget"), held
    fake.devices["eth0"] = replace(ETH, solicits="soon")  # which does not matter without IPv6
    with trio.move_on_after(patience_s), suppress(Conflict):
        await attach(cluster, ask(ips=("10.44.0.9",)))
    assert seen == expected


async def test_a_card_that_goes_while_it_is_waited_for_is_waited_for_no_longer(autojump_clock):
    cluster = lab()
    network = await make(cluster, subnets=("10.44.0.0/24", "fd44::/64"), gateways=())
    nic = cluster.kernel.lan.devices["eth0"] = replace(ETH, solicits="soon")
    after(cluster.reconciler, "in_kernel_thread", cluster.kernel.lan.devices.clear)
    async with lan.choose_parent(cluster, cluster.features.endpoints.adoption, network, None) as where:
        assert (where.parent, trio.current_time()) == (nic, 0.05)


async def test_a_strangers_address_is_asked_for_once_although_no_other_is_left(autojump_clock):
    cluster = lab()
    await make(cluster, ip_range=("10.44.0.8/31",))
    cluster.kernel.lan.held = {packed(f"10.44.0.{n}"): STRANGER for n in (8, 9)}
    with pytest.raises(Unavailable, match="full"):
        await attach(cluster, ask())
    assert (cluster.kernel.lan.asked, free_counts(cluster)) == (["10.44.0.8", "10.44.0.9"], {})


# --- who uses a parent -----------------------------------------------------------------------------------------
@pytest.mark.parametrize("named", [{}, {"parent": "eth1"}])
@pytest.mark.parametrize("noted", [True, False])
async def test_a_parents_users_are_known_also_where_an_earlier_version_did_not_note_it(
    autojump_clock, named, noted
):
    cluster = lab()
    cluster.kernel.lan.devices["eth1"] = replace(ETH, name="eth1", index=3)
    await make(cluster, **named)
    made = await attach(cluster, ask())
    for cookie, name in enumerate(("blue", "unknown"), 6):
        other = await networks.create_network(cluster, NetworkRequest(name))
        await attach(cluster, ask(name, cookie))
    del cluster.networks[other.id]
    if not noted:
        cluster.attachments[made.id] = replace(made.attachment, parent="")
    await lan.restore_vlans(cluster)
    assert [await lan.networks_on_parent(cluster, name) for name in ("eth0", "eth1")] == (
        [[], ["yard"]] if named else [["yard"], []]
    )


def refuse(*_):
    raise REFUSED_BY_KERNEL


async def test_a_noted_parent_stays_in_use_when_the_default_route_moves_or_goes(autojump_clock):
    cluster = lab()
    await make(cluster)
    made = await attach(cluster, ask())
    cluster.kernel.lan.parent = lambda name: replace(ETH, name="eth1")
    assert [await lan.networks_on_parent(cluster, name) for name in ("eth0", "eth1")] == [["yard"], []]
    cluster.attachments[made.id], cluster.kernel.lan.parent = replace(made.attachment, parent=""), refuse
    assert await lan.networks_on_parent(cluster, "eth0") == []


@pytest.mark.parametrize(("parent", "may"), [("eth0", False), ("eth0.10", True), ("", True)])
def test_only_a_vlan_sub_interface_or_an_unnoted_parent_may_be_ours(parent, may):
    assert lan.may_be_made_for(parent) is may


async def test_a_vlan_sub_interface_is_kept_while_an_endpoint_is_made_on_it(autojump_clock):
    cluster = lab()
    network = await make(cluster, parent="eth0.10")
    async with lan.choose_parent(cluster, cluster.features.endpoints.adoption, network, None):
        await lan.delete_unused_vlans(cluster, cluster.features.endpoints.adoption)
        assert [*cluster.kernel.links] == ["eth0.10"]
    assert await waits_for(
        cluster.locks.parent_lock, lan.delete_unused_vlans, cluster, cluster.features.endpoints.adoption
    )
    assert cluster.kernel.links == {}


async def test_a_vlan_sub_interface_stays_under_a_container_that_waits_to_be_adopted(autojump_clock):
    cluster = lab()
    network = await make(cluster, parent="eth0.10")
    async with lan.choose_parent(cluster, cluster.features.endpoints.adoption, network, None):
        cluster.features.endpoints.adoption.waiting["mu1"] = RunningEndpoint(
            b"e" * 16, network.id, "mu1", "eth0", b"", (), parent="eth0.10"
        )
    await lan.delete_unused_vlans(cluster, cluster.features.endpoints.adoption)
    assert [*cluster.kernel.links] == ["eth0.10"]
    stop_adoption(cluster, cluster.features.endpoints.adoption)
    await lan.delete_unused_vlans(cluster, cluster.features.endpoints.adoption)
    assert cluster.kernel.links == {}


async def test_devices_on_a_parent_are_made_once_and_one_at_a_time(autojump_clock):
    cluster, made = lab(), []
    await make(cluster, parent="eth0.10")
    fake, make_vlan = cluster.kernel.lan, cluster.kernel.lan.make_vlan
    fake.make_vlan = lambda *said: (
        made.append((*said[:3], cluster.locks.parent_lock.locked())) or make_vlan(*said)
    )
    fake.make_container_device = lambda device: made.append((device.kind, cluster.locks.parent_lock.locked()))
    await attach(cluster, ask())
    del fake.devices["eth0.10"]
    for _ in range(2):
        await OrphanedEndpointReporter(cluster.features.endpoints.ctx).check()
    assert made == [("eth0.10", 2, 10, True), ("macvlan", True), ("eth0.10", 2, 10, True)]


async def test_no_vlan_sub_interface_is_made_on_a_card_that_is_gone(autojump_clock):
    cluster = lab()
    await make(cluster, parent="eth0.10")
    cluster.kernel.lan.devices.clear()
    with pytest.raises(Conflict, match=r"eth0\.10.* network yard"):
        await attach(cluster, ask())
    assert cluster.kernel.lan.devices == {}


@pytest.mark.parametrize("parent", ["eth0", "eth0.10"])
async def test_a_parent_of_the_operators_that_is_refused_is_not_deleted(autojump_clock, parent):
    cluster, deleted = lab(), []
    await make(cluster, parent=parent)
    cluster.kernel.lan.devices[parent], cluster.kernel.delete_link = (
        replace(ETH, name=parent, up=False),
        deleted.append,
    )
    with pytest.raises(Conflict):
        await attach(cluster, ask())
    assert deleted == []


async def test_a_vlan_sub_interface_goes_where_its_last_user_ends_together_with_others(autojump_clock):
    cluster = lab()
    await make(cluster, parent="eth0.10")
    await networks.create_network(cluster, NetworkRequest("blue"))
    await detach_in_batches(
        cluster.features.endpoints.ctx, [(await attach(cluster, each)).id for each in (ask(), ask("blue", 6))]
    )
    assert cluster.kernel.links == {}


async def test_what_the_kernel_refuses_of_vlan_sub_interfaces_fails_neither_housekeeping_nor_a_detach(
    autojump_clock,
):
    cluster = lab()
    await make(cluster, parent="eth0.10")
    made = await attach(cluster, ask())
    cluster.kernel.lan.parent = refuse
    await lan.restore_vlans(cluster)
    assert await detach(cluster.features.endpoints.ctx, made.id)


@pytest.mark.parametrize("step", ["make_vlan", "ask", "make_container_device"])
async def test_an_attach_that_fails_leaves_nothing_whenever_its_caller_goes(autojump_clock, step):
    cluster = lab()
    await make(cluster, parent="eth0.10")
    cluster.disk.full, take = True, getattr(cluster.kernel.lan, step)
    with trio.CancelScope() as caller, suppress(Unavailable):
        setattr(cluster.kernel.lan, step, lambda *said: caller.cancel() or take(*said))
        await attach(cluster, ask())
    assert (cluster.kernel.links, free_counts(cluster)) == ({}, {})


async def test_an_endpoint_that_the_firewall_refuses_loses_its_device_although_its_caller_goes(
    autojump_clock,
):
    cluster = lab()
    await make(cluster, host_access=True)
    cluster.reconciler.refused = {SetFirewall(""): REFUSED_BY_KERNEL}
    with trio.CancelScope() as caller, suppress(KernelError):
        after(cluster.reconciler, "settled", caller.cancel)
        await attach(cluster, ask())
    assert cluster.kernel.links == {}


async def test_a_card_that_is_gone_is_not_made_again_and_a_detach_from_one_lists_no_vlans(autojump_clock):
    cluster = lab()
    await make(cluster, parent="eth0")
    made = await attach(cluster, ask())
    cluster.kernel.lan.devices, cluster.kernel.lan.vlans = {}, None
    await lan.restore_vlans(cluster)
    await detach(cluster.features.endpoints.ctx, made.id)
    assert cluster.kernel.lan.devices == cluster.kernel.links == {}


async def test_an_overlay_uses_no_parent(autojump_clock):
    cluster = lab()
    await networks.create_network(cluster, NetworkRequest("blue"))
    await attach(cluster, ask("blue"))
    assert await lan.networks_on_parent(cluster, "eth0") == []
