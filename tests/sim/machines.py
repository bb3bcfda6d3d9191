"""Machines that run the daemons in memory (tests/support/daemons.py), as an operator handles them."""

import itertools
from types import SimpleNamespace

import dns.message
import trio
from world import OPERATOR, OPERATORS_KEY

from meshd.core.wire.keys import parse_keyring
from meshd.errors import MeshdError
from meshd.model import Address, Item
from tests.support.cluster import RING
from tests.support.daemons import Daemon
from tests.support.years import PATIENCE_S, RefusedError, address_of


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

    async def restart(self):
        """Kill the daemon and start it again, without a reboot."""
        self.daemon.kill()
        await trio.sleep(1)
        self.daemon = Daemon(self.lan, self.name, self.address, self.back_up(), before=self.daemon)
        await self.lan.nursery.start(self.daemon.run)

    @property
    def cluster(self):
        return self.daemon.cluster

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
        absent = self.cluster.remaining() - {self.cluster.me}  # histories expel hosts amid partitions
        await self.ask("POST", "expel", request, offline=" ".join(each.hex() for each in sorted(absent)))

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


def records_on(disk, kind):
    """Return the records of one kind in a backup, including those that later entries replace."""
    return [each for each in disk.records if isinstance(each, Item) and each.kind == kind]


async def found_cluster(lan, count):
    """Return machines that form a cluster."""
    first, *others = (Machine(lan, number) for number in range(1, count + 1))
    await first.init()
    for host in others:
        await host.join(first)
    await agree([first, *others])
    return [first, *others]


async def agree(hosts):
    """Wait until the hosts have the same records, and see only each other alive."""
    ids = sorted(host.cluster.me for host in hosts)

    def agrees(cluster):
        same_records = cluster.store.digest == hosts[0].cluster.store.digest
        return same_records and cluster.alive() == ids and cluster.node.in_sync(trio.current_time())

    with trio.fail_after(PATIENCE_S):
        while not all(agrees(host.cluster) for host in hosts):  # noqa: ASYNC110
            await trio.sleep(0.25)
