"""The steps of ownership.py's histories in which a host is restored from an older copy of its state.

The limits: a restored host compares its state with a host that has heard of the grants that its backup lacks, and
attaches no containers before it has reached its peers. Hosts that it does not remember may know nothing."""

from collections import defaultdict
from contextlib import suppress
from types import SimpleNamespace
from typing import NamedTuple

import trio
from machines import records_on

from meshd.model import Kind, Rank
from meshd.system.storage.bootcopy import build_store_from_entries
from tests.support.years import RefusedError

JOBS_S = 35  # by then, each periodic job has run


class Gap(NamedTuple):
    """What a restored host has to learn again."""

    grants: set  # the ids of the grants that it has made
    witnesses: list  # the members that its backup knows


def ids_on(disk, *kinds):
    return {item.id for kind in kinds for item in records_on(disk, kind)}


class Restores:
    def __init__(self, history):
        self.history = history
        self.random = history.random
        self.backups = defaultdict(list)
        self.gaps = {}
        self.steps = [
            self.back_up, self.restore, self.lose_records, self.restore_and_repeat, self.restore_and_repeat,
            self.restore_beside_outdated_host,
        ]  # fmt: skip

    # --- the limits -------------------------------------------------------------------------------------------
    def outdated(self):
        """Return the restored members that still lack some of their grants."""
        self.gaps = {
            host: gap
            for host, gap in self.gaps.items()
            if host in self.history.hosts and gap.grants - ids_on(host.back_up(), Kind.GRANT)
        }
        return self.gaps

    def may_attach(self, host):
        """Return whether a host has lost no grants, or has reached a peer that has told it so."""
        return host not in self.outdated() or host.cluster.node.sync_status.recovering

    def may_remove(self, hosts):
        staying = {*self.history.hosts} - {*hosts}
        return all(staying.intersection(gap.witnesses) for gap in self.outdated().values())

    def gap_of(self, host, backup):
        history = self.history
        everyone = history.hosts + history.left + history.expulsions.thieves
        grants = (item for each in everyone for item in records_on(each.back_up(), Kind.GRANT))
        made = {item.id for item in grants if item.body.donor == host.cluster.me}
        members = build_store_from_entries(backup.records, b"").all(Kind.MEMBER)
        known = {each.id for each in members if each.version.counter != Rank.LEFT} - {host.cluster.me}
        return Gap(made - ids_on(backup, Kind.GRANT), [each for each in everyone if each.cluster.me in known])

    async def boot_from(self, host, backup, outdated=None):
        """Restore a backup if the limits allow that, and return whether they do.

        The caller must let the host reach an informed witness whenever it reaches the host ``outdated``."""
        history = self.history
        gap = self.gap_of(host, backup)
        witnesses = [each for each in gap.witnesses if each in history.hosts and each is not outdated]
        needed = gap.grants | ids_on(host.back_up(), Kind.ROLL)  # a member must still know each expulsion
        is_known = all(needed <= ids_on(each.back_up(), Kind.GRANT, Kind.ROLL) for each in witnesses)
        is_witness = any(host in other.witnesses for other in self.outdated().values())
        if not witnesses or not is_known or is_witness or not history.expulsions.may_remove([host]):
            return False
        for each in gap.witnesses:
            if each not in history.hosts and gap.grants - ids_on(each.back_up(), Kind.GRANT):
                history.bury(each)
        host.switch_off()
        self.gaps[host] = gap._replace(witnesses=witnesses)
        await host.boot(backup)
        return True

    def discard_backups(self, host):
        self.backups.pop(host, None)

    # --- single events ----------------------------------------------------------------------------------------
    async def back_up(self, host):
        self.backups[host].append(host.back_up())

    async def restore(self, host):
        """Restore a backup of any age, amid whatever else is going on."""
        if self.backups[host]:
            await self.boot_from(host, self.random.choice(self.backups[host]))

    async def lose_records(self, _):
        """Keep only a host's identity and keys. It can tell, so it may attach containers at any time."""
        history = self.history
        host, *_ = await history.gather(2)
        ips = history.some(history.addresses(host))[:1]
        host.switch_off()
        await host.boot(SimpleNamespace(**vars(host.back_up()) | {"records": []}))
        for _ in range(3):
            await history.pause()
            history.ask_for([host, self.random.choice(history.hosts)], ips)
        await history.calm_down()

    # --- events that come together ----------------------------------------------------------------------------
    async def restore_and_repeat(self, _):
        """Undo a host's change by a restore, and let it repeat the change while it reaches only a new host."""
        history = self.history
        hosts = await history.gather(3)
        change = self.random.choice((self.give_address, self.appoint, self.add_subnet))
        first_owner = hosts[0].cluster.grants.owner_of(history.network, 0)
        host = hosts[0]
        if change != self.give_address:
            host = next((each for each in hosts if each.cluster.me == first_owner), host)
        await self.back_up(host)
        backup = self.random.choice((self.backups[host][-1], self.random.choice(self.backups[host])))
        repeat = await change(host, [each for each in hosts if each is not host])
        await history.calm_down()
        history.split(host)
        if not await self.boot_from(host, backup):
            return
        if self.random.random() < 0.3:
            await host.restart()
        if new := await history.join(host):
            await history.pause(20)
            await repeat(new)
            await history.pause()
            if self.random.random() < 0.3:
                await history.take_out(host)
                history.bury(host)
                await history.calm_down()

    async def give_address(self, host, others):
        """Give away the address that ``host`` would use next. Return a function that asks for it again."""
        history = self.history
        ips = []
        with suppress(RefusedError):
            ips = (await history.start_container(host))[:1]
            await history.stop_container(ips[0])
            await history.start_container(others[0], ips[0])

        async def repeat(new):
            if self.random.random() < 0.5:
                await history.toggle_service(host)
                await history.pause()
            history.ask_for([new], ips)

        return repeat

    async def appoint(self, host, others):
        """Make ``host`` replace a successor. Return a function that gives it a reason to do so again."""
        history = self.history
        successors = host.cluster.grants.successors(history.network)
        await history.join(host)
        await history.calm_down()
        await history.die(*[each for each in others if each.cluster.me in successors][:1])
        await history.notice_failures([host])
        await history.forget(host)
        await history.until(lambda: host.cluster.grants.successors(history.network) != successors, JOBS_S)

        async def repeat(_):
            await history.notice_failures([host])
            await history.forget(host)
            await trio.sleep(JOBS_S)

        return repeat

    async def add_subnet(self, host, _):
        """Add a subnet, or move to it. Return a function that does so again."""
        moves = self.history.moves
        changes = self.random.choice((moves.plan_move(host), {"add_subnets": moves.unused_subnets(host)}))
        with suppress(RefusedError):
            await moves.update(host, **changes)

        async def repeat(new):
            with suppress(RefusedError):
                await moves.update(self.random.choice((host, new)), **changes)

        return repeat

    async def restore_beside_outdated_host(self, _):
        """Restore a host just when another returns that has missed its grant, and asks for the address.

        The limit: a host compares its state with two members, so at most one may be outdated."""
        history = self.history
        host, taker, outdated, *_ = await history.gather(3)
        backup = host.back_up()
        outdated.switch_off()
        ips = history.some(history.addresses(host))[:1]
        history.ask_for([taker], ips)
        await history.until(lambda: not history.commands, JOBS_S)
        await trio.sleep(1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.boot_from, host, backup, outdated)
            await outdated.boot()
            history.ask_for([outdated], ips)
        await history.calm_down()
