"""These tests cause faults, follow the advice that `meshctl` prints, and see traffic flow again."""

from contextlib import ExitStack

import pytest

from tests.support.advice import Operator


@pytest.fixture
def operator(tmp_path):
    with ExitStack() as stack:
        yield Operator(tmp_path, stack)
