"""The elements that a feature wants, and the changes that follow from them."""

import pytest

from meshd.core.plan.elements import SetSpec
from meshd.core.plan.rulesets import Ruleset


@pytest.fixture
def rules():
    return Ruleset("test", {"who": SetSpec("inet", ("ipv4_addr",), ("mark",))}, {"inet": ""})


def test_shared_set_element_has_the_latest_value_until_its_last_owner_leaves(rules):
    key, old, new = rules.key("who", bytes(4)), rules.value("who", 1), rules.value("who", 2)
    steps = [("a", {key: old}), ("b", {key: new}), ("a", {key: old}), ("b", {}), ("a", {})]
    changes = [rules.put(*step) or rules.take_changes() for step in steps]
    assert changes == [{key: old}, {key: new}, {}, {key: old}, {key: None}]
    assert (rules.revision, rules.wanted()) == (4, {})


def test_set_key_field_of_the_wrong_size_is_refused(rules):
    with pytest.raises(ValueError, match="ipv4_addr"):
        rules.key("who", bytes(16))
