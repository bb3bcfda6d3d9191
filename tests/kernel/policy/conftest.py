import contextlib

import pytest

from tests.support.policy_bridge import Site


@pytest.fixture
def site(make_netns, tmp_path):
    with contextlib.ExitStack() as stack:
        yield Site(make_netns, stack, tmp_path)
