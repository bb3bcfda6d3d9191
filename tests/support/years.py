"""An operator runs a cluster through several generations of hosts, following the manual.

tests/sim/test_sim_years.py supplies machines in memory, and tests/lab/cluster/test_lab_years.py real daemons."""

import ipaddress
import itertools
import re
from functools import partial

import trio

from tests.support.safety import promise

HOSTS = 4
PATIENCE_S = 200
NOTICED_S = 35  # by then, every periodic job has run


class RefusedError(Exception):
    """A daemon has refused a request."""


def address_of(document):
    return document["ips"][0].partition("/")[0]


class Years:
    """``new_machine`` returns a machine on which meshd has not run yet."""

    def __init__(self, random, new_machine):
        self.random = random
        self.new_machine = new_machine
        self.hosts = []
        self.backups = {}
        self.subnets = ["10.9.0.0/27"]
        self.exported = None
        self.service_address = None
        self.names = (f"c{number}" for number in itertools.count())
        self.done = []

    async def live(self, generations):
        try:
            await self.found()
            for generation in range(1, generations + 1):
                await self.replace_all_hosts()
                await self.reconfigure(generation)
                await self.check()
        except Exception as error:
            error.add_note(f"after: {', '.join(self.done)}")
            raise

    async def found(self):
        first = self.new_machine()
        await first.init()
        self.hosts.append(first)
        for _ in range(self.random.randrange(HOSTS)):
            await self.join()
        await first.ask("POST", "networks", {"name": "blue", "subnets": self.subnets, "ipv6": True})
        await self.agree()
        await self.create_service("web")
        await self.create_service("job0")
        await self.any().ask("POST", "dns", {"name": "printer", "address": "192.0.2.200"})
        rule = {"network": "blue", "from": "app=client", "to": "app=web"}
        await self.any().ask("POST", "policy/rules", rule)
        await self.any().ask("POST", "policy/isolations", {"network": "blue", "select": "app=web"})
        await self.agree()
        self.exported = await first.ask("GET", "export")
        self.service_address = address_of(await first.ask("GET", "services/web"))

    def any(self, *but):
        return self.random.choice([host for host in self.hosts if host not in but])

    async def create_service(self, name):
        service = {"network": "blue", "name": name, "ports": ["80:8000"], "selector": ["app=web"]}
        await self.any().ask("POST", "services", service)

    async def until(self, check):
        """Repeat ``check`` until it raises nothing."""
        deadline = trio.current_time() + PATIENCE_S
        while True:
            try:
                return await check()
            except (AssertionError, RefusedError):
                if trio.current_time() > deadline:
                    raise
            await trio.sleep(1)

    async def agree(self):
        async def same():
            seen = [await host.ask("GET", "status") for host in self.hosts]
            counts = [(each["cluster"]["alive"], each["cluster"]["suspect"]) for each in seen]
            assert {*counts} == {(len(self.hosts), 0)}, (counts, [each["health"] for each in seen])
            assert len({(each["digest"], each["keys"]["primary"]) for each in seen}) == 1

        await self.until(same)

    async def identities(self):
        return {(await host.ask("GET", "status"))["host"]["id"]: host for host in self.hosts}

    async def replace_all_hosts(self):
        events = [
            self.leave, self.leave, self.die, self.die_together, self.expel, self.reinstall, self.reboot,
            self.rejoin, self.rotate, self.restore, self.restore, self.lose_all, self.leave_together, self.miss_changes,
        ]  # fmt: skip
        first = await self.identities()
        while old := [host for id_, host in (await self.identities()).items() if id_ in first]:
            while len(self.hosts) < HOSTS:
                await self.join()
            for host in self.hosts:
                if host not in self.backups or self.random.random() < 0.2:
                    self.backups[host] = host.back_up()
            await self.use_an_address()
            event = self.random.choice(events)
            host = self.random.choice(old)
            self.done.append(f"{event.__name__} {host.name}")
            await event(host)
            await self.agree()

    async def use_an_address(self):
        host = self.any()
        if len(await host.ask("GET", "endpoints")) < 10:
            await self.until(lambda: host.attach(next(self.names)))
        await self.agree()

    # --- events -----------------------------------------------------------------------------------------------
    async def join(self, host=None):
        host = host or self.new_machine()
        await host.join(self.any())
        self.hosts.append(host)
        self.backups.pop(host, None)
        await self.agree()

    def switch_off(self, *hosts):
        for host in hosts:
            host.switch_off()
            self.hosts.remove(host)

    async def leave(self, host):
        await host.ask("POST", "leave")
        await trio.sleep(1)
        self.switch_off(host)

    async def leave_together(self, host):
        """Let two hosts leave at once, so that they may hand their addresses to each other."""
        async with trio.open_nursery() as nursery:
            for each in (host, self.any(host)):
                nursery.start_soon(self.leave, each)
        await self.agree()
        for _ in range(2):
            await trio.sleep(NOTICED_S)
            await self.forget_left_owner()

    async def forget_left_owner(self):
        host = self.any()
        health = str((await host.ask("GET", "status"))["health"])
        if found := re.search(r"has left the cluster, but .*? forget (\S+) --fenced", health):
            await host.ask("POST", "forget", {"host": found[1], "fenced": True})

    async def rejoin(self, host):
        await self.leave(host)
        await self.agree()
        await host.boot()
        self.hosts.append(host)

    async def die(self, *hosts):
        self.switch_off(*hosts)
        await self.forget_failed()

    async def die_together(self, host):
        survivor = self.any(host)
        await self.die(*(each for each in self.hosts if each is not survivor))

    async def forget_failed(self):
        await self.agree()
        for member in await self.any().ask("GET", "members"):
            if member["state"] == "failed":
                await self.any().ask("POST", "forget", {"host": member["id"], "fenced": True})

    async def expel(self, host):
        await self.any(host).expel((await host.ask("GET", "status"))["host"]["id"])
        await trio.sleep(1)
        self.switch_off(host)

    async def reinstall(self, host):
        self.switch_off(host)
        await self.join(host)

    async def reboot(self, host, backup=None):
        host.switch_off()
        await host.boot(backup)

    async def rotate(self, host):
        await host.ask("POST", "keys/rotate")

    async def restore(self, host):
        """Restore a backup that may be many events old."""
        await self.reboot(host, self.backups[host])
        await self.until(lambda: self.is_readmitted(host))

    async def is_readmitted(self, host):
        status = await host.ask("GET", "status")
        if any(line.endswith("meshctl join TOKEN") for line in status["health"]):
            self.done.append("new token")
            await host.use_new_token(self.any(host))
        assert status["cluster"]["alive"] == len(self.hosts)
        assert status["digest"] == (await self.any(host).ask("GET", "status"))["digest"]

    async def miss_changes(self, host):
        """Keep a host off while some or all of the others are replaced."""
        self.switch_off(host)
        await self.agree()
        for other in self.hosts[: self.random.choice((1, HOSTS))]:
            await self.join()
            await self.random.choice((self.leave, self.expel))(other)
            await self.agree()
        await host.boot()
        self.hosts.append(host)
        await self.until(lambda: self.is_readmitted(host))

    async def lose_all(self, _):
        """Restore the latest host's fresh backup, and set the others up again, as docs/operation/recovery.md says."""
        *others, host = self.hosts
        self.switch_off(*others)
        await self.reboot(host, host.back_up())
        for other in others[: self.random.randrange(HOSTS)]:
            await self.join(other)
        await self.forget_failed()

    # --- after each generation --------------------------------------------------------------------------------
    async def reconfigure(self, generation):
        """Check the configuration, then change the parts that depend on hosts that are gone."""
        for host in self.hosts:
            assert await host.ask("GET", "export") == self.exported
        self.done.append("reconfigure")
        await self.any().ask("DELETE", f"services/job{generation - 1}")
        await self.until(lambda: self.create_service(f"job{generation}"))
        self.subnets.append(f"10.9.{generation}.0/29")
        await self.until(self.add_subnet)
        await self.agree()
        self.exported = await self.any().ask("GET", "export")

    async def add_subnet(self):
        try:
            await self.any().ask("PATCH", "networks/blue", {"add_subnets": self.subnets[-1:]})
        except RefusedError as error:
            # A creator that has left may return, so it keeps the right to add subnets until it is forgotten.
            if found := re.search(r"which adds subnets .* meshctl forget (\S+) --fenced", str(error)):
                await self.any().ask("POST", "forget", {"host": found[1], "fenced": True})
            raise

    async def check(self):
        self.done.append("check")
        await self.until(self.only_running_hosts_remain)
        await self.use_every_address()
        await self.detach_all()
        web = await self.any().attach("backend", app="web")
        client_host = self.any()
        client = await client_host.attach("client", app="client")
        await client_host.attach("stranger")
        await self.agree()

        async def works():
            assert client_host.look_up(client, "backend") == [address_of(web)]
            assert client_host.look_up(client, "web") == [self.service_address]
            assert client_host.look_up(client, "printer") == ["192.0.2.200"]
            assert await client_host.calls_service("client")

        await self.until(works)
        with promise("an isolated endpoint gets only what a rule allows"):
            assert not await client_host.calls_service("stranger")
        await self.until(self.all_is_well)
        await self.detach_all()

    async def only_running_hosts_remain(self):
        for host in self.hosts:
            assert (await host.ask("GET", "status"))["cluster"]["failed"] == 0
            assert {each["host"] for each in await host.ask("GET", "endpoints")} <= {
                each.name for each in self.hosts
            }

    async def all_is_well(self):
        for host in self.hosts:
            status = await host.ask("GET", "status")
            assert status["health"] == [], (host.name, status["health"])
            blocks = (await host.ask("GET", "networks/blue"))["blocks"]
            assert {block["owner"] for block in blocks} <= {each.name for each in self.hosts}

    async def use_every_address(self):
        """Fill the network, with fixed and with automatic addresses."""
        host = self.any()
        usable = [str(ip) for subnet in self.subnets for ip in [*ipaddress.ip_network(subnet).hosts()][1:]]
        used = [
            address_of(each) for path in ("endpoints", "services") for each in await host.ask("GET", path)
        ]
        while free := sorted({*usable} - {*used}):
            ip = self.random.choice((None, self.random.choice(free)))
            endpoint = await self.until(partial(self.any().attach, next(self.names), ip))
            used.append(address_of(endpoint))
            with promise("no address is given twice"):
                assert len(used) == len({*used})

    async def detach_all(self):
        for host in self.hosts:
            for endpoint in await host.ask("GET", "endpoints"):
                if endpoint["host"] == host.name:
                    await host.ask("DELETE", f"endpoints/{endpoint['id']}")
        await self.agree()
