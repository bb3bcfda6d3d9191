"""Runs daemons in virtual time, and lets simulated hosts share the results of public-key operations."""

from functools import cache, partial
from random import Random

import pytest
import trio
from trio.testing import MockClock

from meshd.core.node import authority, ringkeys
from meshd.core.wire import hostkeys, proofs
from meshd.system.agent import housekeeping
from tests.support.daemons import Lan


@pytest.fixture(autouse=True)
def _cached_cryptography(monkeypatch):
    """Compute each signature check and pairwise key once. Both are pure, and took a fifth of the time."""
    signed = cache(hostkeys.verify_signature)
    monkeypatch.setattr(proofs, "verify_signature", signed)
    monkeypatch.setattr(authority, "verify_signature", signed)
    monkeypatch.setattr(ringkeys, "derive_pairwise_key", cache(hostkeys.derive_pairwise_key))


@pytest.fixture
def simulate(seed, monkeypatch, inline_threads):
    """Return a function that runs ``scenario(lan)`` in virtual time, in an order that depends only on the seed."""

    async def run_inline(function, *args, **_):  # virtual time does not wait for a thread
        return function(*args)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_inline)
    monkeypatch.setattr(trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING", True)
    monkeypatch.setattr(trio._core._run, "_r", Random(seed))
    monkeypatch.setattr(housekeeping, "REST", 0)

    async def main(scenario):
        async with trio.open_nursery() as nursery:
            await scenario(Lan(nursery, Random(seed)))
            nursery.cancel_scope.cancel()

    return partial(trio.run, main, clock=MockClock(autojump_threshold=0))
