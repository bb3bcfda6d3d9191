"""The text form of health checks."""

import pytest

from meshd.errors import BadRequest
from meshd.services.checkspec import Check, parse


@pytest.mark.parametrize(
    ("text", "check"),
    [
        ("tcp", Check(0, "")),
        ("tcp:5432", Check(5432, "")),
        ("http", Check(0, "/")),
        ("http:/ready?deep=1", Check(0, "/ready?deep=1")),
        ("http:9000:/a:b", Check(9000, "/a:b")),
    ],
)
def test_a_check_is_parsed_and_written_back(text, check):
    assert parse(text) == check == parse(str(check))


@pytest.mark.parametrize(
    "text",
    [
        "",
        "udp",
        "tcp:0",
        "tcp:65536",
        "tcp:/a",
        "http:ready",
        "http:/a b",
        "http:/a\r\n",
        "http:/" + "x" * 255,
    ],
)
def test_an_invalid_check_is_refused(text):
    with pytest.raises(BadRequest, match="not valid"):
        parse(text)
