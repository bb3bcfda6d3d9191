"""The steps of ownership.py's histories that change the network's subnets."""

# Few subnets, so that hosts on both sides of a partition, restored hosts and thieves choose the same ones.
SUBNETS = [f"10.8.{number}.0/27" for number in range(4)]


class Moves:
    def __init__(self, history):
        self.history = history
        self.random = history.random
        self.commands = [self.add_subnet]
        self.steps = [*self.commands]

    def unused_subnets(self, host):
        """Return a subnet that the network does not have, if there is one."""
        known = {str(prefix) for space in self.history.spaces(host) for prefix in space.prefixes}
        return [subnet for subnet in SUBNETS if subnet not in known][:1]

    def check_agreement(self):
        """Check that the hosts, which have the same records, derive the same subnets from them."""
        history = self.history
        seen = {host.name: host.cluster.networks[history.network].subnets for host in history.hosts}
        assert len({*seen.values()}) == 1, f"split: hosts disagree about the subnets: {seen}"

    async def update(self, host, **changes):
        await host.ask("PATCH", "networks/blue", changes)

    async def add_subnet(self, host):
        subnets = self.unused_subnets(host)
        self.history.start(lambda: self.update(host, add_subnets=subnets))
