"""A Docker container gets its former address, although dockerd does not say which container is asking."""

import shutil

import msgspec
import pytest
import trio
import trio.testing

from meshd.core.state import compose
from meshd.features.addresses import changed
from meshd.features.endpoints.detach import detach_vanished_endpoints
from meshd.features.networks.update import NetworkUpdate
from meshd.model import text_ip
from meshd.runtimes.docker.containers.requesters import RequesterIdentifier
from meshd.runtimes.docker.helper.engine import ContainerFacts
from meshd.runtimes.docker.helper.helperlink import HelperError
from meshd.runtimes.docker.helper.starts import StartingContainerFinder
from tests.support.api_site import Site
from tests.support.operations import update_network
from tests.unit.runtimes.docker.datadirs import DataDir, id_of
from tests.unit.runtimes.docker.dockerd import NET, NET2, blue, site


class Docker:
    """An engine, its data directory, and a helper that gives no turns."""

    def __init__(self, engine, data):
        self.engine, self.data, self.host = engine, data, engine.cluster
        self.locked = []  # None if the API does not answer
        self.running, self.count = {}, 0
        self.starts, self.member, self.held = StartingContainerFinder(""), [], []

    async def ask(self, verb, subject=""):
        if verb == "installation":
            return [msgspec.json.encode(self.data.installation).decode()]
        if verb == "locked":
            if self.locked is None:
                raise HelperError("no answer in time")
            return [id_of(name) for name in self.locked if id_of(name) in subject]
        if verb == "hold":
            self.held.append(msgspec.json.decode(subject)["containers"])
        if verb == "member":
            return self.member
        return await self.starts.answer(verb, subject) if verb == "survey" else []

    async def connect(self, name, network=NET, **more):
        self.count += 1
        families = tuple(family for each, family in self.engine.pools if each == network)
        made = await self.engine.run(f"{self.count:064x}", network, families=families, **more)
        self.running.setdefault(name, []).append((f"{self.count:064x}", network))
        given = self.engine.given
        return given["Address"].partition("/")[0], given["AddressIPv6"], made["Interface"]["MacAddress"]

    async def describe(self, name):
        self.data.save(name, running=True)
        owners = {f"docker/{network}/{endpoint}" for endpoint, network in self.running[name]}
        ids = [id_ for owner in owners for id_ in self.host.attachments.by_runtime_owner(owner)]
        facts = ContainerFacts("e", name, sandbox=(id_of(name), "/key"))
        await self.host.features.docker.ctx.container_names.requesters.on_container_described([facts], ids)

    async def start(self, name, **more):
        if name not in self.data.networks:
            self.data.create(name)
        self.data.begin(name)
        self.locked = None if self.locked is None else [name]
        got = await self.connect(name, **more)
        await self.describe(name)
        return got

    async def stop(self, *names):
        for name in names:
            for endpoint, network in self.running.pop(name):
                await self.engine.stop(endpoint, network, release=False)
            self.data.stop(name)


async def docker(tmp_path, *engine, **network):
    found = Docker(await site(**network), DataDir(tmp_path / "docker", *engine))
    host = found.host
    host.settings = msgspec.structs.replace(
        host.settings, host=msgspec.structs.replace(host.settings.host, state_dir=str(tmp_path))
    )
    host.features.docker.ctx.container_names.proxies.link = found
    async with trio.open_nursery() as nursery:
        background, host.tasks.background = host.tasks.background, nursery.start_soon
        await host.features.docker.ctx.container_names.requesters.on_container_described([], [])
    host.tasks.background = background
    return found


@pytest.mark.parametrize("engine", [("26.1.5", "overlay2"), ("28.5.2", "vfs"), ("20.10.24", "vfs")])
async def test_containers_keep_their_addresses_and_macs_in_any_order_beside_a_new_one(tmp_path, engine):
    one = await docker(tmp_path, *engine, subnets=("10.1.0.0/24", "fd00:1::/64"))
    before = {name: await one.start(name) for name in "abc"}
    await one.stop(*"abc")
    one.host.world.time += 86400
    assert not {*await one.start("new")} & {each for had in before.values() for each in had}
    assert {name: await one.start(name) for name in "cab"} == before


async def test_a_container_keeps_its_address_on_each_network(tmp_path):
    one = await docker(tmp_path)
    await blue(one.host, "red", subnets=("10.2.0.0/24",))
    await one.engine.create(NET2, options={"network": "red"}, ipam={"network": "red"})

    async def start(name, *networks):
        one.data.begin(name)
        got = {network: await one.connect(name, network) for network in networks}
        await one.describe(name)
        return got

    for name in "ab":
        one.data.create(name, {"blue": {"NetworkID": NET}, "red": {"NetworkID": NET2}})
    before = {name: await start(name, NET, NET2) for name in "ab"}
    await one.stop(*"ab")
    assert {name: await start(name, NET2, NET) for name in "ba"} == before


def warning(one):
    one.host.features.addresses.changed_addresses.review()
    return one.host.alarms.get(changed.CHANGED.code, "")


@pytest.mark.parametrize("driver", ["overlay2", "vfs"])
async def test_containers_that_ask_together_get_fresh_addresses_and_are_reported(tmp_path, driver):
    one = await docker(tmp_path, "26.1.5", driver)
    before = {name: await one.start(name) for name in "abc"}
    await one.stop(*"abc")
    one.locked = [*"abc"]
    for name in "abc":
        one.data.begin(name)
    after = {name: await one.connect(name) for name in "bac"}
    assert {each[0] for each in after.values()}.isdisjoint(each[0] for each in before.values())
    for name in "abc":
        await one.describe(name)
    assert all(f"{name} ({before[name][0]} is now {after[name][0]})" in warning(one) for name in "abc")
    one.host.world.time += 3601
    assert not warning(one)
    await one.stop(*"abc")
    assert {name: await one.start(name) for name in "abc"} == after
    assert not warning(one)


async def test_container_that_leaves_a_retired_subnet_is_not_reported(tmp_path):
    one = await docker(tmp_path, "26.1.5", "overlay2")
    await one.start("a")
    await one.stop("a")
    old = one.host.networks[one.host.networks.named("blue")].subnets
    wanted = NetworkUpdate(("10.9.0.0/24", "fd00:9::/64"), retire_subnets=tuple(each.cidr for each in old))
    await update_network(one.host, "blue", wanted)
    assert (await one.start("a"))[0].startswith("10.9.0.")
    assert not warning(one)


@pytest.mark.remedy("address-changed")
async def test_a_dismissal_ends_the_report_of_changed_addresses_until_the_next_change(tmp_path):
    one = await docker(tmp_path, "26.1.5")
    api = Site(world=one.host.world)
    for name in "ab":
        await one.start(name)
    for _ in range(2):
        await one.stop(*"ab")
        one.host.world.time += 1
        one.locked = [*"ab"]
        for name in "ab":
            one.data.begin(name)
        for name in "ba":
            await one.connect(name)
        for name in "ab":
            await one.describe(name)
        assert warning(one).endswith("run: meshctl status --dismiss")
        await api.ask("DELETE", "/v1/replaced")
        assert not one.host.alarms
        assert not warning(one)


async def test_a_container_that_was_mistaken_for_another_does_not_join(tmp_path):
    one = await docker(tmp_path)
    before = await one.start("a")
    await one.stop("a")
    one.data.begin("a")
    one.member = ["other"]
    with pytest.raises(AssertionError, match="mistook other for a"):
        await one.connect("other")
    await one.engine.stop(f"{one.count:064x}", NET, release=False)
    one.data.stop("a")
    one.member = ["a"]
    assert await one.start("a") == before


async def test_a_running_container_that_is_connected_again_keeps_its_address(tmp_path):
    one = await docker(tmp_path)
    before = await one.start("a")
    await one.stop("a")
    one.data.save("a", running=True)
    assert await one.connect("a") == before


@pytest.mark.parametrize(("names", "is_kept"), [("a", True), ("ab", False)])
async def test_at_a_boot_without_traces_only_a_single_container_is_recognised(tmp_path, names, is_kept):
    one = await docker(tmp_path, "26.1.5", "vfs")
    before = [await one.start(name) for name in names]
    await one.stop(*names)
    one.locked = None
    assert (await one.start(names[-1]) in before) == is_kept


async def test_a_host_that_never_learns_names_reuses_the_lowest_address_that_meshd_chose(tmp_path):
    one = Docker(await site(), DataDir(tmp_path))
    await one.connect("fixed", ip="10.1.0.2")
    before = {name: await one.connect(name) for name in "ab"}
    for name in ("b", "fixed", "a"):
        one.data.create(name)
        await one.stop(name)
    assert {name: await one.connect(name) for name in "ab"} == before


async def test_a_restart_keeps_the_address_if_the_data_directory_cannot_be_read(tmp_path):
    one = await docker(tmp_path)
    before = {name: await one.start(name) for name in "ab"}
    await one.stop(*"ab")
    (one.data.root / "containers").chmod(0o777)
    assert {name: await one.start(name) for name in "ba"} == before


async def test_the_data_directory_is_known_at_boot_when_dockerd_cannot_be_asked(tmp_path):
    one = await docker(tmp_path)
    await one.start("a")
    ip, _, _ = await one.start("b")
    await one.stop(*"ab")
    one.locked = None
    one.data.begin("b")
    (network,) = one.host.networks
    rebooted = RequesterIdentifier(
        one.host,
        one.host.features.endpoints.ctx,
        one.host.features.docker.ctx.container_names.proxies,
        lambda: None,
    )
    assert [text_ip(each.ips[0]) for each in (await rebooted.identify(network)).formers] == [ip]
    (tmp_path / "docker-installation.json").write_text("{")
    damaged = RequesterIdentifier(
        one.host,
        one.host.features.endpoints.ctx,
        one.host.features.docker.ctx.container_names.proxies,
        lambda: None,
    )
    assert not (await damaged.identify(network)).container.id


async def test_a_removed_containers_address_is_kept_no_longer(tmp_path):
    one = await docker(tmp_path, subnets=("10.1.0.0/29",))
    before = {name: (await one.start(name))[0] for name in "abcde"}
    await one.stop("a", "b")
    shutil.rmtree(one.data.folder("b"))
    assert (await one.start("new"))[0] == before["b"]


@pytest.mark.parametrize("reason", ["compose", "long run"])
async def test_the_address_of_a_removed_service_is_given_away_only_before_a_stopped_ones(tmp_path, reason):
    one = await docker(tmp_path, subnets=("10.1.0.0/28",))
    labels = {f"label.{compose.SERVICE}": "db"} if reason == "compose" else {}
    before = {name: (await one.start(name, **labels))[0] for name in ("stopped", "removed")}
    one.host.world.time += 0 if labels else 600
    before |= {name: (await one.start(name))[0] for name in ("job", *"abcdefghij")}
    await one.stop("stopped", "removed", "job")
    for name in ("removed", "job"):
        shutil.rmtree(one.data.folder(name))
    one.host.world.time += 86400
    given = [(await one.start(name))[0] for name in "xyz"]
    assert given == [before["job"], before["removed"], before["stopped"]]


@pytest.mark.parametrize("driver", ["overlay2", "vfs"])
async def test_a_recreated_container_gets_the_address_of_its_namesake(tmp_path, driver):
    one = await docker(tmp_path, "26.1.5", driver)
    before = {name: await one.start(name) for name in "ab"}
    await one.stop(*"ab")
    shutil.rmtree(one.data.folder("b"))
    one.data.names["second b"] = "b"
    assert await one.start("second b") == before["b"]


async def test_docker_29_names_the_container():
    engine = await site()

    async def request(name):
        options = {"com.docker.network.endpoint.name": name}
        given = await engine.well(
            "IpamDriver.RequestAddress", {"PoolID": engine.pools[NET, 4], "Options": options}
        )
        ids = {"NetworkID": NET, "EndpointID": id_of(name)}
        await engine.well("NetworkDriver.CreateEndpoint", {**ids, "Interface": {"Address": given["Address"]}})
        await engine.well("NetworkDriver.DeleteEndpoint", ids)
        return given["Address"]

    before = {name: await request(name) for name in "abc"}
    assert len({*before.values()}) == 3
    assert {name: await request(name) for name in "cab"} == before


async def test_a_helper_that_hangs_does_not_keep_a_container_from_starting(tmp_path, autojump_clock):
    one = await docker(tmp_path)
    before = await one.start("a")
    await one.stop("a")
    one.ask = lambda *_: trio.Event().wait()
    assert (await one.start("a"))[0] not in ("", before[0])


async def test_a_container_is_held_although_meshd_releases_its_endpoint_before_docker_deletes_it(tmp_path):
    one = await docker(tmp_path)
    await one.start("a")
    ids = {"NetworkID": NET, "EndpointID": one.running["a"][0][0]}
    await one.engine.well("NetworkDriver.Leave", ids)
    await detach_vanished_endpoints(one.host.features.endpoints.ctx, [*one.host.attachments])
    await one.engine.well("NetworkDriver.DeleteEndpoint", ids)
    assert [id_of("a")] in one.held


async def test_a_booting_docker_waits_for_a_slow_helper(tmp_path, autojump_clock):
    one = await docker(tmp_path)
    await one.start("a")  # after a power cut, the container has an endpoint, and no former address yet
    ask, one.held = one.ask, []

    async def slowly(*request):
        await trio.sleep(25)
        return await ask(*request)

    one.ask = slowly
    await one.engine.well("Plugin.Activate", {})
    assert one.held


async def test_a_booting_docker_proceeds_as_soon_as_the_helper_is_connected(tmp_path, nursery):
    one = await docker(tmp_path)
    proxies = one.host.features.docker.ctx.container_names.proxies
    proxies.link, proxies.expected, one.held = None, True, []
    one.run = lambda _: trio.Event().wait()  # the helper has no news while Docker boots
    nursery.start_soon(one.engine.well, "Plugin.Activate", {})
    await trio.testing.wait_all_tasks_blocked()
    nursery.start_soon(proxies.serve, one)
    await trio.testing.wait_all_tasks_blocked()
    assert one.held
