"""A kernel in memory for unit tests of the plan and the reconciler: strict about order (nothing can be put on or
point to what is not there) and about what the kernel throws away by itself. The real one is in tests/kernel and in
the lab; this file is written from kernel behaviour, independent of meshd.core.plan.changes.set_operations."""

import copy
import errno

import msgspec

from meshd.core.plan.changes import ops
from meshd.core.plan.objects import KernelDump, KernelObjects, Link
from meshd.errors import KernelError
from meshd.system.kernel.firewall.foreign import ForeignTablesSnapshot


class FakeTables:
    """The tables of one feature's ruleset: ``elements`` is their content, and ``refusal`` fails each write."""

    def __init__(self):
        self.elements, self.inherited, self.refusal = {}, {}, None

    def change(self, changes):
        self.elements = {key: data for key, data in (self.elements | changes).items() if data is not None}
        self.repair()

    def repair(self, deletions=False):
        if self.refusal:
            raise self.refusal
        return []

    def remove(self):
        self.elements = {}

    def findings(self, error):
        return [], []

    def held(self):
        return dict(self.elements)

    def counters(self, name):
        return {}


class FakeOpenings:
    """``wanted`` is the latest wish for forward chains. The next call of ``ensure`` reports the ``edits``."""

    def __init__(self):
        self.wanted, self.edits, self.blocked = None, [], {"forward": {}}

    def ensure(self, hook, *, wanted):
        self.wanted, edits, self.edits = wanted, self.edits, []
        return edits

    def firewalls(self):
        return ForeignTablesSnapshot(None, generation=None)

    def repair_queries(self):
        pass

    def unfiltered_bridges(self):
        return set()

    def findings(self):
        return [], []


class FakeTransit:
    """``switches`` holds the value of the forwarding switch, by IP version."""

    def __init__(self):
        self.switches, self.limited = {4: 1, 6: 1}, set()

    def enable(self, version):
        self.switches[version] = self.switches[version] or 2
        self.repair()

    def disable(self, version):
        self.switches[version] = 0
        self.repair()

    def is_outdated(self):
        return self.limited != {version for version, value in self.switches.items() if value == 2}

    def repair(self, internal=None):
        self.limited = {version for version, value in self.switches.items() if value == 2}
        return []

    def findings(self):
        return [], []

    def remove(self):
        self.limited = set()


class FakeBarrier:
    in_use = False
    missing = 0

    def __init__(self):
        self.inherited, self.refused = set(), {}

    def guard_networks(self, have):
        pass

    def lift(self, changes, links):
        pass

    def extend(self, links, changed, *, has_rules):
        pass

    def expendable(self, *, keep_pods):
        return self.inherited

    def repair(self, links, *, has_rules, deletions, keep_pods):
        return []

    def findings(self, links):
        return [], []


class FakeRouting:
    """Holds routing rules. It has no devices, so it is given no routes."""

    def __init__(self):
        self.held = set()

    def rules(self):
        return [*self.held]

    def tables_in_use(self):
        return set()

    def devices(self, names):
        return {}

    def routes(self, tables, devices):
        return []

    def unreachable_routes(self):
        return []

    def add(self, entries, devices):
        self.held.update(entries)
        return {}

    def delete(self, entries, devices):
        self.held.difference_update(entries)
        return {}


class FakeKernel:
    """``state`` is the namespace; ``log`` what was applied, call by call; ``refuse`` maps ops to errors."""

    def __init__(self, state=None):
        self.state = state or KernelObjects()
        self.log = []
        self.tables = {}
        self.dumps = 0
        self.refuse = {}
        self.foreign = []
        self.devices = {}
        self.openings, self.transit = FakeOpenings(), FakeTransit()
        self.barrier, self.routing = FakeBarrier(), FakeRouting()

    def has_other_cluster(self):
        return False

    def can_drop_incoming(self):
        return False

    def diversions(self, ips):
        return {}

    def prune_rules(self):
        pass

    def follow_tables(self):
        pass

    def tables_of(self, ruleset):
        return self.tables.setdefault(ruleset.name, FakeTables())

    def read_ahead(self):
        pass

    def dump(self, cluster_mark, firewall="", expected=()):
        self.dumps += 1
        return KernelDump(copy.deepcopy(self.state), list(self.foreign), dict(self.devices))

    def apply(self, todo, peers=None):
        self.log.append(list(todo))
        peers = peers or {}
        failures = []
        for op in ops.expand_batch_ops(todo):
            try:
                if op in self.refuse:
                    raise self.refuse[op]
                if isinstance(op, ops.PutLink) and op.link.name in peers.keys() - self.state.links.keys():
                    self.plug(op.link.name)
                self._do(op)
            except KernelError as error:
                failures.append((op, error))
        return failures

    def plug(self, name, alias="", mtu=1500):
        """Make a veth's host end, as attach does."""
        self.state.links[name] = Link(name, "veth", alias, mtu, up=False)

    def rename(self, old, new):
        """Give a device another name, as anybody may."""
        s = self.state
        self._need(old)
        if new in s.links:
            raise refused(errno.EEXIST)

        def called(value):
            changed = {
                field: new for field in ("dev", "name", "master") if getattr(value, field, None) == old
            }
            return msgspec.structs.replace(value, **changed)

        s.links = {link.name: link for link in map(called, s.links.values())}
        s.addrs = dict.fromkeys(map(called, s.addrs))
        s.fdb = {called(key): target for key, target in s.fdb.items()}
        s.neigh = {called(key): mac for key, mac in s.neigh.items()}

    def _do(self, op):
        s = self.state
        match op:
            case ops.RemakeLink(link):
                assert link.kind != "veth"
                self._unplug(link.name)
                s.links[link.name] = link
            case ops.PutLink(link):
                have = s.links.get(link.name)
                if link.master is not None:
                    self._need(link.master)
                if have is None:
                    if link.kind == "veth" and not (link.peer and link.master):
                        raise refused(errno.ENODEV)
                    if link.peer:
                        s.links[link.peer] = Link(
                            link.peer, "veth", link.alias, link.mtu, up=False, peer=link.name
                        )
                elif _fixed(have) != _fixed(link):
                    raise refused(errno.EEXIST)
                else:
                    if have.master != link.master:
                        self._leave_bridge({link.name})
                    if have.mac != link.mac and link.mac is not None:
                        s.neigh = {key: mac for key, mac in s.neigh.items() if key.dev != link.name}
                    if link.mac is None:
                        link = msgspec.structs.replace(link, mac=have.mac)
                s.links[link.name] = link
            case ops.RenameLink(old, new):
                self.rename(old, new)
            case ops.DelLink(name):
                link = s.links.get(name)
                if link is not None:  # else it went with its other end
                    self._unplug(name)
                    if link.peer in s.links:
                        self._unplug(link.peer)
            case ops.PutAddr(addr):
                self._need(addr.dev)
                s.addrs[addr] = None
            case ops.DelAddr(addr):
                del s.addrs[addr]
            case ops.PutRoute(route):
                self._need(route.dev)
                if not any(addr.ip == route.source for addr in s.addrs):
                    raise refused(errno.EINVAL)
                s.routes[route] = None
            case ops.DelRoute(route):
                del s.routes[route]
            case ops.PutFdb(key, target):
                self._need(key.dev)
                if key.where == "master" and s.links[key.dev].master is None:
                    raise refused(errno.EINVAL)
                have = s.fdb.get(key)
                if isinstance(op, ops.RetargetFdb) and (have is None or have.dst is None):
                    raise refused(errno.ENOENT)
                s.fdb[key] = target
            case ops.DelFdb(key):
                del s.fdb[key]
            case ops.PutNeigh(key, mac):
                self._need(key.dev)
                s.neigh[key] = mac
            case ops.DelNeigh(key):
                del s.neigh[key]
            case ops.SetFirewall(text, elements):
                s.firewall, s.elements = text, dict(elements)
            case ops.PutElement(element, data):
                if not s.firewall:
                    raise refused(errno.ENOENT)
                s.elements[element] = data
            case ops.DelElement(element):
                del s.elements[element]

    def _need(self, dev):
        if dev not in self.state.links:
            raise refused(errno.ENODEV)

    def _leave_bridge(self, names):
        s = self.state
        s.fdb = {k: t for k, t in s.fdb.items() if not (k.where == "master" and k.dev in names)}

    def _unplug(self, name):
        s = self.state
        del s.links[name]
        ports = {link.name for link in s.links.values() if link.master == name}
        self._leave_bridge(ports)
        for port in ports:
            s.links[port] = msgspec.structs.replace(s.links[port], master=None)
        s.addrs = {addr: None for addr in s.addrs if addr.dev != name}
        s.routes = {route: None for route in s.routes if route.dev != name}
        s.fdb = {key: target for key, target in s.fdb.items() if key.dev != name}
        s.neigh = {key: mac for key, mac in s.neigh.items() if key.dev != name}


def refused(number):
    return KernelError("the kernel refused", errno=number, words=errno.errorcode[number])


def _fixed(link):
    """What no device changes while it lives; a vxlan device's own address may, within its family."""
    vxlan = link.vxlan
    return link.kind, link.parent, link.mode, vxlan and (vxlan.vni, vxlan.port, len(vxlan.local))
