"""A simulated cluster in which machines are stolen, and the guarantees of docs/internals/security-model.md as assertions.

Each step is an operator's command, a fault, or something that a thief does with any file that its machine
ever had. A thief behaves until the operator expels it, since nothing is promised for the time before."""

from typing import NamedTuple

from addressing import Addressing
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from world import CLUSTER, OPERATOR, OPERATORS_KEY, RING, cluster

from meshd.core.node import expulsion
from meshd.core.state.store import Store
from meshd.core.wire.keys import Keyring, RingKey
from meshd.model import Forgotten, Item, Kind, Network, Rank, Removed, Version

HOUSEKEEPING_S = 5.0
MACHINES_MAX = 8
DAY_S = 24 * 3600


class Files(NamedTuple):
    """What a backup holds."""

    id: bytes
    secret: bytes
    journal: list
    ring: Keyring
    operator: bytes
    former: tuple


class Token(NamedTuple):
    key: RingKey
    seed: int
    operator: bytes
    former: tuple


class Thief:
    def __init__(self, machine):
        self.machine = machine
        self.ids = {machine.id}
        self.files = []
        self.tokens = []  # all that were made before its expulsion, and its own
        self.expelled = None  # the identities that the operator expelled
        self.rolls = set()
        self.expeller = None  # kept from restores until all hosts know: a backup cannot hold what came later
        self.written = set()  # key and version of its records since then


class Theft:
    def __init__(self, seed):
        self.world = world = cluster(seed, 6)
        self.random = world.random
        self.honest = world.hosts[:4]
        self.thieves = [Thief(machine) for machine in world.hosts[4 : 5 + seed % 2]]
        if len(self.thieves) == 1:
            self.honest.append(world.hosts[5])
        self.codes = {OPERATORS_KEY: OPERATOR}
        self.backups = {}
        self.tokens = []
        self.later_keys = []  # (thief, a key made by a host that knew of its expulsion)
        self.networks = {}  # id -> creator, of those that must exist in the end
        self.known = {}  # machine number -> the expulsions that it has known since its last restore
        self.trusted_since = {}
        self.done = []
        for host in world.hosts:
            world.write(host)
        self.create_network(self.thieves[0].machine)
        self.addresses = Addressing(world, self.random.choice(world.hosts))
        self.restored = []  # hosts whose addresses are not tested; ownership.py does that
        world.at(HOUSEKEEPING_S, self.keep_house)
        self.wait(1)

    def run(self, steps):
        honest = [
            self.rotate, self.make_token, self.join, self.create_network, self.remove_network,
            self.expel, self.expel,
            self.replace_operator, self.trust_another, self.restart, self.back_up, self.restore,
            self.partition, self.partition, self.attach,
        ]  # fmt: skip
        stolen = [
            self.thief_starts,
            self.thief_starts,
            self.thief_forgets,
            self.thief_reassigns,
            self.thief_forgets_on_two_days,
            self.thief_removes,
            self.thief_commands,
        ]
        self.make_token(self.honest[0])
        for _ in range(steps):
            loose = [thief for thief in self.thieves if thief.expelled]
            if loose and self.random.random() < 0.5:
                step, who = self.random.choice(stolen), self.random.choice(loose)
                self.done.append(f"{step.__name__} {who.machine.n}")
            else:
                step, who = self.random.choice(honest), self.random.choice(self.honest)
                self.done.append(f"{step.__name__} {who.n}")
            step(who)
            self.wait(self.random.choice((0.001, 0.3, 1.5, 4)))
        self.recover()
        self.check_outcome()

    def wait(self, seconds):
        self.world.run(seconds)
        for thief in self.thieves:
            thief.files.append(self.files(thief.machine))
        self.check_always()

    def require(self, holds, what):
        assert holds, f"seed {self.world.seed}: {what}; after: {', '.join(self.done)}"

    # --- what daemons do by themselves ----------------------------------------------------------------------
    def keep_house(self):
        for host in self.world.running():
            if host.node.ring_key_due(self.world.now):
                self.rotate(host)
            since = self.trusted_since.get(host.n, 0.0)
            host.former = expulsion.former_keys_still_needed(
                host.node, CLUSTER, host.former, host.operator, since
            )
            own = host.store.get(Kind.HOST, host.id)
            if own is None or own.body.operator != host.operator:
                self.world.write(host)
            if host in self.honest and host not in self.restored:
                self.addresses.keep_house(host)
        self.world.at(HOUSEKEEPING_S, self.keep_house)

    def files(self, host):
        return Files(host.id, host.secret, [*host.store.snapshot()], host.ring, host.operator, host.former)

    def start(self, host, files, seeds=(0, 1)):
        self.world.crash(host)
        host.id, host.secret, journal, host.ring, host.operator, host.former = files
        host.store = Store(b"cluster secret")
        for item in journal:
            host.store.merge(item)
        self.trusted_since[host.n] = self.world.now
        self.world.boot(host, seeds)

    def fresh(self, token):
        identity = self.random.randbytes(16)
        return Files(identity, identity * 2, [], Keyring((token.key,)), token.operator, token.former)

    def knows(self, host, thief):
        authority = host.node.authority
        return thief.expelled <= authority.expelled.keys() and thief.rolls <= authority.rolls.keys()

    # --- the operator ---------------------------------------------------------------------------------------
    def rotate(self, host):
        if host.node.ring.can_create_key(host.node.authority):
            self.world.rotate(host)
            self.note_key(host)

    def note_key(self, host):
        for thief in self.thieves:
            if (
                thief.expelled
                and host in self.honest
                and thief.expelled <= host.node.authority.expelled.keys()
            ):
                self.later_keys.append((thief, host.node.ring.key))

    def token(self, host, shared):
        key, now_ms = host.node.ring.key, self.world.wall_ms()
        if not shared:
            key = RingKey(self.random.randrange(65536), self.random.randbytes(32))
            once = self.random.random() < 0.3
            self.world.put(
                host, host.node.gate.token(key, once=once, expires_ms=now_ms + 10**7, now_ms=now_ms)
            )
        return Token(key, host.n, host.operator, host.former)

    def make_token(self, host):
        self.tokens.append(self.token(host, shared=self.random.random() < 0.3))
        for thief in self.thieves:
            if not thief.expelled:
                thief.tokens.append(self.tokens[-1])

    def join(self, _):
        if len(self.world.hosts) < MACHINES_MAX:
            token, host = self.random.choice(self.tokens[-2:]), self.world.add(delay_s=10**9)
            self.world.join_side(host, self.world.hosts[token.seed])
            self.start(host, self.fresh(token), [token.seed])
            self.honest.append(host)

    def create_network(self, host):
        id_ = self.random.randbytes(16)
        self.networks[id_] = host
        return self.world.put(
            host, Item(Kind.NETWORK, id_, Version(0, 0, host.id), Network("blue", "overlay", ()))
        )

    def attach(self, host, want=None):
        donors = [each for each in self.honest if each not in self.restored]
        return self.addresses.attach(host, want, donors) if host in donors else None

    def tombstone(self, host):
        live = [*host.store.live(Kind.NETWORK)]
        if live:
            item = self.random.choice(live)
            return Item(
                item.kind, item.id, item.version._replace(counter=1 << 32), Removed("blue"), dead=True
            )
        return None

    def remove_network(self, host):
        if (item := self.tombstone(host)) is not None:
            self.networks.pop(item.id, None)
            self.world.put(host, item)

    def expel(self, host):
        """Expel a thief. The operator reads the list of hosts first, and stops if the host that ran an
        earlier `expel` is missing from it."""
        node = host.node
        thief = next((each for each in self.thieves if not each.expelled), None)
        if (
            thief is None
            or thief.machine.id not in node.swim.members
            or not node.ring.can_create_key(node.authority)
        ):
            return
        staying = {member.id for member in expulsion.members_after_expulsion(node, thief.machine.id)}
        if any(
            each.expelled and not self.knows(host, each) and each.expeller.id not in staying
            for each in self.thieves
        ):
            return
        if host.id not in {each.id for each in self.world.hosts[:6]} or not node.gate.current:
            return
        if self.random.random() < 0.7:  # otherwise all hear of it at once
            self.cut_off(host, thief)
        self.world.expel(host, thief.machine.id, self.codes[host.operator])
        thief.expelled, thief.expeller = {thief.machine.id}, host
        thief.rolls = {node.authority.expelled[thief.machine.id].roll}
        self.note_key(host)
        for id_, creator in [*self.networks.items()]:
            if creator is thief.machine and host.store.get(Kind.NETWORK, id_) is None:
                del self.networks[id_]

    def cut_off(self, host, thief):
        others = [each for each in self.world.hosts if each not in (host, thief.machine)]
        with_host = self.random.sample(others, self.random.randrange(3))
        self.world.split(
            [host, *with_host], [thief.machine, *(each for each in others if each not in with_host)]
        )

    def trust(self, host, key, also=()):
        host.former = expulsion.former_keys_to_keep(
            host.node, CLUSTER, [*host.former, *also, host.operator], key
        )
        host.operator = key
        self.trusted_since[host.n] = self.world.now + HOUSEKEEPING_S
        self.world.write(host)

    def trust_another(self, host):
        """Run `key trust` with any key that was made, or with a wrong one, and often restart afterwards."""
        right = host.operator
        self.trust(host, self.random.choice([*self.codes, self.random.randbytes(32)]))
        if self.random.random() < 0.5:
            self.restart(host)
            self.wait(0.3)
        if host.operator not in self.codes:
            self.trust(host, right)

    def new_operator(self, host):
        code = Ed25519PrivateKey.from_private_bytes(self.random.randbytes(32))
        self.trust(host, code.public_key().public_bytes_raw())
        for item, text in [*expulsion.operator_signed_records(host.node, CLUSTER)]:
            self.world.put(host, expulsion.with_new_signature(item, code.sign(text), self.world.wall_ms()))
        return code

    def replace_operator(self, host):
        code = self.new_operator(host)
        self.codes[host.operator] = code

    # --- faults ---------------------------------------------------------------------------------------------
    def restart(self, host):
        self.start(host, self.files(host))

    def back_up(self, host):
        self.backups[host.n] = self.files(host)

    def restore(self, host):
        for thief in self.thieves:
            if thief.expeller is host:
                return
        if (files := self.backups.get(host.n)) is not None:
            self.known.pop(host.n, None)
            self.restored.append(host)
            self.addresses.stop_containers(host)
            self.networks = {id_: creator for id_, creator in self.networks.items() if creator is not host}
            self.start(host, files._replace(ring=self.random.choice((files.ring, host.ring))))
        elif self.random.random() < 0.5:  # its keyring is lost, and seeded again with the cluster's first key
            self.start(host, self.files(host)._replace(ring=RING))

    def partition(self, _):
        sides = [[], []]
        for host in self.world.hosts:
            self.random.choice(sides).append(host)
        self.world.split(*sides) if self.random.random() < 0.6 else self.world.heal()

    # --- a thief --------------------------------------------------------------------------------------------
    def thief_starts(self, thief):
        """Start with any mixture of its old files, or with none and any token or keyring."""
        one, other, token = (
            self.random.choice(thief.files),
            self.random.choice(thief.files),
            self.random.choice(thief.tokens),
        )
        ring = self.random.choice((other.ring, thief.machine.ring, Keyring((token.key,))))
        files = self.random.choice((one, one._replace(journal=[]), self.fresh(token), self.fresh(token)))
        journal = [item for item in files.journal if item.key != (Kind.FORGOTTEN, files.id)]
        thief.ids.add(files.id)
        self.start(
            thief.machine, files._replace(ring=ring, journal=journal), [each.n for each in self.honest]
        )

    def thief_writes(self, thief, *items):
        """Publish records with this version, or unsigned with an earlier one."""
        machine = thief.machine
        for item in items:
            thief.written.add((item.key, item.version))
            if self.random.random() < 0.3:
                machine.store.merge(item)
            else:
                self.world.put(machine, item)

    def thief_forgets(self, thief, victim=None):
        """Forget a host that has a container. Return the container's index."""
        victim = victim or self.random.choice(self.honest)
        machine, now_ms, index = thief.machine, self.world.wall_ms(), self.attach(victim)
        if (member := machine.node.swim.members.get(victim.id)) is not None:
            record = Item(
                Kind.FORGOTTEN, member.id, Version(0, now_ms, machine.id), Forgotten("h", "thief", now_ms)
            )
            self.thief_writes(thief, record)
            self.world.put(machine, member.item(Rank.LEFT))
        return index

    def thief_reassigns(self, thief):
        """Forget a host that is out of reach, and wait until other hosts ask for its container's address."""
        away = [host for host in self.honest if not self.world.passes(thief.machine, host)]
        index = self.thief_forgets(thief, self.random.choice(away or self.honest))
        self.wait(2 * HOUSEKEEPING_S + 1)
        for host in self.honest:
            self.attach(host, index)

    def thief_forgets_on_two_days(self, thief):
        self.thief_forgets(thief, thief.expeller)
        self.wait(1)
        victim = self.random.choice(self.honest)
        victim.clock_s += DAY_S + 1
        self.restart(victim)
        self.wait(1)
        self.thief_forgets(thief, victim)

    def thief_removes(self, thief):
        if (item := self.tombstone(thief.machine)) is not None:
            self.thief_writes(thief, item)

    def thief_commands(self, thief):
        machine, victim = thief.machine, self.random.choice(self.honest)
        can_make = machine.node.ring.can_create_key(machine.node.authority)
        match self.random.randrange(4):
            case 0 if can_make:
                self.world.rotate(machine)
            case 1:
                thief.tokens.append(self.token(machine, shared=True))
            case 2 if can_make and victim.id in machine.node.swim.members:
                self.world.expel(machine, victim.id, self.new_operator(machine))
            case _:
                version, body = Version(0, 0, machine.id), Network("red", "overlay", ())
                self.thief_writes(thief, Item(Kind.NETWORK, self.random.randbytes(16), version, body))

    # --- the guarantees -------------------------------------------------------------------------------------
    def check_always(self):
        for thief, key in self.later_keys:
            self.require(key not in thief.machine.ring.keys, "1: an expelled host has a later key")
        for host in [*self.honest]:
            expelled, known = host.node.sealer.expelled, self.known.setdefault(host.n, set())
            self.require(known <= expelled, f"3: host {host.n} has dropped an expulsion")
            known |= expelled
            self.require(
                expelled.isdisjoint(each.id for each in self.honest), "2: an honest host is expelled"
            )
            if host.store.get(Kind.FORGOTTEN, host.id) is not None:
                self.require(self.could_not_know(host), f"2: host {host.n} has shut down on a thief's word")
                self.honest.remove(host)
                self.networks = {
                    id_: creator for id_, creator in self.networks.items() if creator is not host
                }
                self.world.crash(host)
        for index in self.addresses.duplicates():
            self.require(self.heir_could_not_know(index), f"2: index {index} is assigned twice")

    def heir_could_not_know(self, index):
        """The documented limit: the heir did not count the expelling host as a member any more."""
        expellers = {thief.expeller.id for thief in self.thieves if thief.expelled}
        return any(
            grant.start <= index < grant.start + grant.size and not expellers <= {heir.id, *counted}
            for heir, grant, counted in self.addresses.takeovers
        )

    def could_not_know(self, host):
        """The documented limit: no honest host that this one knows has heard of the expelling host."""
        record = host.store.get(Kind.FORGOTTEN, host.id)
        authors = [
            each for each in self.thieves if (record.key, record.version) in each.written
        ] or self.thieves
        expellers = [each.expeller.id for each in authors if each.expelled]
        known = [each.node.swim.members for each in self.honest if each.id in host.node.swim.members]
        return any(all(each not in members for members in known) for each in expellers)

    def recover(self):
        """End the faults, and do what `meshctl status` advises until the honest hosts agree."""
        self.done.append("recover")
        self.world.heal()
        for host in self.honest:
            self.trust(host, [*self.codes][-1])
        for _ in range(8):
            for _ in range(10):
                self.wait(2)
                if self.agreed():
                    return
            self.rejoin()
        self.require(self.agreed(), "the honest hosts do not come together")

    def rejoin(self):
        """Run `meshctl join` with a new token on each host that is not with the best informed one."""
        best = max(self.honest, key=lambda host: (len(host.node.authority.rolls), host.node.ring.version))
        theirs = [host.node.ring.version for host in self.honest if host.store.get(Kind.FORGOTTEN, best.id)]
        if any(version > best.node.ring.version for version in theirs):
            self.rotate(best)  # the documented limit of two expulsions on different sides of a partition
        for host in self.honest:
            if host.node.ring.key != best.node.ring.key or not best.node.authority.is_member(host.id):
                token = self.token(best, shared=False)
                self.trust(host, token.operator, token.former)
                host.node.key_exchange.rejoin_with_token(token.key, [best.address], self.world.now)
                self.world.write(host)
        if len({host.store.digest for host in self.honest if host.node.ring.key == best.node.ring.key}) > 1:
            self.replace_operator(best)  # some were signed again with a key that not all have trusted
            for host in self.honest:
                self.trust(host, best.operator)

    def agreed(self):
        ids = {host.id for host in self.honest}
        together = all(
            host.node.gate.current and ids <= {*host.node.swim.alive_and_suspect_ids()}
            for host in self.honest
        )
        return together and len({host.store.digest for host in self.honest}) == 1

    def check_outcome(self):
        self.wait(3)
        for thief in (each for each in self.thieves if each.expelled):
            for host in self.honest:
                self.require(self.knows(host, thief), f"3: the expulsion does not hold on host {host.n}")
                self.require(
                    host.node.ring.key not in thief.machine.ring.keys, "1: a thief has the cluster's key"
                )
                self.require(
                    thief.ids.isdisjoint(host.node.swim.alive_and_suspect_ids()), "1: a thief is a member"
                )
                thiefs = [
                    item for item in host.store.everything() if (item.key, item.version) in thief.written
                ]
                standing = [item for item in thiefs if not item.dead or item.id in self.networks]
                self.require(not standing, f"2: a thief's record stands: {standing}")
        live = {item.id for item in self.honest[0].store.live(Kind.NETWORK)}
        self.require(self.networks.keys() <= live, "2: a network is lost")
