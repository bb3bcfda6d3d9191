"""What an operator's bridge may be called."""

import pytest

from meshd.core.plan.host.bridges import check_name
from meshd.errors import BadRequest


@pytest.mark.parametrize(
    "name", ["", "lo", "all", "default", ".", "..", "a/b", "a:b", "a%d", "a b", "a\x07", "ä" * 8, "mv01234567", "mobile"]
)  # fmt: skip
def test_invalid_or_reserved_bridge_name_is_refused(name):
    with pytest.raises(BadRequest):
        check_name(name)


def test_bridge_name_of_fifteen_bytes_is_accepted():
    check_name("b" * 15)
