"""When the reconciler turns on forwarding and opens other firewalls."""

import pytest
import trio
from msgspec.structs import replace

from meshd.core.plan.changes.flapping import FIGHT_REPAIRS_PER_MIN
from meshd.errors import KernelError
from meshd.system.kernel.firewall.accept_rules import AcceptRuleChange
from meshd.system.kernel.netlink.watch import KernelEvent
from tests.plan_world import BRIDGE, LAN
from tests.support.reconciling import FORWARD_CHAIN, Rig

pytestmark = pytest.mark.usefixtures("inline_threads")

OTHER_FIREWALL = KernelEvent("other firewall")


@pytest.fixture
def rig():
    rig = Rig()
    rig.kernel.transit.switches = {4: 0, 6: 0}
    return rig


async def start(rig, nursery, **settings):
    view = rig.world.view
    rig.reconciler._view = lambda: replace(view(), **settings)
    await rig.reconciler.start()
    nursery.start_soon(rig.reconciler.run)
    await trio.sleep(1)


async def test_only_the_ip_versions_in_use_are_forwarded(rig, nursery, autojump_clock):
    await start(rig, nursery)
    assert (rig.kernel.transit.switches, rig.kernel.openings.wanted) == ({4: 2, 6: 0}, True)


async def test_a_host_without_endpoints_is_left_alone(rig, nursery, autojump_clock):
    rig.world.release("web")
    rig.kernel.state.links.clear()
    await start(rig, nursery)
    assert (rig.kernel.transit.switches, rig.kernel.openings.wanted) == ({4: 0, 6: 0}, False)


async def test_a_daemon_that_exits_keeps_forwarding_only_for_endpoints(rig, nursery, autojump_clock):
    await start(rig, nursery)
    await rig.reconciler.release_forwarding()
    assert rig.kernel.transit.limited
    rig.world.release("web")
    rig.reconciler.changed()
    await rig.reconciler.settled()
    await rig.reconciler.release_forwarding()
    assert not rig.kernel.transit.limited


async def test_forwarding_ends_with_the_last_network_and_returns_with_the_next(rig, nursery, autojump_clock):
    async def switch():
        rig.reconciler.changed()
        await rig.reconciler.settled()
        return rig.kernel.transit.switches[4]

    await start(rig, nursery)
    networks = dict(rig.world.networks)
    rig.world.networks.clear()
    assert await switch() == 2  # a container still runs on the network whose record is missing
    rig.world.networks.update(networks)
    rig.world.release("web")
    assert await switch() == 2
    rig.world.networks.clear()
    assert await switch() == 0
    rig.world.networks[LAN] = BRIDGE
    assert await switch() == 2


async def test_the_settings_keep_meshd_out(rig, nursery, autojump_clock):
    await start(rig, nursery, open_forward=False, enable_forwarding=False)
    assert (rig.kernel.transit.switches, rig.kernel.openings.wanted) == ({4: 0, 6: 0}, False)


@pytest.mark.parametrize("value", [0, 1])
async def test_a_switch_that_somebody_else_sets_is_theirs_without_any_event(
    rig, nursery, autojump_clock, value
):
    await start(rig, nursery)
    rig.kernel.transit.switches[4] = value
    await trio.sleep(2)
    assert not rig.kernel.transit.limited
    await trio.sleep(60)
    assert rig.kernel.transit.switches[4] == value


async def test_another_firewalls_changes_need_no_comparison_and_are_no_fight(rig, nursery, autojump_clock):
    await start(rig, nursery)
    dumps = rig.kernel.dumps
    for kind in ("added", "removed") * FIGHT_REPAIRS_PER_MIN:
        rig.kernel.openings.edits = [AcceptRuleChange(FORWARD_CHAIN, kind)]
        rig.event(OTHER_FIREWALL)
        await trio.sleep(1)
        assert rig.forward_chains.pop() == (FORWARD_CHAIN, kind == "added")
    assert (rig.repairs, rig.fights, rig.kernel.dumps) == ([], [], dumps)


async def test_a_chain_that_cannot_be_opened_counts_as_missing_until_it_can(rig, nursery, autojump_clock):
    rig.kernel.openings.blocked["forward"] = {FORWARD_CHAIN: KernelError("locked")}
    await start(rig, nursery)
    assert rig.reconciler.counts()["missing"] == len(rig.reconciler.blocked()) == 1
    rig.kernel.openings.blocked["forward"] = {}
    await trio.sleep(5)
    assert rig.reconciler.counts()["missing"] == len(rig.reconciler.blocked()) == 0
