"""The reconciler writes route sets around the nftables changes, and reports their differences."""

import trio

from meshd.core.plan.elements import SetSpec
from meshd.core.plan.routing import RouteSet, RoutingRule
from meshd.core.plan.rulesets import Ruleset
from meshd.system.kernel.netlink.watch import KernelEvent
from tests.support.reconciling import Rig

OLD, NEW = (RoutingRule(4, table, mark=table, mask=0xFF) for table in (1, 2))


async def started(nursery, *rulesets):
    rig, routes = Rig(), RouteSet(lambda _: True)
    for ruleset in rulesets:
        rig.reconciler.manage(ruleset)
    rig.reconciler.manage_routes(routes)
    routes.put(None, [OLD])
    await rig.reconciler.start()
    nursery.start_soon(rig.reconciler.run)
    await rig.reconciler.settled()
    return rig, routes


async def test_old_and_new_rules_both_exist_while_nftables_changes(nursery):
    marks, meanwhile = Ruleset("marks", {"marks": SetSpec("inet", ("mark",))}, {"inet": ""}), []
    rig, routes = await started(nursery, marks)
    rig.kernel.tables["marks"].change = lambda _: meanwhile.append({*rig.kernel.routing.held})
    marks.put(None, {marks.key("marks", 2): b""})
    routes.put(None, [NEW])
    await rig.reconciler.settled()
    assert (meanwhile, rig.kernel.routing.held) == ([{OLD, NEW}], {NEW})
    await rig.reconciler.clean_up_after_leave()
    assert not rig.kernel.routing.held


async def test_differences_are_shown_then_repaired_and_counted(nursery):
    rig, _ = await started(nursery)
    rig.kernel.routing.held = {NEW}
    found = await rig.reconciler.diff()
    assert [each.what for each in found["missing"]] == ["fwmark 0x1/0xff lookup 1 (IPv4)"]
    assert [each.what for each in found["stale"]] == ["fwmark 0x2/0xff lookup 2 (IPv4)"]
    rig.event(KernelEvent("route"))
    with trio.fail_after(20):
        while not rig.repairs:  # noqa: ASYNC110
            await trio.sleep(0.01)
    assert (rig.kernel.routing.held, rig.repairs) == ({OLD}, [[OLD.named, NEW.named]])
