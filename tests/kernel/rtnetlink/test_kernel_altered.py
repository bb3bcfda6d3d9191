"""Rows that somebody else changes are put right as the kernel tells of them: no dump of all others, whichever of the
kernel's three tables it is."""

import contextlib

import pytest
import trio
import trio.testing

from meshd.core.plan import names
from meshd.core.plan.desired import desired_kernel_state
from meshd.core.plan.objects import Link
from meshd.system.agent.reconcile import Reconciler
from meshd.system.kernel.namespace import Namespace
from tests.kernel.layout import make_pair
from tests.lab.labtools import long_except
from tests.plan_world import BLUE, MARK, blue_on_two_hosts, id_of
from tests.support.kernel import NoTunnels
from tests.support.reports import reporting

pytestmark = pytest.mark.usefixtures("inline_threads")
BRIDGE, VXLAN, VETH = names.bridge(BLUE), names.vxlan(BLUE), names.veth(id_of("web"))
REMOTE, LOCAL = (names.endpoint_mac(id_of(name)).hex(":") for name in ("db", "web"))
IN_TUNNEL, ON_TUNNEL, ON_PORT = (
    ("fdb", f"{REMOTE} dev {VXLAN} self"),
    ("fdb", f"{REMOTE} dev {VXLAN} master"),
    ("fdb", f"{LOCAL} dev {VETH} master"),
)
NEIGHBOUR = ("neigh", f"10.1.0.66 dev {BRIDGE}")

ALTERED = {
    f"bridge fdb replace {REMOTE} dev {VXLAN} self dst 192.0.2.66": IN_TUNNEL,
    f"bridge fdb append {REMOTE} dev {VXLAN} self dst 192.0.2.66": IN_TUNNEL,
    f"bridge fdb replace {REMOTE} dev {VXLAN} master permanent": ON_TUNNEL,
    f"bridge fdb replace {REMOTE} dev {VETH} master static": ON_TUNNEL,
    f"bridge fdb replace {REMOTE} dev {BRIDGE} self permanent": ON_TUNNEL,
    f"bridge fdb replace {REMOTE} dev foreign0 master static": ON_TUNNEL,
    f"bridge fdb replace {LOCAL} dev {VXLAN} master static": ON_PORT,
    f"bridge fdb replace {LOCAL} dev {VETH} master permanent": ON_PORT,
    f"ip neigh replace 10.1.0.66 lladdr 02:00:00:00:00:66 dev {BRIDGE}": NEIGHBOUR,
    f"ip neigh replace 10.1.0.66 lladdr 02:00:00:00:00:66 dev {BRIDGE} extern_learn": NEIGHBOUR,
    f"ip neigh replace 10.1.0.66 lladdr {REMOTE} dev {BRIDGE} nud noarp": NEIGHBOUR,
    f"ip neigh replace 10.1.0.66 lladdr {REMOTE} dev {BRIDGE} nud stale": NEIGHBOUR,
    f"ip neigh replace 10.1.0.66 lladdr {REMOTE} dev {BRIDGE} nud stale extern_learn": NEIGHBOUR,
    f"ip neigh replace 10.1.0.66 lladdr 02:00:00:00:00:66 dev {BRIDGE} nud reachable": NEIGHBOUR,
}

NOTHING = [
    f"bridge fdb replace {REMOTE} dev {VXLAN} master static",  # as it is
    f"bridge fdb add 02:00:00:00:00:77 dev {VXLAN} master static",  # somebody's own
    f"bridge fdb add 02:00:00:00:00:77 dev {VXLAN} self dst 192.0.2.66",
    "bridge fdb add 02:00:00:00:00:77 dev foreign0 master static",
    f"ip neigh add 10.1.0.99 lladdr 02:00:00:00:00:77 dev {BRIDGE}",
    f"ip neigh add 10.1.0.99 lladdr 02:00:00:00:00:77 dev {BRIDGE} nud reachable",
]


class Running:
    """A reconciler at work in a namespace: how often it read everything, and what it repaired."""

    def __init__(self, netns, namespace):
        self._netns, self._namespace = netns, namespace
        self.world = blue_on_two_hosts()
        self.dumps, self.repaired = 0, []

    def dump(self, mark, firewall):
        self.dumps += 1
        return self._namespace.dump(mark, firewall)

    def __getattr__(self, name):
        return getattr(self._namespace, name)

    @contextlib.asynccontextmanager
    async def started(self):
        link = Link(VETH, "veth", names.ownership_alias(MARK, BLUE, id_of("web")), 1450)
        make_pair(self._namespace, link, "mp0", bytes([2] * 6), 1450)
        self._netns.run("ip", "link", "add", "foreign0", "type", "veth", "peer", "name", "foreign1")
        with self._namespace.watch() as events:
            reconciler = Reconciler(
                self,
                events,
                self.world.view,
                deletions_allowed=lambda: True,
                tunnels=NoTunnels(),
                report=reporting(
                    KernelRepaired=lambda done: self.repaired.extend(dict.fromkeys(op.named for op in done))
                ),
            )
            await reconciler.start()
            assert reconciler.failures() == {}
            self._netns.run("ip", "link", "set", "foreign0", "master", BRIDGE)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(reconciler.run)
                yield
                nursery.cancel_scope.cancel()


def do(netns, line):
    """Run a reconciler, have somebody do ``line``, and return it once there is nothing more to come."""

    async def main(namespace):
        running = Running(netns, namespace)
        async with running.started():
            await quiet()
            netns.run(*line.split())
            await quiet()
        return running

    async def quiet():
        with trio.fail_after(60):
            await trio.testing.wait_all_tasks_blocked(0.3)

    with netns.call(Namespace) as namespace:
        running = netns.call(trio.run, main, namespace)
        found, wanted = netns.call(namespace.dump, MARK).ours, desired_kernel_state(running.world.view())
    assert (found.fdb, found.neigh) == (wanted.fdb, wanted.neigh)
    return running


@pytest.mark.parametrize("line", long_except(ALTERED, *[*ALTERED][::4]))
def test_an_altered_row_is_put_right_at_once_as_a_repair(netns, line):
    running = do(netns, line)
    assert running.repaired == [ALTERED[line]]
    assert running.dumps == 1


@pytest.mark.parametrize("line", long_except(NOTHING, *NOTHING[:2]))
def test_what_is_right_or_somebodys_own_costs_nothing(netns, line):
    running = do(netns, line)
    assert (running.repaired, running.dumps) == ([], 1)
