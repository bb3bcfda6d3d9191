"""When the reconciler writes a feature's ruleset."""

import contextlib

import pytest
import trio

from meshd.core.plan.elements import SetSpec
from meshd.core.plan.rulesets import Ruleset
from meshd.errors import KernelError
from tests.support.reconciling import Coming, Rig


@pytest.fixture
async def rig(nursery):
    @contextlib.contextmanager
    def on_attach(id_, endpoint, attachment):
        rig.rules.put(id_, {rig.rules.key("ports", attachment.host_if): b""})
        try:
            yield
        finally:
            if id_ not in rig.world.endpoints:
                rig.rules.put(id_, {})

    rig = Rig()
    rig.rules = Ruleset(
        "test", {"ports": SetSpec("bridge", ("ifname",))}, {"bridge": ""}, on_attach=on_attach
    )
    rig.reconciler.manage(rig.rules)
    rig.tables = rig.kernel.tables["test"]
    await rig.reconciler.start()
    nursery.start_soon(rig.reconciler.run)
    return rig


async def test_an_attach_whose_elements_are_refused_fails_before_its_port_exists(rig):
    new, writes = Coming(rig), len(rig.kernel.log)
    rig.tables.refusal = KernelError("no")
    with pytest.raises(KernelError, match="no"):
        async with new.begin():
            pass
    await rig.reconciler.settled()
    assert (len(rig.kernel.log), rig.tables.elements) == (writes, {})
    rig.tables.refusal = None
    async with new.begin():
        assert [*rig.tables.elements] == [rig.rules.key("ports", new.attachment.host_if)]


async def test_a_refused_write_counts_as_missing_until_a_retry_succeeds(rig):
    rig.tables.refusal = KernelError("no")
    rig.rules.defer_until_next_write(lambda: rig.rules.put("owner", {rig.rules.key("ports", "mh1"): b""}))
    await rig.reconciler.settled()
    assert (rig.rules.error, rig.reconciler.counts()["missing"]) == (rig.tables.refusal, 1)
    rig.tables.refusal = None
    with trio.fail_after(20):
        while rig.reconciler.counts()["missing"]:  # noqa: ASYNC110
            await trio.sleep(0.05)
    await rig.reconciler.settled()
    assert (rig.rules.error, rig.reconciler.counts()["missing"]) == (None, 0)


async def test_a_feature_sees_the_previous_daemons_elements_before_this_host_is_in_sync():
    class Keeping(Ruleset):
        def keep_inherited(self, inherited):
            self.put("kept", dict(inherited))

    rig, rules = Rig(), Keeping("test", {"ports": SetSpec("bridge", ("ifname",))}, {"bridge": ""})
    rig.allowed = False
    rig.reconciler.manage(rules)
    left = rig.kernel.tables["test"].inherited = {rules.key("ports", "mh1"): b""}
    await rig.reconciler.start()
    assert rules.wanted() == left
