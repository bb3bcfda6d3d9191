"""Containers of a real Docker engine keep their addresses, however they are restarted."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from realdocker import Engine

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for

pytestmark = pytest.mark.long

NAMES = ("web", "db", "cache")
Addresses = dict[tuple[str, str], tuple[str, str, str]]


@pytest.fixture(params=["default", "vfs"])
def engine(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    folder = tmp_path_factory.mktemp("addresses")
    lab = Lab.up(1, folder / "lab")
    engine = Engine(lab.hosts[0], folder / "docker")
    try:
        engine.up(*(("--storage-driver", "vfs") if request.param == "vfs" else ()))
        for network, flags in (("blue", ["--ipv6"]), ("red", [])):
            engine.host.json("network", "create", network, *flags)
            engine.join(network)
        yield engine
    finally:
        engine.down()
        lab.down()


def start(engine: Engine) -> Addresses:
    for name in NAMES:
        engine.run(name, "blue", "--init", "--restart", "always")
        engine.well("network", "connect", "red", name)
    return addresses(engine)


def addresses(engine: Engine) -> Addresses:
    """Return the containers' addresses and MACs, once meshd knows which container has which."""
    wait_for("all are named", 60, lambda: sum(each["name"] in NAMES for each in engine.endpoints()) == 6)
    return {
        (name, network): (each["IPAddress"], each["GlobalIPv6Address"], each["MacAddress"])
        for name in NAMES
        for network, each in engine.networks(name).items()
    }


def test_containers_keep_their_addresses_in_any_order_beside_a_new_one(engine: Engine) -> None:
    with engine.names_are_read():
        before = start(engine)
        engine.well("stop", *NAMES)
        engine.run("new", "blue", "--init")
        engine.well("start", *reversed(NAMES))
        assert addresses(engine) == before
        assert engine.pings("new", before["db", "blue"][0], count=1)
        engine.well("stop", "web")
        engine.well("restart", "db")
        assert engine.pings("new", before["db", "blue"][0], count=1), "the cached MAC is still right"
        engine.well("network", "disconnect", "red", "cache")
        engine.well("network", "connect", "red", "cache")
        engine.well("rm", "web")
        engine.well(
            "create", "--name", "web", "--network", "blue", "--init", "box"
        )  # as Compose recreates it
        engine.well("network", "connect", "red", "web")
        engine.well("start", "web")
        assert addresses(engine) == before


@pytest.mark.parametrize("engine", ["default"], indirect=True)
def test_containers_that_start_together_keep_their_addresses_also_after_a_power_cut(engine: Engine) -> None:
    def together(verb: str) -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda name: engine.well(verb, name), NAMES))

    with engine.names_are_read():
        before = start(engine)
        for verbs in (["restart"], ["stop", "start"]):
            for verb in verbs:
                together(verb)
            assert addresses(engine) == before, verbs
        engine.host.kill()
        engine.crash()
        engine.begin(between=engine.host.start)
        assert addresses(engine) == before
