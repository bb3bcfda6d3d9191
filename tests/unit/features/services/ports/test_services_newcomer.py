"""A host that joins opens no earlier service's port, except on a private LAN that has the port already."""

from ipaddress import ip_address

import pytest

from meshd.config import Settings
from meshd.core.plan.host.ownaddress import LocalAddress
from meshd.core.plan.withheld import NOTHING
from meshd.core.state.networks.request import NetworkRequest
from meshd.features.hosts import ownaddress
from meshd.features.networks.networks import create_network
from meshd.features.services import manage
from meshd.features.services.manage import ChangeReason
from meshd.features.services.model import labelspec
from meshd.features.services.model.spec import ServiceUpdate
from meshd.features.services.ports.newcomer import record_of
from meshd.model import Kind
from meshd.system.kernel.host.underlay import Underlay
from tests.support.policy_site import PolicySite
from tests.support.publichosts import PUBLIC, open_host_ports

HOME, CLOUD = "192.0.2.0/24", "10.7.0.0/24"


@pytest.fixture
async def site(autojump_clock):
    site = PolicySite()
    for host in site.world.hosts:
        host.features.services.newcomer.start()
    site.world.heal()
    await create_network(site.cluster, NetworkRequest("blue"))
    await create(site, "db", "5432")
    return site


async def create(site, name, *published, network="blue"):
    body = {"network": network, "name": name, "ports": ["5432"], "published": published}
    return await site.ok("POST", "services", body)


async def publish(site, *published):
    return await site.ok("PATCH", "services/db", {"published": published})


@pytest.mark.parametrize(
    ("address", "lan", "expected"),
    [(PUBLIC, None, set()), ("10.7.0.1", CLOUD, set()), ("192.0.2.9", HOME, {"5432/tcp"})],
)
async def test_earlier_port_opens_only_on_the_same_private_lan(site, address, lan, expected):
    new = site.world.join(address, lan)
    assert await open_host_ports(new) == expected
    assert await open_host_ports(site.world.restart(new)) == expected


async def test_other_site_with_the_same_subnet_is_not_the_same_lan(site):
    new = site.world.join("192.0.2.9", synced=False)
    new.private_lan = site.world.join("192.0.2.10", HOME).private_lan
    site.world.finish_joining(new)
    assert not await open_host_ports(new)


async def test_ports_are_closed_while_a_host_lacks_some_records(site):
    new = site.world.join("192.0.2.9", HOME, synced=False)
    for kind in (Kind.NETWORK, Kind.SERVICE):
        new.take(*site.cluster.store.live(kind))
    assert new.features.services.service_table
    assert not await open_host_ports(new)
    site.world.finish_joining(new)
    assert await open_host_ports(new) == {"5432/tcp"}


async def test_later_service_opens_everywhere_and_a_lan_inherits_only_that(site):
    first = site.world.join("10.7.0.1", CLOUD)
    assert not (await create(site, "web", "80:5432"))["warnings"]
    second = site.world.join("10.7.0.2", CLOUD)
    assert await open_host_ports(first) == await open_host_ports(second) == {"80/tcp"}


async def test_host_whose_record_has_not_arrived_vouches_for_nothing(site):
    first = site.world.join("10.7.0.1", CLOUD, synced=False)
    second = site.world.join("10.7.0.2", CLOUD, synced=False)
    second.take(*site.cluster.store.live(Kind.SERVICE))
    second.node.sync_ended(first.me, True, site.world.time)
    second.gossip.pump()
    assert record_of(second, second.me).marks


@pytest.mark.parametrize(
    ("port", "is_open"),
    [
        ("5432@*", True),
        ("5432@host3", True),
        ("127.0.0.1:5432", True),
        (f"{PUBLIC}:5432", True),
        ("5432@host1", False),
        ("6432:5432", False),
        ("0.0.0.0:5432", False),
        ("192.0.2.1:5432", False),
    ],
)
async def test_update_opens_a_port_only_if_it_says_where(site, port, is_open):
    server = site.world.join(PUBLIC)
    warnings = (await publish(site, port))["warnings"]
    assert bool(await open_host_ports(server)) == is_open
    assert any("not published on host3" in each for each in warnings) == (not is_open and "@" not in port)


async def test_withheld_port_is_open_on_a_lan_address_that_the_host_may_hold(site):
    server = site.world.join(PUBLIC)
    update = ServiceUpdate(lan_addresses=("192.0.3.50",))
    await manage.update(site.cluster.features.services.ctx, "db", update, phase=ChangeReason.INTERIM)
    assert await open_host_ports(server) == {"192.0.3.50:5432/tcp"}


async def test_all_hosts_is_stored_so_that_the_previous_release_opens_the_port(site):
    assert (await publish(site, "5432@*"))["published"] == ["5432:5432/tcp@*"]
    (stored,) = site.cluster.store.live(Kind.SERVICE)
    assert stored.body.published == ("5432:5432/tcp",)
    server = site.world.join(PUBLIC)
    exported = await site.export()
    await site.apply(exported.replace("ports = [", "affinity = true\nports = ["))
    assert await open_host_ports(server) == {"5432/tcp"}
    await site.apply(exported.replace("@*", ""))
    assert not await open_host_ports(server)


async def test_service_stays_closed_if_it_is_recreated_on_another_network(site):
    server = site.world.join(PUBLIC)
    await site.ok("DELETE", "services/db")
    await create_network(site.cluster, NetworkRequest("green"))
    assert "not published on host3" in (await create(site, "db", "5432", network="green"))["warnings"][0]
    await create(site, "db", "6432:5432", network="blue")
    assert not await open_host_ports(server)
    assert server.features.services.newcomer.withheld_services() == ["blue/db", "green/db"]


async def test_upgraded_host_and_one_that_lost_its_records_keep_their_ports(site):
    assert all(record_of(site.cluster, each.me) == NOTHING for each in site.world.hosts)
    lost = site.world.hosts.pop()
    again = site.world.join("192.0.2.2")
    assert again.me == lost.me
    assert await open_host_ports(again) == {"5432/tcp"}


def test_labels_that_differ_only_in_all_hosts_agree():
    plain = "web 80:80/tcp publish=80:80/tcp"
    assert set(labelspec.with_merged_hosts({plain, f"{plain}@*"}).values()) == {f"{plain}@*"}
    assert len(set(labelspec.with_merged_hosts({f"{plain}@a", f"{plain}@*"}).values())) == 2


@pytest.mark.parametrize(
    ("others", "mac", "expected"),
    [
        ({}, b"m", CLOUD),
        ({"2a00::1": "eth0"}, b"m", CLOUD),
        ({"2a00::1": "eth1"}, b"m", "None"),
        ({PUBLIC: "eth1"}, b"m", "None"),
        ({}, b"", "None"),  # a VPN's interface
    ],
)
def test_private_lan_needs_a_nic_and_no_public_interface(monkeypatch, others, mac, expected):
    monkeypatch.setattr(ownaddress.offload, "address", lambda _: mac)
    held = [
        LocalAddress(ip_address(ip).packed, 24, nic) for ip, nic in ({"10.7.0.1": "eth0"} | others).items()
    ]
    underlay = Underlay("10.7.0.1", "eth0", 1500, (), held=tuple(held))
    assert str(ownaddress.private_lan(Settings(), underlay)) == expected
