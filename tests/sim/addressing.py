"""One network's addresses for the tests of expulsion, whose thieves need the bare nodes of world.py.

The decisions are the product's. Only the requests between hosts are simplified: they succeed at once if the two
hosts can reach each other. ownership.py tests the real features.
"""

from meshd.core.node import takeover
from meshd.core.state.addresses import blocks
from meshd.core.state.addresses.allocation import NeedBlock, choose_address_index
from meshd.core.state.addresses.grants import GrantBook
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.addresses.usage import IndexUsageTracker
from meshd.errors import MeshdError
from meshd.model import Endpoint, Item, Kind, Network, Subnet, Version

NET = b"N" * 16
SPACE = AddressLayout.build(NET, Network("blue", "overlay", (Subnet("10.1.0.0/26", "10.1.0.1"),))).spaces[0]


class Addressing:
    def __init__(self, world, creator):
        self.world = world
        self.containers = []  # (host, index) of those that run
        self.takeovers = []  # (heir, grant, the members that the heir counted)
        ids = [host.id for host in world.hosts]
        first = blocks.create_root_grant(NET, SPACE.size, creator.id, ids)
        self.commit(creator, [first, *blocks.distribute_initial_blocks(first, SPACE, ids)])

    def commit(self, host, items):
        for item in items:
            self.world.put(host, item)

    def book(self, host):
        book = GrantBook()
        for item in host.store.all(Kind.GRANT):
            book.add(item)
        book.provisional = {item.id for item in host.store.all(Kind.TAKEOVER)}
        return book

    def usage(self, host):
        usage = IndexUsageTracker()
        for item in host.store.all(Kind.ENDPOINT):
            usage.observe(item, self.world.now)
        for index in (index for each, index in self.containers if each is host):
            usage.reserve(NET, index, index.to_bytes(16, "big"))
        return usage

    def allocates(self, host):
        node = host.node
        forgotten = node.dismissal.record is not None or host.store.get(Kind.FORGOTTEN, host.id) is not None
        return not (forgotten or node.sync_status.recovering)

    def grants(self, host):
        return self.allocates(host) and not host.node.freshness.waiting_for(self.world.now)

    def reached(self, host):
        """Return the hosts that answer ``host``, by id."""
        alive = {*host.node.swim.alive_and_suspect_ids()} - {host.id}
        return {
            other.id: other
            for other in self.world.running()
            if other.id in alive and self.world._answers(host, other) and self.world._answers(other, host)
        }

    def attach(self, host, want=None, donors=None):
        """Start a container, and return its index, or None if the host gets no address."""
        reached = {
            id_: other for id_, other in self.reached(host).items() if donors is None or other in donors
        }
        tried = {owner for owner, _ in self.book(host).blocks(NET)} - reached.keys() | {host.id}
        for _ in range(len(reached) + 1 if self.allocates(host) else 0):
            try:
                book, usage = self.book(host), self.usage(host)
                index = choose_address_index(
                    SPACE, book, usage, host.id, self.world.now, want=want, tried=tried
                )
            except NeedBlock as need:
                tried.add(need.owners[0])
                if need.owners[0] in reached:
                    self._ask(host, reached[need.owners[0]], want)
            except MeshdError:
                return None
            else:
                self._start(host, index)
                return index
        return None

    def _ask(self, host, owner, want):
        if not self.grants(owner):
            return
        busy = self.usage(owner).of(NET).unavailable_indices(self.world.now)
        try:
            given = blocks.create_transfer_grants(
                self.book(owner), SPACE, owner.id, host.id, exact=want, busy=busy, live=2
            )
        except MeshdError:
            return
        self.commit(owner, given)
        self.commit(host, given)

    def _start(self, host, index):
        self.containers.append((host, index))
        body = Endpoint(NET, host.id, "web", index, SPACE.ips(index), bytes(6), "eth0")
        seq, id_ = host.store.highest_own_sequence(host.id) + 1, self.world.random.randbytes(16)
        self.world.put(host, Item(Kind.ENDPOINT, id_, Version(1, 1, host.id), body, origin=host.id, seq=seq))

    def stop_containers(self, host):
        self.containers = [(each, index) for each, index in self.containers if each is not host]

    def keep_house(self, host):
        """Take over the blocks of forgotten hosts, and give back those whose `forget` was withdrawn."""
        node = host.node
        if not self.allocates(host) or not node.in_sync(self.world.now):
            return
        records = takeover.pending_takeover_records(node, self.book(host), [NET])
        if records and not node.uncompared_members(self.world.now):
            counted = {member.id for member in node.others()}
            self.takeovers += [(host, item.body, counted) for item in records if item.kind == Kind.GRANT]
            self.commit(host, records)
        grants, marks = takeover.undo_invalid_takeovers(node, self.book(host), [NET])
        self.commit(host, grants)
        for key in marks:
            host.store.drop(key)
        self.world._drain(host)

    def duplicates(self):
        indices = [index for _, index in self.containers]
        return {index for index in indices if indices.count(index) > 1}
