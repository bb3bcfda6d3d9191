"""A fake kernel and reconciler for hosts in memory: veth pairs are entries in a dict."""

from contextlib import asynccontextmanager, contextmanager

import msgspec
import trio

from meshd.core.plan.changes.ops import PutLink
from meshd.core.plan.host.bridges import DeviceConfiguration, Nic
from meshd.core.plan.host.forwarding import ForwardingSettings
from meshd.core.plan.objects import Link
from meshd.core.state import kubeservices
from meshd.errors import KernelError
from meshd.system.kernel.firewall.foreign import ForeignTablesSnapshot

REFUSED_BY_KERNEL = KernelError("device mh", errno=95, words="operation not supported")


class FakeBridging:
    """Devices by name, what the host has on each, and which moves were asked for."""

    def __init__(self):
        self.nics = {}
        self.on = {}
        self.moves = []
        self.refuse = None
        self.kept_back = []
        self.uppers = {}  # by ifindex

    def nic(self, name):
        return self.nics.get(name, Nic(name, missing=True))

    read_nic_basics = nic

    def macvlans_and_ipvlans(self, index):
        return self.uppers.get(index, [])

    def dependent(self, index):
        return next(iter(self.macvlans_and_ipvlans(index)), None)

    def device_configuration(self, index):
        return self.on.get(index, DeviceConfiguration())

    def join(self, move):
        self.moves.append(("join", move))
        if self.refuse:
            raise self.refuse
        self._master(move, move.bridge)

    def leave(self, move):
        self.moves.append(("leave", move))
        if self.refuse:
            raise self.refuse
        self._master(move, "")
        return self.kept_back

    def _master(self, move, master):
        nic = self.nics[move.nic]
        self.nics[move.nic] = msgspec.structs.replace(
            nic, master=master, master_kind="bridge" if master else ""
        )
        if move.bridge in self.nics:
            bridge = self.nics[move.bridge]
            ports = tuple(name for name, one in self.nics.items() if one.master == move.bridge)
            self.nics[move.bridge] = msgspec.structs.replace(bridge, ports=ports, mac=move.mac)


class NoFirewall:
    def closed_forward_chains(self):
        return {}

    def firewalls(self):
        return ForeignTablesSnapshot(None, generation=None)


class NoTaps:
    def index_of(self, name):
        return 0


class FakeKernel:
    taps = NoTaps()

    def __init__(self, being_made):
        self.bridging = FakeBridging()
        self.openings = NoFirewall()
        self.being_made = being_made
        self.links = {}
        self.moved = set()  # peers that are in a namespace by now
        self.down = set()  # links that have lost their carrier
        self.fail_create = None
        self.fail_delete = None
        self.vxlans = []
        self.host_routes = []
        self.default_hops = []
        self.sockets = []
        self.elsewhere = []
        self.addresses = {bytes((192, 0, 2, 1))}
        self.looked, self.slow = [], 0  # how often a port is looked at before it passes frames

    def passes(self, port, bridge):
        self.looked.append((port, bridge))
        return len(self.looked) > self.slow

    def forget_connections(self, changed):
        pass

    def forget_udp_flows(self, ports, is_stale):
        pass

    def redirected_tcp(self, ips):
        return []

    def lost_carrier(self, ports):
        return {port: port in self.down for port in ports if port in self.links}

    def vxlan_source_ports(self, name):
        return range(0)

    def foreign_vxlans(self, cluster_mark):
        return self.vxlans

    def routes(self, cluster_mark):
        return list(self.host_routes)

    def diversions(self, ips):
        return {}

    def default_routes(self):
        return list(self.default_hops)

    def published_elsewhere(self):
        return list(self.elsewhere)

    def can_drop_incoming(self):
        return False

    def public_interfaces(self):
        return frozenset()

    def listeners(self):
        return list(self.sockets)

    def forwarding(self):
        return ForwardingSettings(v4=True, v6=True)

    def far_end(self, device):
        return None

    def lacking(self):
        return {"ipvlan": "ipvlan networks"}

    def ruleset(self):
        return "table inet meshd {}\n"

    def local_addresses(self):
        return set(self.addresses)

    def plug(self, name, spec):
        assert name not in self.links
        self.links[name] = spec
        if spec.pid:
            self.moved.add(spec.peer)

    def ends_at(self, pid, ifname, cluster_mark):
        return [name for name, spec in self.links.items() if (spec.pid, spec.peer) == (pid, ifname)]

    def kube_proxy(self, source, destination, protocol, port):
        return kubeservices.KubeProxyForwarding()

    def own_links(self, mark):
        return dict(self.links)

    def links_exist(self, names):
        there = {end for link, spec in self.links.items() for end in (link, spec.peer)}
        return (there - self.moved) & set(names)

    def ended(self, ends):
        return {name for name in ends if name not in self.links}

    def delete_link(self, name):
        if self.fail_delete:
            raise self.fail_delete
        self.links.pop(name, None)


class NoTunnels:
    """Stands in for Tunnels on a host without encrypted networks."""

    trouble, by, unanswered, barrier_fault = None, "", frozenset(), ""

    def wanted(self, coming):
        return None

    def ensure(self, want, *, deletions, look=False):
        return []

    def drop(self, want, *, deletions):
        pass


class FakeReconciler:
    filters_ports = False

    def __init__(self, cluster):
        self.cluster = cluster
        self.told = []
        self.refused = {}
        self.found = {"missing": [], "stale": [], "foreign": []}
        self.settles = 0
        self.being_made = set()
        self.lost = {}
        self.trouble, self.tunnels = None, NoTunnels()

    def rulesets(self):
        return []

    def unusable_nft(self):
        return None

    def refused_filters(self):
        return {}

    def changed(self, network_id=None, endpoint_id=None):
        self.told.append((network_id, endpoint_id))

    async def settled(self):
        self.settles += 1
        await trio.lowlevel.checkpoint()

    async def in_kernel_thread(self, function, *args):
        await trio.lowlevel.checkpoint()
        return function(*args)

    @asynccontextmanager
    async def attaching(self, id_, endpoint, attachment, spec):
        name, kernel = attachment.host_if, self.cluster.kernel
        refused = PutLink(Link(name, "veth", "", spec.mtu))
        self.told.append((endpoint.network, id_))
        try:
            with self.protecting(name):
                await self.settled()
                if kernel.fail_create:
                    self.refused[refused] = kernel.fail_create
                else:
                    kernel.plug(name, spec)
                yield
        finally:
            self.refused.pop(refused, None)
            if self.cluster.endpoints.get(id_) != endpoint:
                kernel.links.pop(name, None)

    @contextmanager
    def protecting(self, link):
        self.being_made.add(link)
        try:
            yield
        finally:
            self.being_made.discard(link)

    def manage_routes(self, routes):
        pass

    def manage(self, ruleset):
        pass

    def failures(self):
        return dict(self.refused)

    def blocked(self):
        return {}

    async def diff(self):
        return self.found

    def missing(self):
        links = self.cluster.kernel.links
        return {id_ for id_, each in self.cluster.attachments.items() if each.host_if not in links}

    def orphans(self):
        return self.lost

    def counts(self):
        return {"missing": len(self.found["missing"]), "stale": len(self.found["stale"])}
