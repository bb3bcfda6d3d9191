"""A cluster of daemons in memory outlives several generations of hosts (tests/support/years.py)."""

import itertools
from functools import partial
from random import Random
from types import SimpleNamespace

import dns.message
import pytest
import trio
from trio.testing import MockClock
from world import OPERATOR, OPERATORS_KEY, size

from meshd.core.wire.keys import parse_keyring
from meshd.errors import MeshdError
from meshd.model import Address
from meshd.system.agent import housekeeping
from tests.support.cluster import RING
from tests.support.daemons import Daemon, Lan
from tests.support.years import RefusedError, Years, address_of


class Machine:
    def __init__(self, lan, number):
        self.lan = lan
        self.name = f"host{number}"
        self.address = Address(f"192.0.2.{number}", 7947)
        self.cookies = itertools.count(2)
        self.daemon = None

    async def init(self, keyring=RING, seeds=()):
        entropy = self.lan.random.randbytes
        identity = {"me": entropy(16), "key": entropy(32)}
        await self.boot(
            SimpleNamespace(**identity, keyring=keyring, seeds=seeds, operator=OPERATORS_KEY, records=[])
        )

    async def token(self):
        token = await self.ask("GET", "token")
        seeds = [Address(seed.partition(":")[0], 7947) for seed in token["seeds"]]
        return parse_keyring(token["key"], "token"), seeds

    async def join(self, member):
        await self.init(*await member.token())

    async def use_new_token(self, member):
        keyring, seeds = await member.token()
        node = self.daemon.cluster.node
        node.use_seeds(seeds)
        node.key_exchange.rejoin_with_token(keyring.primary, seeds, trio.current_time())

    async def boot(self, backup=None):
        await trio.sleep(1)
        self.daemon = Daemon(self.lan, self.name, self.address, backup or self.back_up())
        await self.lan.nursery.start(self.daemon.run)

    def switch_off(self):
        self.daemon.kill()

    def back_up(self):
        return self.daemon.files()

    async def ask(self, method, path, body=None, **query):
        try:
            return await self.daemon.ask(method, path, body, **query)
        except MeshdError as error:
            raise RefusedError(f"{self.name}: {error.what}; {error.hint}") from error

    async def expel(self, host):
        draft = await self.ask("GET", f"expel/{host}")
        request = {"host": host, "number": draft["number"], "roll": draft["roll"]}
        request["signature"] = OPERATOR.sign(bytes.fromhex(draft["text"])).hex()
        request["roll_signature"] = OPERATOR.sign(bytes.fromhex(draft["roll_text"])).hex()
        await self.ask("POST", "expel", request)

    async def attach(self, name, ip=None, **labels):
        netns = {"cookie": next(self.cookies), "boot_id": self.daemon.cluster.boot_id}
        request = {
            "network": "blue",
            "name": name,
            "netns": netns,
            "labels": labels,
            "ips": [ip] if ip else [],
        }
        return await self.ask("POST", "endpoints", request)

    def look_up(self, client, name):
        query = dns.message.make_query(name, "A").to_wire()
        reply = self.daemon.cluster.features.dns.resolver.directory.reply(
            address_of(client), query, tcp=False
        )
        return reply and [each.to_text() for rrset in dns.message.from_wire(reply).answer for each in rrset]

    async def calls_service(self, client):
        backends = (await self.ask("GET", "services/web"))["backends"]
        verdict = await self.ask("GET", "policy/test", **{"from": client, "to": "backend", "port": "8000"})
        return verdict["allowed"] and [each["endpoint"] for each in backends] == ["backend"]


@pytest.fixture(autouse=True)
def _no_threads(monkeypatch, inline_threads):
    """Run all work in the event loop, because virtual time does not wait for a thread."""

    async def run_sync(function, *args, **_):
        return function(*args)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)


@pytest.fixture
def simulate(seed, monkeypatch):
    """Return a function that runs ``scenario(lan)`` in virtual time, in an order that depends only on the seed."""
    monkeypatch.setattr(trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING", True)
    monkeypatch.setattr(trio._core._run, "_r", Random(seed))
    monkeypatch.setattr(housekeeping, "REST", 0)

    async def main(scenario):
        async with trio.open_nursery() as nursery:
            await scenario(Lan(nursery, Random(seed)))
            nursery.cancel_scope.cancel()

    return partial(trio.run, main, clock=MockClock(autojump_threshold=0))


def test_cluster_works_as_configured_after_each_generation_of_hosts(seed, simulate):
    async def scenario(lan):
        numbers = itertools.count(1)
        await Years(Random(seed), lambda: Machine(lan, next(numbers))).live(size(3, soak=6))

    simulate(scenario)


async def test_leaving_hosts_endpoint_is_released_although_the_datagram_is_lost(autojump_clock, nursery):
    lan = Lan(nursery, Random(1))
    staying, leaving = Machine(lan, 1), Machine(lan, 2)
    await staying.init()
    await staying.ask("POST", "networks", {"name": "blue"})
    await leaving.join(staying)
    await trio.sleep(10)
    await leaving.attach("web")
    await trio.sleep(1)
    assert len(await staying.ask("GET", "endpoints")) == 1
    udp = leaving.daemon.udp
    udp.sendto = lambda *_: delattr(udp, "sendto")
    await leaving.ask("POST", "leave")
    await trio.sleep(0.01)
    leaving.switch_off()
    assert await staying.ask("GET", "endpoints") == []
