"""Lets the simulated hosts share the results of public-key operations."""

from functools import cache

import pytest

from meshd.core.node import authority, ringkeys
from meshd.core.wire import hostkeys, proofs


@pytest.fixture(autouse=True)
def _cached_cryptography(monkeypatch):
    """Compute each signature check and pairwise key once. Both are pure, and took a fifth of the time."""
    signed = cache(hostkeys.verify_signature)
    monkeypatch.setattr(proofs, "verify_signature", signed)
    monkeypatch.setattr(authority, "verify_signature", signed)
    monkeypatch.setattr(ringkeys, "derive_pairwise_key", cache(hostkeys.derive_pairwise_key))
