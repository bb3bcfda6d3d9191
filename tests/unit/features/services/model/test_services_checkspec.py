"""The text form of health checks."""

import pytest

from meshd.errors import BadRequest
from meshd.features.services.model.checkspec import HealthCheck, parse


@pytest.mark.parametrize(
    ("text", "check"),
    [
        ("tcp", HealthCheck(0, "")),
        ("tcp:5432", HealthCheck(5432, "")),
        ("http", HealthCheck(0, "/")),
        ("http:/ready?deep=1", HealthCheck(0, "/ready?deep=1")),
        ("http:9000:/a:b", HealthCheck(9000, "/a:b")),
        ("http:/a,timeout=5s", HealthCheck(0, "/a,timeout=5s")),
        ("https", HealthCheck(0, "/", tls=True)),
        ("https:8443:/up host=shop.example:443", HealthCheck(8443, "/up", tls=True, host="shop.example:443")),
        ("tcp  interval=2m timeout=250ms", HealthCheck(0, "", timeout_s=0.25, interval_s=120)),
        ("tcp successes=3 failures=1 timeout=10", HealthCheck(0, "", timeout_s=10, failures=1, successes=3)),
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
        "http:/" + "x" * 236 + " interval=1h",
        "timeout=5s",
        "tcp host=shop.example",
        "http host=a\r\nX:y",
        "http host=a..b",
        "tcp timeout",
        "tcp timeout=",
        "tcp timeout=0",
        "tcp timeout=nan",
        "tcp timeout=2s timeout=3s",
        "tcp interval=10ms",
        "tcp interval=2h",
        "tcp failures=0",
        "tcp successes=\N{SUPERSCRIPT TWO}",
        "tcp retries=3",
    ],
)
def test_an_invalid_check_is_refused(text):
    with pytest.raises(BadRequest, match="not valid"):
        parse(text)
