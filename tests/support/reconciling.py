"""A real Reconciler over the fake kernel."""

import trio
import trio.testing

from meshd.core.plan import names
from meshd.core.plan.changes.rowevents import FdbNeighEvent
from meshd.core.plan.desired import desired_kernel_state
from meshd.core.plan.objects import ForeignChain, NeighKey
from meshd.system.agent.reconcile import Reconciler
from meshd.system.kernel.devices.links import VethPeerSpec
from meshd.system.kernel.netlink.watch import KernelEvent
from tests.fake_kernel import FakeKernel
from tests.plan_world import BLUE, A, blue_on_two_hosts, id_of, ip4
from tests.support.kernel import NoTunnels
from tests.support.reports import reporting

ROW = NeighKey("mo11111111", ip4("10.1.0.66"))
FOREIGN_CHANGE = KernelEvent("neighbour", 7, "mo11111111", gone=True)


class Rig:
    """A reconciler, its world and its kernel, and what it reported."""

    def __init__(self):
        self.world = blue_on_two_hosts()
        self.kernel = FakeKernel()
        self.kernel.plug(names.veth(id_of("web")))
        self.allowed = True
        self.repairs = []
        self.fights = []
        self.forward_chains = []
        self.send_event, events = trio.open_memory_channel(1000)
        self.used = 0.0
        self.reconciler = Reconciler(
            self.kernel,
            events,
            self.world.view,
            deletions_allowed=lambda: self.allowed,
            cpu_time=lambda: self.used,
            tunnels=NoTunnels(),
            report=reporting(
                KernelRepaired=lambda done: self.repairs.append(list(done)),
                ContestedObjectsChanged=lambda objects: self.fights.append(set(objects)),
                ForwardAcceptsChanged=lambda *told: self.forward_chains.append(told),
                AuxiliaryObjectsRepaired=self.repairs.append,
            ),
        )

    def right(self):
        return self.kernel.state == desired_kernel_state(self.world.view())

    def event(self, event=FOREIGN_CHANGE):
        self.send_event.send_nowait(event)


def lose(rig, key):
    """Have somebody delete a row, whose event names it."""
    rows = rig.kernel.state.neigh if isinstance(key, NeighKey) else rig.kernel.state.fdb
    del rows[key]
    rig.event(KernelEvent("neighbour", 7, key.dev, gone=True, row=key, entry=FdbNeighEvent(gone=True)))


class Coming:
    """An endpoint that is being attached here: recorded in the world by ``record`` alone."""

    def __init__(self, rig, name="new", network=BLUE, ip="10.1.0.3"):
        self.rig, self.name, self.network, self.ip = rig, name, network, ip
        self.id = rig.world.endpoint(name, network, A, ip)
        self.endpoint, self.attachment = rig.world.endpoints[self.id], rig.world.attachments[self.id]
        self.forget()

    def forget(self):
        self.rig.world.release(self.name)

    def record(self):
        self.rig.world.endpoints[self.id], self.rig.world.attachments[self.id] = (
            self.endpoint,
            self.attachment,
        )
        self.rig.reconciler.changed(self.network, self.id)

    def begin(self):
        spec = VethPeerSpec(self.attachment.peer_if, self.endpoint.mac, 1450)
        return self.rig.reconciler.attaching(self.id, self.endpoint, self.attachment, spec)

    def wanted(self):
        """What should be there with it."""
        self.rig.world.endpoints[self.id], self.rig.world.attachments[self.id] = (
            self.endpoint,
            self.attachment,
        )
        found = desired_kernel_state(self.rig.world.view())
        self.forget()
        return found


FORWARD_CHAIN = ForeignChain("ip", "filter", "FORWARD")
