"""LAN addresses on hosts in memory: their settings, the commands' refusals, hand-overs, events and alarms."""

from ipaddress import ip_address

import pytest
import trio

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import BadRequest, Conflict, KernelError
from meshd.features.lanaddress import reporter
from meshd.features.networks import networks
from meshd.features.services import manage, routes
from meshd.features.services.model import labelspec
from meshd.features.services.model.spec import ServiceRequest, ServiceUpdate
from meshd.system.agent.reports import ForeignDevicesChanged
from meshd.system.kernel.host.lanaddresses import Nic, Survey
from tests.support.applying import apply, export
from tests.support.attaching import ask
from tests.support.world import World, attach

ADDRESS = "192.0.2.50"
IP, GATEWAY = ip_address(ADDRESS).packed, bytes((192, 0, 2, 254))


class FakeLanAddresses:
    """One host's side of a LAN. ``machines`` maps the addresses on that LAN to their MACs."""

    def __init__(self, machines, number):
        self.machines, self.mac = machines, bytes([number]) * 6
        self.source = bytes((192, 0, 2, number))
        machines[self.source] = self.mac
        self.held, self.connected, self.refusal, self.deletions = {}, True, None, 0
        self.forwarded, self.routed = True, False  # ``forwarded``: the switch port passes frames

    def survey(self, ips, _mark):
        nic = Nic(2, "eth0", self.mac, self.source, self.routed, GATEWAY)
        return Survey(dict.fromkeys([*ips, *self.held], nic) if self.connected else {}, {**self.held}, {})

    def add(self, ip, ifindex):
        if self.refusal:
            raise self.refusal
        self.held[ip], self.machines[ip] = ifindex, self.mac

    def delete(self, ip, _ifindex):
        del self.held[ip]
        self.deletions += 1
        if self.machines.get(ip) == self.mac:
            del self.machines[ip]

    def solicit(self, _ip, _ifindex):
        pass

    def answer(self, ip, _ifindex):
        found = self.machines.get(ip, b"")
        return found if self.forwarded and found not in self.machines.get("mute", ()) else b""


async def nothing_learned(*_):
    return {}


@pytest.fixture
async def world(nursery):
    """Three hosts that run their elections, and the network blue with the endpoint web on the first."""
    made = World(3)
    made.nursery, made.machines = nursery, {GATEWAY: b"router"}
    for number, host in enumerate(made.hosts, 1):
        host.kernel.lan_addresses = FakeLanAddresses(made.machines, number)
        host.reconciler.learned = host.reconciler.unlearn = nothing_learned
        host.clock.now, host.node.in_sync = lambda: made.time + trio.current_time(), lambda _now: True
        host.lan_address = host.features.lan_address.part.get()
        host.elections = trio.CancelScope()
        nursery.start_soon(run_elections, host)
    await networks.create_network(made.hosts[0], NetworkRequest("blue", subnets=("10.9.0.0/24",)))
    await attach(made.hosts[0], ask("blue", name="web"))
    return made


async def run_elections(host):
    with host.elections:
        await host.lan_address.keeper.run()


async def create(host, name="web", *, network="blue", published=("80",), lan_addresses=(ADDRESS,)):
    request = ServiceRequest(network, name, ("80",), published=published, lan_addresses=lan_addresses)
    return await manage.create(host.features.services.ctx, request)


async def holders(world, after_s=5):
    await trio.sleep(after_s)
    return [host for host in world.hosts if IP in host.kernel.lan_addresses.held]


def state(host, name="web"):
    table = host.features.services.service_table
    (found,) = routes.describe_service(host, table, manage.find(host, table, name)).lan_holders
    return found.host, found.state


async def drain(host):
    await host.features.hosts.own_record.drain(True)
    return await host.hooks.hand_over(leaving=False)


async def prune(host, text):
    await apply(host, text, prune=True)


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"lan_addresses": ("192.0.2.50/24",)}, "is not an IP address"),
        *(({"lan_addresses": (ip,)}, "is reserved") for ip in ("127.0.0.2", "224.0.0.9", "fe80::1", "2001:db8::1%eth0")),
        ({"lan_addresses": tuple(f"192.0.2.{number}" for number in range(1, 10))}, "the limit is 8"),
        ({"lan_addresses": ("2001:db8::50",)}, "needs IPv6, which network blue lacks"),
        ({"published": ()}, "publishes no port on 192.0.2.50"),
        ({"published": ("198.51.100.0/24:80:80",)}, "publishes no port on 192.0.2.50"),
        ({"network": "local"}, "exists on this host only"),
    ],
)  # fmt: skip
async def test_settings_that_cannot_work_are_refused(world, autojump_clock, settings, words):
    one = world.hosts[0]
    await networks.create_network(one, NetworkRequest("local", driver="bridge"))
    with pytest.raises(BadRequest, match=words):
        await create(one, **settings)
    assert not one.features.services.service_table


async def test_the_last_published_port_cannot_be_removed_from_an_address(world, autojump_clock):
    await create(world.hosts[0])
    with pytest.raises(BadRequest, match="publishes no port") as refusal:
        await manage.update(world.hosts[0].features.services.ctx, "web", ServiceUpdate(published=()))
    assert "--publish 192.0.2.50:80:80/tcp" in refusal.value.hint


async def test_an_address_that_a_machine_answers_for_is_refused_by_create_and_by_apply(world, autojump_clock):
    world.machines[IP] = b"\xee" * 6
    with pytest.raises(Conflict, match=r"the MAC ee:ee:ee:ee:ee:ee uses 192\.0\.2\.50"):
        await create(world.hosts[0])
    text = f'[network.blue.service.web]\nports = ["80"]\npublish = ["80"]\nlan_addresses = ["{ADDRESS}"]'
    with pytest.raises(Conflict, match="ee:ee:ee:ee:ee:ee"):
        await prune(world.hosts[0], text)
    assert not world.hosts[0].features.services.service_table


async def test_an_unused_feature_writes_no_record(world, autojump_clock):
    await create(world.hosts[0], lan_addresses=())
    written = [len(host.disk.batches) for host in world.hosts]
    await trio.sleep(60)
    assert [len(host.disk.batches) for host in world.hosts] == written


async def test_a_drain_returns_when_the_address_has_moved_and_every_host_reports_the_move(
    world, autojump_clock
):
    one = world.hosts[0]
    await create(one)
    assert await holders(world) == [one]
    assert await drain(one) == []
    (heir,) = await holders(world, 0)
    for host in world.hosts:
        events = [each for each in host.events.recent() if each["kind"] == "lan-address-moved"]
        assert [(each["from_host"], each["host"], each["here"], each["services"]) for each in events] == [
            ("", "host1", host is one, ["blue/web"]),
            ("host1", heir.name, host is heir, ["blue/web"]),
        ]
        assert state(host) == (heir.name, "held")


async def test_a_drain_warns_if_the_heir_does_not_take_the_address(world, autojump_clock):
    one, *others = world.hosts
    await create(one)
    await holders(world)
    for host in others:
        host.elections.cancel()
    (warning,) = await drain(one)
    assert warning.endswith("did not take it within 5 s")
    assert await holders(world) == [one]


async def test_a_host_whose_kernel_refuses_the_address_gives_way(world, autojump_clock):
    one, two, three = world.hosts
    three.kernel.lan_addresses.connected = False
    one.kernel.lan_addresses.refusal = KernelError("adding the address", errno=1, words="not permitted")
    await create(one)
    assert await holders(world) == [two]
    two.kernel.lan_addresses.connected = False
    two.lan_address.keeper.devices_changed()
    assert (await holders(world), state(three)) == ([], ("", "no-host"))
    three.lan_address.reporter.review()
    await trio.sleep(reporter.TOLERATED_S)
    three.lan_address.reporter.review()
    assert "on host1, adding the address" in three.alarms[f"lan-address {ADDRESS}"]


async def test_a_host_whose_path_to_the_backends_is_broken_is_passed_over(world, autojump_clock):
    one, two, three = world.hosts
    one.kernel.lan_addresses.connected = False
    await create(one)
    (holder,) = await holders(world)
    holder.features.services.service_table.set_broken({(one.me, False)})
    assert await holders(world) == [two if holder is three else three]


@pytest.mark.parametrize("faulty", ["holder", "others"])
async def test_of_hosts_that_gossip_but_do_not_hear_each_other_one_that_hears_the_gateway_holds(
    world, autojump_clock, faulty
):
    one, *others = world.hosts
    await create(one)
    await holders(world)
    for host in [one] if faulty == "holder" else others:
        host.kernel.lan_addresses.forwarded = False
    world.machines["mute"] = [one.kernel.lan_addresses.mac]
    (holder,) = await holders(world, 30)
    assert (holder is one, await holders(world, 60)) == (faulty == "others", [holder])
    assert sum(host.kernel.lan_addresses.deletions for host in world.hosts) == (faulty == "holder")


@pytest.mark.parametrize("count", [1, 2, 3])
async def test_a_gateway_that_never_answers_delays_no_takeover(world, autojump_clock, count):
    del world.machines[GATEWAY]
    on_lan = world.hosts[:count]
    for host in world.hosts[count:]:
        host.kernel.lan_addresses.connected = False
    await create(on_lan[0])
    assert await holders(world, 2) == on_lan[:1]
    await holders(world)
    lan = on_lan[0].kernel.lan_addresses
    on_lan[0].elections.cancel()
    del lan.held[IP], world.machines[IP], world.machines[lan.source]
    world.down.add(on_lan[0].me)
    assert len(await holders(world, 7)) == (count > 1)  # World's hosts notice the failure within 5 s


@pytest.mark.parametrize("witness", ["gateway", pytest.param("host", marks=pytest.mark.long)])
async def test_a_host_whose_switch_port_is_blocked_takes_the_address_only_after_a_minute(
    world, autojump_clock, witness
):
    one, two, three = world.hosts
    if witness == "gateway":
        three.kernel.lan_addresses.connected = False
    else:
        del world.machines[GATEWAY]
    await create(one)
    await holders(world)
    for seconds, expected in ((45, [one]), (70, [one, two])):
        two.kernel.lan_addresses.forwarded = False
        world.cut_off.add(two.me)
        assert await holders(world, seconds) == expected
        two.kernel.lan_addresses.forwarded = True
        world.heal()
        assert len(await holders(world)) == 1


async def test_a_routed_address_does_not_move_on_a_mere_suspicion(world, autojump_clock):
    one, *others = world.hosts
    for host in world.hosts:
        host.kernel.lan_addresses.routed = True
    world.machines["mute"] = [host.kernel.lan_addresses.mac for host in world.hosts]
    await create(one)
    await holders(world)
    for host in others:
        host.members[one.me].suspicion = object()
    assert await holders(world, 20) == [one]
    for host in others:
        host.members[one.me].suspicion = None
    world.down.add(one.me)
    assert len(await holders(world)) == 2


async def test_an_address_stays_while_any_service_has_it_and_while_apply_moves_it(world, autojump_clock):
    one = world.hosts[0]
    await create(one)
    await holders(world)
    await create(one, "shop", published=("81:80",))
    await manage.remove(one.features.services.ctx, "web")
    text = (await export(one)).toml
    await prune(one, text.replace("service.shop", "service.web"))
    assert (await holders(world, 30), one.kernel.lan_addresses.deletions) == ([one], 0)
    await manage.update(one.features.services.ctx, "web", ServiceUpdate(lan_addresses=()))
    assert await holders(world) == []


@pytest.mark.parametrize(
    ("more", "stays_open"),
    [("", True), ('[network.blue]\nisolate = [{ select = "*" }]\n', False)],
    ids=["same policy", "new isolation"],
)
async def test_apply_keeps_the_ports_of_a_moving_address_open_unless_the_policy_changes(
    world, autojump_clock, more, stays_open
):
    one, seen = world.hosts[0], []
    table = one.features.services.service_table
    await create(one)
    table.listeners.append(lambda _: seen.append(any(each.published for each in table.values())))
    await prune(
        one,
        f'{more}[network.blue.service.shop]\nports = ["80"]\npublish = ["80"]\nlan_addresses = ["{ADDRESS}"]',
    )
    assert all(seen) == stays_open
    assert [(each.name, each.published, each.lan_addresses) for each in table.values()] == [
        ("shop", ("80:80/tcp",), (ADDRESS,))
    ]
    assert not one.alarms


@pytest.mark.parametrize(
    "change",
    [
        ("lan_addresses = [", 'lan_addresses = ["192.0.2.51", '),
        ("publish = [", 'publish = ["81:80", '),
        ("ports = [", 'select = "app=web"\nspread = true\nports = ["81", '),
        ("[network.blue]", '[network.blue]\nisolate = [{ select = "*" }]'),
    ],
)
async def test_apply_keeps_the_ports_of_an_address_that_stays_with_its_service(world, autojump_clock, change):
    one, seen = world.hosts[0], []
    table = one.features.services.service_table
    await create(one)
    text = (await export(one)).toml
    table.listeners.append(lambda _: seen.append([*table.values()]))
    await prune(one, text.replace(*change))
    assert (await export(one)).toml != text
    assert all("80:80/tcp" in each.published and ADDRESS in each.lan_addresses for (each,) in seen)


async def test_apply_lets_two_services_swap_their_addresses(world, autojump_clock):
    one, seen, other = world.hosts[0], [], "192.0.2.51"
    table = one.features.services.service_table

    def file(**addresses):
        section = (
            '[network.blue.service.{0}]\nports = ["80"]\npublish = ["{1}:80"]\nlan_addresses = ["{1}"]\n'
        )
        return "".join(section.format(*each) for each in addresses.items())

    await prune(one, file(web=ADDRESS, shop=other))
    table.listeners.append(
        lambda _: seen.append(len({port for each in table.values() for port in each.published}))
    )
    await prune(one, file(web=other, shop=ADDRESS))
    assert ({*seen}, {each.name: each.lan_addresses for each in table.values()}) == (
        {2},
        {"web": (other,), "shop": (ADDRESS,)},
    )


async def test_a_holder_that_may_have_lost_records_keeps_its_address(world, autojump_clock):
    one = world.hosts[0]
    await create(one)
    await holders(world)
    one.node.in_sync = lambda _now: False
    await manage.remove(one.features.services.ctx, "web")
    assert await holders(world, 30) == [one]


def test_the_label_has_one_spelling():
    declared = labelspec.parse("80 lan-address=2001:DB8::0050 publish=80 lan-address=192.0.2.50", "web")
    assert labelspec.format_label("web", declared.settings) == (
        "web 80:80/tcp publish=80:80/tcp lan-address=192.0.2.50 lan-address=2001:db8::50"
    )


@pytest.mark.parametrize("connected", [True, False])
async def test_a_deleted_address_is_missing_until_any_host_holds_it(world, autojump_clock, connected):
    one = world.hosts[0]
    await create(one)
    assert (await holders(world), await one.hooks.missing()) == ([one], [])
    one.kernel.lan_addresses.delete(IP, 2)
    one.kernel.lan_addresses.connected = connected
    one.hooks.on_event(ForeignDevicesChanged("eth0"))
    assert await holders(world, 0.1) == []
    assert [each.what for each in await one.hooks.missing()] == [f"{ADDRESS}/32"]
    (holder,) = await holders(world)
    assert (holder is one, await one.hooks.missing()) == (connected, [])


def translating(world):
    return [bool(host.features.services.data_plane.balancer.publishing.lan_ips) for host in world.hosts]


async def test_hosts_translate_an_address_only_while_it_is_the_services(world, autojump_clock):
    one = world.hosts[0]
    await create(one)
    world.machines[IP] = b"laptop"
    await holders(world)
    assert (state(one)[1], translating(world)) == ("in-use", [False] * 3)
    del world.machines[IP]
    await holders(world)
    assert translating(world) == [True] * 3
    await prune(one, "version = 1\n[network.blue]\n")
    await holders(world)
    assert translating(world) == [False] * 3


@pytest.mark.parametrize(("address", "expected"), [("192.168.1.50", False), (ADDRESS, True)])
async def test_a_host_on_another_lan_translates_no_private_address(world, autojump_clock, address, expected):
    for number, host in enumerate(world.hosts, 1):
        host.kernel.lan_addresses.source = bytes((192, 168, 1, number))
    world.hosts[2].kernel.lan_addresses.connected = False
    await create(world.hosts[0], lan_addresses=(address,))
    await holders(world)
    assert translating(world) == [True, True, expected]
