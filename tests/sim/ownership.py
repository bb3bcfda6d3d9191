"""Random histories of daemons in memory, in which addresses change their owners.

Hosts attach, join, die, leave and return, and are forgotten on both sides of partitions. Meanwhile packets are lost
and disks are slow. ownership_restores.py, ownership_expulsions.py and ownership_moves.py add further steps. The
operator stays within the limits that docs/internals/addresses.md states; the steps say how."""

import itertools
from contextlib import suppress
from typing import NamedTuple

import trio
from machines import Machine, agree, found_cluster, records_on
from ownership_expulsions import Expulsions
from ownership_moves import Moves
from ownership_restores import Restores

from meshd.core.state.addresses.allocation import free_space_by_owner
from meshd.core.state.addresses.grants import GrantBook
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.addresses.singles import SERVICES, pseudo_network_id
from meshd.core.state.addresses.successors import line_of_succession, successor_of_forgotten
from meshd.features.networks.networks import with_granted_subnets
from meshd.model import Kind
from tests.support.years import RefusedError

FOCUS = 3  # each history takes one group of steps this many times as often as the others
HOSTS_MIN = 3
HOSTS_MAX = 6
NOTICED_S = 15  # by then, a host knows which others have failed
RECOVERED_S = 150


class Container(NamedTuple):
    host: Machine
    boot: str  # the boot id of its host
    endpoint: str


class History:
    def __init__(self, lan):
        self.lan = lan
        self.random = lan.random
        self.numbers = itertools.count(HOSTS_MAX + 1)
        self.names = (f"c{number}" for number in itertools.count())
        self.hosts = []  # the members, whether they run or not
        self.left = []  # the hosts that have left, and may rejoin
        self.dead = []  # the hosts that are off for good
        self.containers = {}  # for each address, the container that got it last
        self.stopped = (
            set()
        )  # the boot ids of hosts that were told to leave or expelled, which ends their containers
        self.commands = 0  # how many run in the background
        self.done = []
        self.restores = Restores(self)
        self.expulsions = Expulsions(self)
        self.moves = Moves(self)

    def choose_steps(self):
        everyday = [
            self.attach, self.attach, self.attach_in_use, self.attach_in_quiet, self.detach, self.toggle_service,
            self.partition, self.heal, self.heal, self.change_conditions, self.switch_off, self.switch_on,
            self.restart, self.join, self.rejoin, self.die, self.forget, self.forget_wrongly, self.leave,
        ]  # fmt: skip
        takeovers = [
            self.grant_and_die, self.grant_and_die, self.forget_on_both_sides, self.interrupt_takeover,
            self.leave_together,
        ]  # fmt: skip
        groups = [takeovers, self.restores.steps, self.expulsions.steps, self.moves.steps]
        return [*everyday, *itertools.chain(*groups), *self.random.choice(groups) * (FOCUS - 1)]

    async def run(self, count):
        steps = self.choose_steps()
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
        created = await creator.ask(
            "POST", "networks", {"name": "blue", "subnets": self.moves.first_subnets()}
        )
        self.network = bytes.fromhex(created["id"])
        await agree(self.hosts)
        for host in self.hosts:
            await self.restores.back_up(host)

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

    async def isolate(self, *side):
        """Cut hosts off, and wait until the others have noticed."""
        self.split(*side)
        ids = {host.cluster.me for host in side}
        others = [host for host in self.running() if host not in side]
        await self.until(lambda: all(ids.isdisjoint(host.cluster.alive()) for host in others), NOTICED_S)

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
        await self.expulsions.settle()
        self.moves.check_agreement()
        self.check()

    async def gather(self, count):
        """Calm down, and return at least ``count`` members in a random order."""
        await self.calm_down()
        while len(self.hosts) < count:
            await self.join(self.hosts[0])
            await self.calm_down()
        return self.random.sample(self.hosts, len(self.hosts))

    def may_remove(self, hosts):
        """The limit: the hosts that stay must have heard of each other."""
        staying = [host for host in self.hosts if host not in hosts]
        ids = {host.cluster.me for host in staying}
        return (
            self.restores.may_remove(hosts)
            and self.expulsions.may_remove(hosts)
            and any(host.daemon.is_running for host in staying)
            and all(ids <= host.cluster.remaining() for host in staying)
        )

    def spaces(self, host):
        """Return the ranges of indices that ``host`` knows."""
        if self.network not in host.cluster.networks:
            return ()
        record = host.cluster.store.get(Kind.NETWORK, self.network)
        return AddressLayout.of(with_granted_subnets(host.cluster, record)).spaces

    def addresses(self, host, *, retired=False):
        """Return the addresses in the blocks of ``host``, with one of either family for each index."""
        return [
            str(self.random.choice(space.subnets).address(index))
            for space in self.moves.spaces(host, retired=retired)
            for block in host.cluster.grants.owned(self.network, host.cluster.me)
            for index in range(*space.part(block.start, block.end))
            if not space.why_reserved(index)
        ]

    def in_use(self):
        """Return the addresses of the containers that run."""
        boots = {host.cluster.boot_id for host in self.running()} - self.stopped
        return [ip for ip, container in self.containers.items() if container.boot in boots]

    def owners(self, host):
        return {owner for owner, _ in host.cluster.grants.blocks(self.network)}

    # --- what must always hold --------------------------------------------------------------------------------
    def check(self):
        stops = [host for host in self.hosts if host.cluster.left.is_set()]
        assert all(host.cluster.boot_id in self.stopped for host in stops), "lost: a member's daemon stops"
        book = GrantBook()
        for host in itertools.filterfalse(self.expulsions.may_be_stolen, self.hosts):
            for item in records_on(host.back_up(), Kind.GRANT):
                if not self.expulsions.is_withdrawn(item):
                    book.add(item)
        names = {
            host.cluster.me: host.name
            for host in self.hosts + self.left + self.dead + self.expulsions.thieves
        }
        twice = [
            f"{names.get(each.donor)} grants index {each.start} to {[*map(names.get, each.holders)]}"
            for network in (self.network, pseudo_network_id(self.network))
            for each in book.quarantined(network)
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

    async def start_container(self, host, ip=None):
        """Attach an endpoint, and return its addresses. Raises RefusedError."""
        if not self.restores.may_attach(host):
            return []
        boot = host.cluster.boot_id
        record = self.moves.record(host)
        endpoint = await host.attach(next(self.names), ip)
        ips = [each.partition("/")[0] for each in endpoint["ips"]]
        self.moves.check_new_addresses(host, record, ips)
        if boot not in self.stopped and not self.expulsions.may_be_stolen(host):
            twice = {*ips} & {*self.in_use()}
            assert not twice, f"duplicate: {twice} is assigned twice"
            self.containers |= dict.fromkeys(ips, Container(host, boot, endpoint["id"]))
        return ips

    async def stop_container(self, ip):
        container = self.containers[ip]
        self.containers = {ip: each for ip, each in self.containers.items() if each != container}
        await container.host.ask("DELETE", f"endpoints/{container.endpoint}")

    def ask_for(self, hosts, ips):
        """Let each of ``hosts`` try to start a container with each of these fixed addresses."""
        for host, ip in itertools.product(hosts, ips):
            self.start(self.start_container, host, ip)

    # --- single events ----------------------------------------------------------------------------------------
    async def attach(self, host):
        fixed = self.addresses(self.random.choice(self.hosts), retired=self.random.random() < 0.3)
        self.start(self.start_container, host, self.random.choice([None, *self.some(fixed)[:1]]))

    async def attach_in_use(self, host):
        """Ask for the address of a container whose record was lost on its way to the other hosts."""
        owner = self.random.choice(self.running())
        ips = self.some(self.addresses(owner))[:1]
        sides = self.lan.sides
        self.split(owner)
        self.ask_for([owner], ips)
        await trio.sleep(0.1)
        self.lan.sides = sides
        self.ask_for([host], ips)

    async def detach(self, _):
        for ip in self.some(self.in_use())[:1]:
            with suppress(RefusedError):
                await self.stop_container(ip)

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
        resting = theirs.usage.of(self.network).unavailable_indices(trio.current_time())

        def has_free(space):
            holdings = free_space_by_owner(space, theirs.grants, theirs.usage)
            blocks = theirs.grants.owned(self.network, theirs.me)
            return any(each.owner == theirs.me and each.free for each in holdings) and any(
                index not in resting and not space.why_reserved(index)
                for block in blocks
                for index in range(*space.clip_to_auto_range(block.start, block.end))
            )

        return (
            theirs.me in ours.alive()
            and any(map(has_free, self.spaces(owner)))
            and not (ours.alarms.allocation_stop_reason or theirs.alarms.allocation_stop_reason)
            and not theirs.node.freshness.waiting_for(trio.current_time())
        )

    async def toggle_service(self, host):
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
        try:
            await host.join(member)
        except RefusedError:  # the member has not got the key of the latest expulsion yet
            return None
        self.hosts.append(host)
        self.expulsions.note_join(host, member)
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
            self.expulsions.note_join(host, member)
            with suppress(RefusedError):
                await host.use_new_token(member)
            host.cluster.node.use_seeds([each.address for each in self.hosts])
            await self.until(lambda host=host: host.cluster.me in member.cluster.alive(), NOTICED_S)

    def bury(self, *hosts):
        for host in hosts:
            host.switch_off()
            for group in (self.hosts, self.left, self.expulsions.thieves):
                if host in group:
                    group.remove(host)
            self.dead.append(host)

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
        for id_ in [host.cluster.me for host in self.hosts if host.cluster.me not in by.cluster.forgotten]:
            with suppress(RefusedError):
                await by.ask("POST", "forget", {"host": id_.hex(), "fenced": id_ in by.cluster.alive()})
            assert id_ not in by.cluster.forgotten, "duplicate: a host that may run is forgotten"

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
        self.restores.discard_backups(host)
        return answer

    # --- events that come together ----------------------------------------------------------------------------
    async def leave_together(self, _):
        """Check that hosts that leave a healthy cluster keep nothing, not even a removed service's address."""
        staying, *others = await self.gather(2)
        leaving = self.random.choice((others, self.some(others)))
        if any(host.cluster.node.freshness.waiting_for(trio.current_time()) for host in leaving):
            await self.forget(
                staying
            )  # a host keeps its blocks while it waits for a dead one after its reboot
            await self.calm_down()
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

    async def grant_unseen(self):
        """Grant an address that no third host hears of. Return it, its donor, and the third hosts."""
        hosts = await self.gather(4)
        owner, taker, *others = sorted(hosts, key=lambda host: not self.addresses(host))
        ips = self.some(self.addresses(owner))[:1]
        # The others notice the owner's failure but not the taker's absence, or both, or neither.
        await self.isolate(*self.random.choice(([], [owner], [owner], [owner, taker])))
        self.split(owner, taker)
        await self.until(lambda: owner.cluster.me in taker.cluster.alive(), NOTICED_S)
        self.ask_for([taker], ips)
        await trio.sleep(0.2)
        return ips, owner, others

    async def grant_and_die(self, _):
        """The hosts that have missed a grant forget its donor, and ask for the address too."""
        ips, owner, others = await self.grant_unseen()
        await self.die(owner)
        await self.notice_failures(others)
        # The taker returns before or after the others have forgotten the owner, or just when they do.
        if self.random.random() < 0.5:
            await self.forget(others[0])
            await self.pause(10)
        self.split()
        await self.forget(others[0])
        await self.pause()
        self.ask_for(others, ips)

    async def lose_the_heirs(self, host):
        book = host.cluster.grants
        line = {
            each
            for owner, block in self.some([*book.blocks(self.network)])[:1]
            for each in (owner, *line_of_succession(book, block.grant))
        }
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

    # --- the end ----------------------------------------------------------------------------------------------
    async def recover(self):
        """Do what `status` advises: forget the hosts that are off or have left with addresses."""
        self.done.append("recover")
        await self.calm_down()
        host = self.hosts[0]
        with suppress(RefusedError):  # there may be none, and dead hosts do not confirm the removal
            await host.ask("DELETE", "services/web")
        needed = self.owners(host) | host.cluster.remaining()
        self.bury(*(each for each in self.left if each.cluster.me in needed))
        await self.forget(host)
        # The pseudo network owns the indices whose IPv4 and IPv6 addresses are allocated separately.
        valid = {*(each.cluster.me for each in self.hosts), SERVICES, pseudo_network_id(self.network)}
        recovered = await self.until(lambda: self.owners(host) <= valid, RECOVERED_S)
        self.check()
        assert recovered, "lost: an address has no owner"
        await self.moves.finish()
