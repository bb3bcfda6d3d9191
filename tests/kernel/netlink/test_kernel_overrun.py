"""Events lost for real: a small buffer and bursts that nobody reads in time. The reconciler looks again, once a second
at most, and what was deleted in the burst comes back."""

import itertools

import pytest
import trio

from meshd.core.plan import names
from meshd.core.plan.desired import desired_kernel_state
from meshd.core.plan.objects import Link
from meshd.system.agent.reconcile import Reconciler
from meshd.system.agent.reconcile.schedule import DUMP_AGAIN_S
from meshd.system.kernel.namespace import Namespace
from meshd.system.kernel.netlink.watch import EventBufferOverrun, KernelEventStream
from tests.kernel.layout import make_pair
from tests.plan_world import BLUE, MARK, blue_on_two_hosts, id_of
from tests.support.kernel import NoTunnels
from tests.support.reports import reporting

pytestmark = pytest.mark.usefixtures("inline_threads")
VXLAN = names.vxlan(BLUE)
BURSTS = 4


class Counting:
    """A namespace that notes when it is read."""

    def __init__(self, namespace):
        self._namespace = namespace
        self.dumped = []

    def dump(self, mark, firewall):
        self.dumped.append(trio.current_time())
        return self._namespace.dump(mark, firewall)

    def __getattr__(self, name):
        return getattr(self._namespace, name)


class Tee:
    """A watch's events, with what was lost counted."""

    def __init__(self, watch):
        self._watch = watch
        self.overruns = 0

    def __aiter__(self):
        return self

    async def __anext__(self):
        event = await anext(self._watch)
        self.overruns += event == EventBufferOverrun()
        return event


@pytest.mark.long
def test_bursts_that_overrun_the_buffer_cost_one_dump_a_second_and_nothing_stays_lost(netns):
    world = blue_on_two_hosts()
    veth = names.veth(id_of("web"))
    rows = [f"02:0a:00:00:{n // 256:02x}:{n % 256:02x} dev {VXLAN} self" for n in range(2000)]
    burst = "".join(f"fdb {verb} {row} dst 192.0.2.9\n" for verb in ("add", "del") for row in rows)
    lost = names.endpoint_mac(id_of("db")).hex(":")

    def there():
        told = netns.run("bridge", "fdb", "show", "dev", VXLAN).stdout.splitlines()
        return any(line.startswith(lost) and "self" in line for line in told)

    async def main(namespace):
        counting = Counting(namespace)
        make_pair(
            namespace,
            Link(veth, "veth", names.ownership_alias(MARK, BLUE, id_of("web")), 1450),
            "mp0",
            bytes([2] * 6),
            1450,
        )
        with KernelEventStream(namespace._own_events, receive_bytes=1 << 16) as watch:
            events = Tee(watch)
            reconciler = Reconciler(
                counting,
                events,
                world.view,
                deletions_allowed=lambda: True,
                tunnels=NoTunnels(),
                report=reporting(),
            )
            await reconciler.start()
            assert reconciler.failures() == {}
            async with trio.open_nursery() as nursery:
                nursery.start_soon(reconciler.run)
                for _ in range(BURSTS):
                    netns.run("bridge", "-batch", "-", input=burst)  # while nobody reads
                    netns.run("bridge", "fdb", "del", lost, "dev", VXLAN, "self")
                    with trio.fail_after(60):
                        while not there():  # noqa: ASYNC110
                            await trio.sleep(0.05)
                nursery.cancel_scope.cancel()
        return counting.dumped, events.overruns

    with netns.call(Namespace) as namespace:
        dumped, overruns = netns.call(trio.run, main, namespace)
        assert netns.call(namespace.dump, MARK).ours.fdb == desired_kernel_state(world.view()).fdb
    assert overruns >= BURSTS
    gaps = [later - earlier for earlier, later in itertools.pairwise(dumped)]
    assert min(gaps) >= 0.9 * DUMP_AGAIN_S  # seen a little after each was decided on
