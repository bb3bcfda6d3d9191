"""A Docker container gets its former address, although dockerd does not say which container is asking."""

import shutil

import msgspec
import pytest
import trio
import trio.testing

from meshd.docker.engine import ContainerFacts
from meshd.docker.helperlink import HelperError
from meshd.docker.requesters import Requesters
from meshd.docker.starts import Starts
from meshd.model import text_ip
from tests.unit.docker.datadirs import DataDir, id_of
from tests.unit.docker.dockerd import NET, NET2, blue, site


class Docker:
    """An engine, its data directory, and a helper that takes no leases."""

    def __init__(self, engine, data):
        self.engine, self.data, self.host = engine, data, engine.cluster
        self.locked = []  # None if the API does not answer
        self.running, self.count = {}, 0

    async def ask(self, verb, subject=""):
        if verb == "installation":
            return [msgspec.json.encode(self.data.installation).decode()]
        if verb == "locked":
            if self.locked is None:
                raise HelperError("no answer in time")
            return [id_of(name) for name in self.locked if id_of(name) in subject]
        return [] if verb == "hold" else await Starts("").answer(verb, subject, is_up=True)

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
        ids = [id_ for owner in owners for id_ in self.host.attachments.of_owner(owner)]
        facts = ContainerFacts("e", name, sandbox=(id_of(name), "/key"))
        await self.host.features.docker.container_names.requesters.described([facts], ids)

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
    host.features.docker.container_names.proxies.link = found
    async with trio.open_nursery() as nursery:
        background, host.tasks.background = host.tasks.background, nursery.start_soon
        await host.features.docker.container_names.requesters.described([], [])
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


async def test_containers_that_wait_together_are_served_in_order_and_a_mistake_is_not_remembered(tmp_path):
    one = await docker(tmp_path)
    before = {name: await one.start(name) for name in "abc"}
    await one.stop(*"abc")
    for name in "abc":
        one.data.begin(name)
    after = {}
    for name in "bac":  # b has overtaken a
        after[name] = await one.connect(name)
        one.data.joined(name, after[name][0])
    assert after == {"a": before["b"], "b": before["a"], "c": before["c"]}
    for name in "abc":
        await one.describe(name)
    await one.stop(*"abc")
    assert {name: await one.start(name) for name in "abc"} == after


async def test_a_running_container_that_is_connected_again_keeps_its_address(tmp_path):
    one = await docker(tmp_path)
    before = await one.start("a")
    await one.stop("a")
    one.data.save("a", running=True)
    assert await one.connect("a") == before


async def test_without_any_clue_the_lowest_address_that_meshd_chose_is_reused(tmp_path):
    one = await docker(tmp_path, "26.1.5", "vfs")
    await one.start("fixed", ip="10.1.0.2")
    before = {name: await one.start(name) for name in "ab"}
    await one.stop("b", "fixed", "a")
    one.locked = None
    assert {name: await one.start(name) for name in "ab"} == before


async def test_the_data_directory_is_known_at_boot_when_dockerd_cannot_be_asked(tmp_path):
    one = await docker(tmp_path)
    await one.start("a")
    ip, _, _ = await one.start("b")
    await one.stop(*"ab")
    one.locked = None
    one.data.begin("b")
    (network,) = one.host.networks
    rebooted = Requesters(
        one.host,
        one.host.features.endpoints.ctx,
        one.host.features.docker.container_names.proxies,
        lambda: None,
    )
    assert [text_ip(each.ips[0]) for each in (await rebooted.identify(network)).formers] == [ip]
    (tmp_path / "docker-installation.json").write_text("{")
    damaged = Requesters(
        one.host,
        one.host.features.endpoints.ctx,
        one.host.features.docker.container_names.proxies,
        lambda: None,
    )
    assert not (await damaged.identify(network)).container.id


async def test_a_removed_containers_address_is_kept_no_longer(tmp_path):
    one = await docker(tmp_path, subnets=("10.1.0.0/29",))
    before = {name: (await one.start(name))[0] for name in "abcde"}
    await one.stop("a", "b")
    shutil.rmtree(one.data.folder("b"))
    assert (await one.start("new"))[0] == before["b"]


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
    assert await one.start("a") == before
