"""Another program's large nftables transaction, such as the loading of a saved ruleset."""

import trio

from meshd.system.kernel.netlink.own_events import OwnEvents
from meshd.system.kernel.netlink.watch import EVENTS_PER_READ, KernelEventStream

ELEMENTS = 20 * EVENTS_PER_READ


class StepCounter(trio.abc.Instrument):
    steps = 0

    def before_task_step(self, task):
        self.steps += task.name.endswith("read_events")


async def read_events(stream):
    for _ in range(ELEMENTS):
        await anext(stream)


def test_reader_yields_between_the_events_of_many_set_elements(netns):
    counter = StepCounter()
    with netns.call(KernelEventStream, OwnEvents()) as stream:
        elements = set(range(ELEMENTS))
        netns.run("nft", f"table inet meshd {{ set ports {{ type inet_service; elements = {elements}; }}; }}")
        netns.call(lambda: trio.run(read_events, stream, instruments=[counter]))
    assert counter.steps >= 10
