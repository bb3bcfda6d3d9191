"""A cluster of daemons in memory outlives several generations of hosts (tests/support/years.py)."""

import itertools
from random import Random

from machines import Machine
from world import size

from tests.support.years import Years


def test_cluster_works_as_configured_after_each_generation_of_hosts(seed, simulate):
    async def scenario(lan):
        numbers = itertools.count(1)
        await Years(Random(seed), lambda: Machine(lan, next(numbers))).live(size(3, soak=6))

    simulate(scenario)
