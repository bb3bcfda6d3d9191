"""Validation of endpoint labels, and their cost in memory."""

import pytest

from meshd.core.state import labels
from meshd.core.wire.codec import decode_item, encode_item
from meshd.errors import BadRequest
from tests.unit.golden.material import ITEMS


def test_labels_are_deduplicated_and_match_only_whole_values():
    found = labels.parse(["tier=", "example.com/app=web", "tier="])
    assert labels.to_mapping(found) == {"example.com/app": "web", "tier": ""}
    assert labels.matches_selector(found, ["tier=", "example.com/app=web"])
    assert not labels.matches_selector(found, ["tier=", "example.com/app=we"])


@pytest.mark.parametrize(
    ("texts", "message"),
    [
        (["app"], "KEY=VALUE"),
        (["=web"], "invalid key"),
        (["äpp=web"], "invalid key"),
        (["app=a,b"], "invalid value"),
        (["app=web\n"], "invalid value"),
        (["app=a", "app=b"], "twice"),
        (["app=" + "x" * 252], "limit is 255"),
        ([f"k{n}=" for n in range(33)], "limit is 32"),
        ([f"k{n}=" + "x" * 250 for n in range(9)], "limit is 2048"),
    ],
)
def test_invalid_labels_are_refused(texts, message):
    with pytest.raises(BadRequest, match=message):
        labels.parse(texts)


def test_replicas_share_their_labels_in_memory():
    encoded = encode_item(ITEMS["endpoint-labels"])
    assert decode_item(encoded).body.labels is decode_item(encoded).body.labels
