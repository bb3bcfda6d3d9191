"""The steps of ownership.py's histories that add subnets, retire them and take them back, and the checks of those."""

from contextlib import suppress
from functools import partial
from ipaddress import ip_address, ip_network

import trio

from meshd.errors import Unavailable
from meshd.features.networks.update import reachable_subnet_adder
from meshd.model import Kind
from tests.support.years import RefusedError

FIRST_PAIR = ("10.9.0.0/26", "fd00:9::/64")
# Few subnets, so that hosts on both sides of a partition, restored hosts and thieves choose the same ones.
PAIRS = [(f"10.8.{number}.0/27", f"fd00:8:{number + 1}::/64") for number in range(4)]


def contains(subnet, ip):
    return ip_address(ip) in ip_network(subnet.cidr)


def cidrs(spaces):
    return [str(prefix) for space in spaces for prefix in space.prefixes]


class Moves:
    def __init__(self, history):
        self.history = history
        self.random = history.random
        self.commands = [self.add_subnet, self.move, self.retire, self.take_back]
        self.steps = [
            *self.commands, self.edit_label, self.move_users, self.attach_unpaired, self.move_while_away,
            self.move_while_away,
        ]  # fmt: skip

    def first_subnets(self):
        return FIRST_PAIR[: self.random.choice((1, 2))]

    def unused_subnets(self, host):
        """Return an IPv4 subnet or a pair that the network has never had. Once it has IPv6, it must be a pair."""
        known = cidrs(self.history.spaces(host))
        is_dual = any(":" in cidr for cidr in known) or self.random.random() < 0.3
        return next((pair[: 1 + is_dual] for pair in PAIRS if pair[0] not in known), ())

    def spaces(self, host, *, retired):
        return [space for space in self.history.spaces(host) if space.retired == retired]

    def adder_last(self, hosts):
        """Put the host that adds subnets last, if it is among ``hosts``."""
        with suppress(Unavailable):
            adder = reachable_subnet_adder(hosts[0].cluster, self.record(hosts[0]))
            return sorted(hosts, key=lambda host: host.cluster.me == adder)
        return hosts

    def plan_move(self, host):
        return {
            "add_subnets": self.unused_subnets(host),
            "retire_subnets": cidrs(self.spaces(host, retired=False)),
        }

    async def update(self, host, **changes):
        await host.ask("PATCH", "networks/blue", changes)

    def start_update(self, host, **changes):
        self.history.start(partial(self.update, host, **changes))

    # --- what must always hold --------------------------------------------------------------------------------
    def record(self, host):
        return host.cluster.store.get(Kind.NETWORK, self.history.network)

    def check_new_addresses(self, host, before, ips):
        """Check addresses that ``host`` has given out. ``before`` is the network's record when it was asked."""
        if before is not None and before == self.record(host):
            old = [ip for ip in ips for subnet in before.body.retired if contains(subnet, ip)]
            assert not old, f"retired: {host.name} gives out {old}"

    def check_agreement(self):
        """Check that hosts with the same records list the same subnets: a retired one only while it is in use."""
        history = self.history
        first = history.hosts[0]
        network = self.record(first).body
        added = [
            item.body for item in first.cluster.store.all(Kind.GRANT) if first.cluster.grants.held(item.id)
        ]
        subnets = {*network.subnets, *(subnet for grant in added for subnet in grant.opens)}
        services = [ip for item in first.cluster.store.live(Kind.SERVICE) for ip in item.body.ips]
        used = [*services, *(ip for endpoint in first.cluster.endpoints.values() for ip in endpoint.ips)]
        vacated = {subnet for subnet in network.retired if not any(contains(subnet, ip) for ip in used)}
        assert subnets - {*network.retired}, "lost: all subnets are retired"
        for host in history.hosts:
            listed = {*host.cluster.networks[history.network].subnets}
            assert listed == subnets - vacated, f"split: {host.name} lists the wrong subnets"
        twice = {str(ip_address(ip)) for ip in services} & {*history.in_use()}
        assert not twice, f"duplicate: a service and a container have {twice}"

    # --- single events ----------------------------------------------------------------------------------------
    async def add_subnet(self, host):
        self.start_update(host, add_subnets=self.unused_subnets(host))

    async def move(self, host):
        self.start_update(host, **self.plan_move(host))

    async def retire(self, host):
        self.start_update(host, retire_subnets=cidrs(self.history.some(self.spaces(host, retired=False))[:1]))

    async def take_back(self, host):
        """Add a retired subnet again, beside the present ones or in their place."""
        back = cidrs(self.history.some(self.spaces(host, retired=True))[:1])
        present = cidrs(self.spaces(host, retired=False))
        self.start_update(host, add_subnets=back, retire_subnets=self.random.choice(([], present, present)))

    async def edit_label(self, host):
        """Write the network's record, which undoes a concurrent retirement."""
        self.start_update(host, labels={"edit": next(self.history.names)})

    async def attach_unpaired(self, host):
        """Ask two hosts for an IPv6 address that has no IPv4 partner, in a subnet that may be retired."""
        history = self.history
        subnets = history.some([cidr for cidr in cidrs(history.spaces(host)) if ":" in cidr])[:1]
        hosts = host, self.random.choice(history.running())
        history.ask_for(hosts, [str(ip_network(cidr)[0xBEEF0001]) for cidr in subnets])

    async def move_users(self, host):
        """Restart a host's containers that have a retired address, and move the service."""
        history = self.history
        history.start(host.ask, "POST", "services/move/web")
        record = self.record(host)
        retired = record.body.retired if record else ()
        for ip in history.in_use():
            is_here = ip in history.containers and history.containers[ip].host is host
            if is_here and any(contains(subnet, ip) for subnet in retired):
                with suppress(RefusedError):
                    await history.stop_container(ip)
                history.start(history.start_container, host)

    # --- events that come together ----------------------------------------------------------------------------
    async def move_while_away(self, _):
        """Vacate a subnet that a partitioned host still uses, perhaps take it back, and ask for its addresses."""
        history = self.history
        hosts = away, *others = self.adder_last(await history.gather(3))
        if not await away.ask("GET", "services"):
            await history.toggle_service(self.random.choice(hosts))
        await history.isolate(away)
        ips = history.some(history.addresses(away))[:1]
        history.ask_for([away], [*ips, None])
        with suppress(RefusedError):
            await self.update(others[0], **self.plan_move(others[0]))
        history.ask_for(others[:1], history.some(history.addresses(others[0], retired=True))[:1])
        for host in others:
            await self.move_users(host)
        await trio.sleep(1)
        if self.random.random() < 0.5:
            await self.take_back(self.random.choice(others))
            await trio.sleep(1)
        history.ask_for(others, ips)
        await history.pause()
        if self.random.random() < 0.5:
            await history.calm_down()

    # --- the end ----------------------------------------------------------------------------------------------
    async def finish(self):
        """Check that every host gets an address, after the last users of the retired subnets have moved."""
        history = self.history
        for host in history.hosts:
            await self.move_users(host)
        await history.calm_down()
        for host in history.hosts:
            assert await history.start_container(host)
