"""The steps of ownership.py's histories in which a host is expelled, and a thief goes on using it.

The thief has an unmodified daemon, and reaches the members that have not heard of the expulsion. Its containers do
not count, because an expelled host's addresses are reused. The limits: it does not forget every host that knows of
the expulsion, and a host that joins through a member that has not heard of it counts as another of the thief's."""

from contextlib import suppress

import trio
from machines import agree

from tests.support.years import PATIENCE_S, RefusedError

NOTICED_S = 15  # by then, a host knows which others have failed
TOKEN_EVERY_S = 5


class Expulsions:
    def __init__(self, history):
        self.history = history
        self.random = history.random
        self.thieves = []  # the expelled hosts that are still switched on
        self.expellers = []  # the hosts that know of an expulsion that others may have missed
        self.latecomers = set()  # the hosts that have joined through a member that had missed an expulsion
        self.steps = [self.expel, self.use_stolen_hosts, self.grant_and_be_expelled, self.mislead_members]

    def may_remove(self, hosts):
        return {*hosts}.isdisjoint(self.expellers)

    def is_withdrawn(self, item):
        """Return whether a member knows that an expulsion has made a record void."""
        return not all(host.cluster.node.authority.is_valid(item) for host in self.history.hosts)

    def note_join(self, host, member):
        known = member.cluster.node.authority.rolls.keys()
        if any(each.cluster.node.authority.rolls.keys() - known for each in self.history.hosts):
            self.latecomers.add(host)

    def may_be_stolen(self, host):
        return host in self.thieves or (bool(self.thieves) and host in self.latecomers)

    def shut_out(self):
        """Return the hosts that an expulsion has left out."""
        hosts = self.history.hosts
        authorities = [host.cluster.node.authority for host in hosts]
        return [host for host in hosts if not all(each.is_member(host.cluster.me) for each in authorities)]

    async def settle(self):
        """Let the members agree while the thieves still run. Hosts that are shut out get a new token."""
        hosts = self.history.hosts
        self.history.bury(*filter(self.may_be_stolen, hosts))
        with trio.fail_after(PATIENCE_S):
            while True:
                with trio.move_on_after(TOKEN_EVERY_S):
                    await agree(hosts)
                    break
                shut_out = self.shut_out()
                for host in shut_out:
                    with suppress(RefusedError):
                        await host.use_new_token(next(each for each in hosts if each not in shut_out))
        self.history.bury(*self.thieves)
        self.expellers.clear()
        self.latecomers.clear()

    async def expel_host(self, by, host):
        """Expel a member or a dead host if the limits allow that, and return whether it is expelled."""
        history = self.history
        if by in self.latecomers or not history.may_remove([host]):
            return False
        id_ = host.cluster.me
        history.stopped.add(host.cluster.boot_id)
        commands = history.commands
        history.start(by.expel, id_.hex())  # it ends only when all members have confirmed, or it gives up
        expelled = by.cluster.node.authority.expelled
        await history.until(lambda: id_ in expelled or history.commands <= commands, NOTICED_S)
        await history.until(lambda: id_ in expelled, 2)
        if id_ not in expelled:
            return False
        self.expellers.append(by)
        if host in history.hosts:
            history.hosts.remove(host)
            self.thieves.append(host)
        return True

    async def forget_members(self, thief):
        """Let a thief forget the members that it cannot reach, except those that have expelled a host."""
        for host in self.history.hosts:
            if host not in self.expellers:
                with suppress(RefusedError):
                    await thief.ask("POST", "forget", {"host": host.cluster.me.hex(), "fenced": True})

    async def grab_addresses(self, thief):
        history = self.history
        history.ask_for([thief], history.some(history.addresses(self.random.choice(history.hosts)))[:2])

    # --- single events ----------------------------------------------------------------------------------------
    async def expel(self, by):
        """Expel a member, or the host that died last even if it is forgotten, amid whatever else is going on."""
        history = self.history
        others = [host for host in history.hosts if host is not by]
        await self.expel_host(by, self.random.choice(others + history.dead[-1:]))

    async def use_stolen_hosts(self, _):
        for thief in self.thieves:
            acts = [self.forget_members, self.grab_addresses, *self.history.moves.commands]
            for act in self.history.some(acts):
                await act(thief)

    # --- events that come together ----------------------------------------------------------------------------
    async def grant_and_be_expelled(self, _):
        """The hosts that have missed a grant expel its donor, and ask for the address too."""
        history = self.history
        ips, owner, others = await history.grant_unseen()
        await self.expel_host(others[0], owner)
        for _ in range(2):
            await history.pause(10)
            history.ask_for(others, ips)
            await history.pause()
            history.split()

    async def mislead_members(self, _):
        """A thief forgets a running host, and tells members that have missed the expulsion, or that host too.

        On that side, the network also moves to a subnet that the expulsion may withdraw."""
        history = self.history
        by, victim, *others = history.moves.adder_last(await history.gather(4))
        thief, *misled = self.random.sample(others, len(others))
        await history.isolate(by, victim)
        history.lan.sides[victim.address] = "alone"
        await history.until(lambda: victim.cluster.me not in thief.cluster.alive(), NOTICED_S)
        if not await self.expel_host(by, thief):
            return
        ips = history.some(history.addresses(victim))[:1]
        history.ask_for([victim], ips)
        move = history.moves.plan_move(thief)
        with suppress(RefusedError):
            await history.moves.update(self.random.choice(others), **move)
        await self.forget_members(thief)
        await self.grab_addresses(thief)
        await history.pause(10)
        history.ask_for(misled, ips)
        if self.random.random() < 0.3:
            await history.join(misled[0])
        await history.pause()
        history.split(by, *self.random.choice(([], [victim])))
        await history.pause(20)
        if self.random.random() < 0.5:
            await history.calm_down()
            history.ask_for(misled, ips)
            history.moves.start_update(by, **move)
