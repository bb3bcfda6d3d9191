"""The alarm about resolvers that answer nothing."""

from types import SimpleNamespace

import pytest
import trio

from meshd.features.dns import outage
from tests.support.world import World

IDLE = "." * int(outage.IDLE_S / outage.PERIOD_S)


# One character for each period. ".": no queries. "a": answers. "x": the resolvers are dead. "d": the queries get
# no answer, but meshd's own does, as with one broken domain or a resolver that the host no longer uses.
@pytest.mark.parametrize(
    ("periods", "servers", "alarm", "checks"),
    [
        pytest.param("...aaa...", 1, False, 0, id="well"),
        pytest.param("x.....", 1, False, 0, id="one lost query"),
        pytest.param("xxaxxa", 1, False, 2, id="short outages"),
        pytest.param("dddddd", 1, False, 3, id="one domain"),
        pytest.param("axxx", 1, True, 2, id="dead"),
        pytest.param("x..x..x...", 1, True, 2, id="few queries"),
        pytest.param("xxxa", 1, False, 2, id="answers return"),
        pytest.param("xxxd", 1, False, 3, id="only the resolvers return"),
        pytest.param(f"xxx{IDLE}.", 1, False, 2, id="queries stop"),
        pytest.param("xxxx", 0, False, 0, id="no resolvers"),
    ],
)
async def test_the_alarm_needs_lasting_evidence(
    autojump_clock, nursery, monkeypatch, periods, servers, alarm, checks
):
    (host,), relay, checked = World(1).hosts, SimpleNamespace(), []

    async def any_answers(_):
        checked.append(period)
        return period == "d"

    monkeypatch.setattr(outage, "any_server_answers", any_answers)
    nursery.start_soon(outage.watch_resolver_outage, host, relay, lambda: ["192.0.2.53"] * servers)
    await trio.sleep(outage.PERIOD_S / 2)
    for period in periods:
        relay.asked, relay.answered = period != ".", period == "a"
        await trio.sleep(outage.PERIOD_S)
    assert (host.alarms.is_active(outage.ALARM), len(checked)) == (alarm, checks)
