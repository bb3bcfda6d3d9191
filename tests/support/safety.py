"""Marks the checks of safety promises, whose failures are never retried (tests/retries.py)."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest


class BrokenPromiseError(AssertionError):
    """A check of a safety promise failed."""


@contextmanager
def promise(what: str) -> Iterator[None]:
    """Raise BrokenPromiseError if the block fails. ``what`` states the promise.

    Use it where a test checks that no forbidden or clear-text packet arrives, or that no address is given twice.
    Keep the block to that check: a busy machine can delay an allowed packet, but cannot make a forbidden one arrive.
    """
    try:
        yield
    except (Exception, pytest.fail.Exception) as error:
        raise BrokenPromiseError(f"{what}: {error}") from error
