"""Random histories of daemons in memory, in which addresses change their owners.

Hosts attach, join, die, leave, return and are restored, and are forgotten or expelled on both sides of partitions.
Meanwhile packets are lost and disks are slow. The operator stays within the limits that docs/internals/addresses.md
states; the steps say how."""

import ipaddress
import itertools
from contextlib import suppress

import trio
from machines import Machine, agree, found_cluster

from meshd.core.state.addresses.allocation import free_space_by_owner
from meshd.core.state.addresses.grants import GrantBook
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.addresses.singles import SERVICES
from meshd.core.state.addresses.successors import line_of_succession, successor_of_forgotten
from meshd.model import Item, Kind, Rank
from meshd.system.storage.bootcopy import build_store_from_entries
from tests.support.years import RefusedError, address_of

SUBNET = ipaddress.ip_network("10.9.0.0/26")
USABLE = range(2, SUBNET.num_addresses - 1)
HOSTS_MIN = 3
HOSTS_MAX = 6
NOTICED_S = 15  # by then, a host knows which others have failed
RECOVERED_S = 150


def grants_on(disk):
    return [each for each in disk.records if isinstance(each, Item) and each.kind == Kind.GRANT]


class History:
    def __init__(self, lan):
        self.lan = lan
        self.random = lan.random
        self.numbers = itertools.count(HOSTS_MAX + 1)
        self.names = (f"c{number}" for number in itertools.count())
        self.hosts = []  # the members, whether they run or not
        self.left = []  # the hosts that have left, and may rejoin
        self.dead = []  # the hosts that are off for good
        self.containers = {}  # for each address, the boot id of the host that has last assigned it
        self.stopped = set()  # the boot ids of hosts that were told to leave, which ends their containers
        self.backups = {}
        self.restored = set()  # the hosts that have not learnt yet what their backup lacks
        self.commands = 0  # how many run in the background
        self.done = []

    async def run(self, count):
        steps = [
            self.attach, self.attach, self.attach_in_quiet, self.join, self.partition, self.heal, self.heal,
            self.change_conditions, self.switch_off, self.switch_on, self.restart, self.die, self.forget,
            self.forget_wrongly, self.expel, self.leave, self.leave_together, self.rejoin, self.toggle_service,
            self.grant_and_die, self.grant_and_die, self.forget_on_both_sides, self.interrupt_takeover,
            self.restore, self.restore, self.leave_together,
        ]  # fmt: skip
        try:
            async with trio.open_nursery() as self.nursery:
                await self.found()
                for _ in range(count):
                    step = self.random.choice(steps) if len(self.hosts) >= HOSTS_MIN else self.join
                    host = self.random.choice(self.running())
                    self.done.append(f"{step.__name__} {host.name}")
                    await step(host)
                    await self.pause()
                await self.recover()
        except BaseException as error:
            error.add_note(f"after: {', '.join(self.done)}")
            raise

    async def found(self):
        self.lan.delay_s = 0.002
        self.hosts = await found_cluster(self.lan, self.random.randint(1, HOSTS_MAX - 1))
        creator = self.hosts[0]
        created = await creator.ask("POST", "networks", {"name": "blue", "subnets": [str(SUBNET)]})
        self.network = bytes.fromhex(created["id"])
        await agree(self.hosts)
        self.backups = {host: host.back_up() for host in self.hosts}

    # --- helpers ----------------------------------------------------------------------------------------------
    def running(self):
        return [host for host in self.hosts if host.daemon.is_running]

    def some(self, hosts):
        return self.random.sample(hosts, self.random.randint(min(1, len(hosts)), len(hosts)))

    def start(self, command, *args):
        """Run a command in the background. It may be refused."""

        async def run():
            with suppress(RefusedError):
                await command(*args)
            self.commands -= 1

        self.commands += 1
        self.nursery.start_soon(run)

    async def pause(self, longest_s=5):
        """Wait, as likely for milliseconds as for seconds, so that the next event can interrupt anything."""
        await trio.sleep(longest_s * 10 ** self.random.uniform(-3, 0))
        self.check()

    async def until(self, holds, within_s):
        with trio.move_on_after(within_s):
            while not holds():  # noqa: ASYNC110
                await trio.sleep(0.1)
        return holds()

    def split(self, *side):
        self.lan.sides = {host.address: "cut off" for host in side}

    async def notice_failures(self, hosts):
        ids = {host.cluster.me for host in self.dead}
        await self.until(lambda: all(ids.isdisjoint(host.cluster.alive()) for host in hosts), NOTICED_S)

    async def calm_down(self):
        """End all faults, and let the hosts agree."""
        self.lan.sides = {}
        self.lan.loss = 0
        self.lan.delay_s = self.random.choice((0.002, 0.05))
        for host in self.hosts:
            if not host.daemon.is_running:
                await host.boot()
            host.cluster.disk.write_s = 0
        assert await self.until(lambda: not self.commands, RECOVERED_S), "stuck: a command does not end"
        await agree(self.hosts)
        self.check()

    def may_remove(self, hosts):
        """The limit: the hosts that stay must have heard of each other, and of a restored host's grants."""
        staying = [host for host in self.hosts if host not in hosts]
        ids = {host.cluster.me for host in staying}
        return (
            not self.restored
            and any(host.daemon.is_running for host in staying)
            and all(ids <= host.cluster.remaining() for host in staying)
        )

    def indices(self, host, owner):
        blocks = host.cluster.grants.owned(self.network, owner.cluster.me)
        return [index for block in blocks for index in range(block.start, block.end) if index in USABLE]

    def owners(self, host):
        return {owner for owner, _ in host.cluster.grants.blocks(self.network)}

    def lost_grants(self, host, disk):
        """Return the ids of the grants that ``host`` has made, and that ``disk`` lacks."""
        known = (item for other in self.hosts + self.left for item in grants_on(other.back_up()))
        return {item.id for item in known if item.body.donor == host.cluster.me} - {
            item.id for item in grants_on(disk)
        }

    # --- what must always hold --------------------------------------------------------------------------------
    def check(self):
        self.restored = {host for host in self.restored if self.lost_grants(host, host.back_up())}
        book = GrantBook()
        for host in self.hosts:
            for item in grants_on(host.back_up()):
                book.add(item)
        names = {host.cluster.me: host.name for host in self.hosts + self.left + self.dead}
        twice = [
            f"{names.get(each.donor)} grants index {each.start} to {[*map(names.get, each.holders)]}"
            for each in book.quarantined(self.network)
        ]
        assert not twice, f"duplicate: {twice}"
        heirs = {}
        for cluster in (host.cluster for host in self.running()):
            blocks = cluster.grants.blocks(self.network)
            chosen = [
                successor_of_forgotten(cluster.grants, block.grant, cluster.remaining() - {owner})
                for owner, block in blocks
            ]
            view = cluster.store.digest, frozenset(cluster.remaining()), len(cluster.grants)
            assert heirs.setdefault(view, chosen) == chosen, "duplicate: hosts disagree about an heir"

    async def start_container(self, host, index=None):
        if host in self.restored:  # the limit: a restored host attaches containers without asking its peers
            return
        boot = host.cluster.boot_id
        ip = address_of(await host.attach(next(self.names), index and str(SUBNET[index])))
        boots = {each.cluster.boot_id for each in self.running()} - self.stopped
        assert self.containers.get(ip) not in boots, f"duplicate: {ip} is assigned twice"
        self.containers[ip] = boot

    # --- single events ----------------------------------------------------------------------------------------
    async def attach(self, host):
        self.start(self.start_container, host, self.random.choice((None, self.random.choice(USABLE))))

    async def attach_in_quiet(self, host):
        """Check that a host gets an address if it reaches an owner of free ones, whichever others are off."""
        self.lan.loss = 0
        await self.until(lambda: not self.commands, NOTICED_S)
        if not self.commands and any(self.could_grant(other, host) for other in self.running()):
            await self.start_container(host)

    def could_grant(self, owner, host):
        ours, theirs = host.cluster, owner.cluster
        in_step = ours.store.digest == theirs.store.digest and self.network in ours.networks
        if not (in_step and self.lan.reached(host.daemon, owner.address)):
            return False
        space = AddressLayout.of(ours.store.get(Kind.NETWORK, self.network)).spaces[0]
        free = {each.owner: each.free for each in free_space_by_owner(space, theirs.grants, theirs.usage)}
        resting = theirs.usage.of(self.network).unavailable_indices(trio.current_time())
        return (
            theirs.me in ours.alive()
            and free.get(theirs.me)
            and {*self.indices(owner, owner)} - resting
            and not (ours.alarms.allocation_stop_reason or theirs.alarms.allocation_stop_reason)
            and not theirs.node.freshness.waiting_for(trio.current_time())
        )

    async def toggle_service(self, host):
        if host in self.restored:
            return
        if await host.ask("GET", "services"):
            self.start(host.ask, "DELETE", "services/web")
        else:
            service = {"network": "blue", "name": "web", "ports": ["80"], "selector": ["app=web"]}
            self.start(host.ask, "POST", "services", service)

    async def partition(self, _):
        self.split(*self.some(self.hosts))

    async def heal(self, _):
        self.split()

    async def change_conditions(self, _):
        self.lan.loss = self.random.choice((0, 0.05, 0.3))
        self.lan.delay_s = self.random.choice((0.002, 0.05))
        for host in self.running():
            host.cluster.disk.write_s = self.random.choice((0, 0.05, 1))

    async def switch_off(self, host):
        if len(self.running()) > 2:
            host.switch_off()

    async def switch_on(self, _):
        for host in self.some([each for each in self.hosts if not each.daemon.is_running]):
            await host.boot()

    async def restart(self, host):
        await host.restart()

    async def join(self, member):
        if len(self.hosts) >= HOSTS_MAX:
            return None
        host = Machine(self.lan, next(self.numbers))
        self.lan.sides[host.address] = self.lan.sides.get(member.address)
        await host.join(member)
        self.hosts.append(host)
        if await self.until(lambda: self.network in host.cluster.networks, NOTICED_S):
            return host
        self.bury(host)
        return None

    async def rejoin(self, member):
        for host in self.some(self.left)[:1]:
            self.left.remove(host)
            self.hosts.append(host)
            self.lan.sides[host.address] = self.lan.sides.get(member.address)
            await host.boot()
            host.cluster.node.use_seeds([each.address for each in self.hosts])
            await self.until(lambda host=host: host.cluster.me in member.cluster.alive(), NOTICED_S)

    def bury(self, *hosts):
        for host in hosts:
            host.switch_off()
            (self.hosts if host in self.hosts else self.left).remove(host)
            self.dead.append(host)
            self.backups.pop(host, None)

    async def die(self, *hosts):
        if self.may_remove(hosts):
            self.bury(*hosts)

    async def forget(self, by):
        for id_ in (host.cluster.me for host in self.dead):
            if id_ not in by.cluster.forgotten or id_ in by.cluster.members.keys() - by.cluster.gone():
                with suppress(RefusedError):
                    await by.ask("POST", "forget", {"host": id_.hex(), "fenced": True})

    async def forget_wrongly(self, by):
        """Try to forget the members, which may run: only with --fenced if they seem to be up."""
        for id_ in (host.cluster.me for host in self.hosts):
            with suppress(RefusedError):
                await by.ask("POST", "forget", {"host": id_.hex(), "fenced": id_ in by.cluster.alive()})
            assert id_ not in by.cluster.forgotten, "duplicate: a host that may run is forgotten"

    async def expel(self, by):
        """Expel the host that died last, even if it is forgotten. Hosts that have left are then shut out."""
        if self.dead and self.dead[-1].cluster.me not in by.cluster.node.authority.expelled:
            await self.calm_down()
            with suppress(RefusedError):
                await by.expel(self.dead[-1].cluster.me.hex())
                self.bury(*self.left)
                self.backups.clear()
                await trio.sleep(3)

    async def leave(self, *hosts):
        """Return the answers of the hosts that have left."""
        answers = []

        async def run(host):
            await self.pause(2)
            answers.append(await self.take_out(host))

        if self.may_remove(hosts):
            async with trio.open_nursery() as nursery:
                for host in hosts:
                    nursery.start_soon(run, host)
        return answers

    async def take_out(self, host):
        self.stopped.add(host.cluster.boot_id)
        answer = await host.ask("POST", "leave")
        await self.until(lambda: not host.daemon.is_running, NOTICED_S)
        self.hosts.remove(host)
        self.left.append(host)
        self.backups.pop(host, None)
        return answer

    # --- events that come together ----------------------------------------------------------------------------
    async def leave_together(self, staying):
        """Check that hosts that leave a healthy cluster keep nothing, not even a removed service's address."""
        await self.calm_down()
        others = [host for host in self.hosts if host is not staying]
        leaving = self.random.choice((others, self.some(others)))
        if not await staying.ask("GET", "services"):
            await self.toggle_service(leaving[0])
            await self.calm_down()
        for host in leaving:
            host.cluster.disk.write_s = self.random.choice((0.05, 1))
        if answers := await self.leave(*leaving):
            assert not any(each.get("warnings") or each["unconfirmed"] for each in answers), (
                f"lost: {answers}"
            )
            await self.toggle_service(staying)
            await self.calm_down()
            assert self.owners(staying).isdisjoint(host.cluster.me for host in leaving), "lost: with a leaver"

    async def grant_and_die(self, member):
        """Grant an address that no third host hears of. The others forget the owner, and ask for it too."""
        await self.calm_down()
        for _ in range(4 - len(self.hosts)):
            await self.join(member)
        await self.calm_down()
        hosts = self.random.sample(self.hosts, len(self.hosts))
        owner, taker, *others = sorted(hosts, key=lambda host: not self.indices(host, host))
        if not self.indices(owner, owner):
            return
        index = self.random.choice(self.indices(owner, owner))
        if (
            self.random.random() < 0.5
        ):  # the others then notice the owner's failure, but not the taker's absence
            self.split(owner)
            await self.until(
                lambda: all(owner.cluster.me not in each.cluster.alive() for each in others), NOTICED_S
            )
        self.split(owner, taker)
        await self.until(lambda: owner.cluster.me in taker.cluster.alive(), NOTICED_S)
        self.start(self.start_container, taker, index)
        await trio.sleep(0.2)
        await self.die(owner)
        await self.notice_failures(others)
        # The taker returns before or after the others have forgotten the owner, or just when they do.
        if self.random.random() < 0.5:
            await self.forget(others[0])
            await self.pause(10)
        self.split()
        await self.forget(others[0])
        await self.pause()
        for host in others:
            self.start(self.start_container, host, index)

    async def lose_the_heirs(self, host):
        book = host.cluster.grants
        owner, block = self.random.choice([*book.blocks(self.network)])
        line = {owner, *line_of_succession(book, block.grant)}
        for _ in range(2):
            await self.join(host)
        await self.die(*(each for each in self.hosts if each.cluster.me in line))
        await self.notice_failures(self.running())

    async def forget_on_both_sides(self, host):
        """Also let a host join one side, so that the sides disagree about the members."""
        await self.lose_the_heirs(host)
        await self.partition(host)
        await self.random.choice((self.join, self.rejoin))(self.random.choice(self.running()))
        for each in self.running():
            await self.forget(each)
        await self.pause(20)

    async def interrupt_takeover(self, host):
        """Cut the network or stop a host while the heirs compare their records, or write their grants."""
        await self.random.choice((self.die, self.lose_the_heirs))(host)
        await self.notice_failures(self.running())
        await self.forget(self.random.choice(self.running()))
        await self.pause(1)
        fault = self.random.choice((self.partition, self.switch_off, self.restart, self.die, self.leave))
        await fault(self.random.choice(self.running()))

    async def restore(self, host):
        """Restore a backup, and let a new host ask it for addresses before any other host reaches it.

        The limit: the hosts that the backup knows must have heard of the grants that it lacks."""
        await self.calm_down()
        backup = self.backups.setdefault(host, host.back_up())
        others = [each for each in self.hosts if each is not host]
        given = self.some(self.indices(host, host))[:1]
        for index in given:
            self.start(self.start_container, self.random.choice(others), index)
        await self.calm_down()
        members = build_store_from_entries(backup.records, b"").all(Kind.MEMBER)
        knew = {each.id for each in members if each.version.counter != Rank.LEFT}
        if self.restored or knew.isdisjoint(each.cluster.me for each in others):
            del self.backups[host]
            return
        host.switch_off()
        self.split(host)
        await host.boot(backup)
        self.restored.add(host)
        if self.random.random() < 0.3:
            await self.restart(host)
        if new := await self.join(host):
            await self.pause(20)
            for index in given:
                self.start(self.start_container, new, index)
            await self.pause()
            if self.random.random() < 0.4:
                await self.take_out(host)
                self.bury(host)
                self.restored.clear()
                await self.calm_down()

    # --- the end ----------------------------------------------------------------------------------------------
    async def recover(self):
        """Do what `status` advises: forget the hosts that are off or have left with addresses."""
        self.done.append("recover")
        await self.calm_down()
        host = self.hosts[0]
        if await host.ask("GET", "services"):
            await host.ask("DELETE", "services/web")
        needed = self.owners(host) | host.cluster.remaining()
        self.bury(*(each for each in self.left if each.cluster.me in needed))
        await self.forget(host)
        members = {each.cluster.me for each in self.hosts}
        recovered = await self.until(lambda: self.owners(host) <= {*members, SERVICES}, RECOVERED_S)
        self.check()
        assert recovered, "lost: an address has no owner"
