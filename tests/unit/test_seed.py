"""Seeds are addresses or names, with a port or without."""

import pytest

from meshd.seed import Seed, parse


@pytest.mark.parametrize(
    ("text", "seed", "family"),
    [
        ("192.0.2.2:7000", Seed("192.0.2.2", 7000), 4),
        ("192.0.2.2", Seed("192.0.2.2", 7947), 4),
        ("[2001:db8::2]:7000", Seed("2001:db8::2", 7000), 6),
        ("[2001:db8::2]", Seed("2001:db8::2", 7947), 6),
        ("host2", Seed("host2", 7947), 0),
        ("host2.example.com.:1", Seed("host2.example.com.", 1), 0),
        ("10-0-0-2.web_1.example", Seed("10-0-0-2.web_1.example", 7947), 0),
        ("host2:65535", Seed("host2", 65535), 0),
        ("h" * 63, Seed("h" * 63, 7947), 0),
        ("a." * 126 + "a", Seed("a." * 126 + "a", 7947), 0),
        ("2a.de", Seed("2a.de", 7947), 0),
        ("rack.2a", Seed("rack.2a", 7947), 0),
    ],
)
def test_a_seed_is_an_address_or_a_name(text, seed, family):
    assert parse(text, 7947) == seed
    assert seed.family == family


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "is neither an address nor a host name"),
        (":7947", "is neither"),
        ("192.0.2", "is neither"),
        ("3221225986", "is neither"),
        ("0xc0000202", "is neither"),
        ("192.0.2.256:7947", "is neither"),
        ("192.0.2.2.", "is neither"),
        ("a-", "is neither"),
        ("-a", "is neither"),
        ("a..b", "is neither"),
        ("h" * 64, "is neither"),
        ("a." * 127 + "a", "is neither"),
        ("höst", "is neither"),
        ("host 2", "is neither"),
        ("[host2]:7947", "is neither"),
        ("[2001:db8::2", "is not HOST:PORT"),
        ("host2:", "is not HOST:PORT"),
        ("host2:0", "is not HOST:PORT"),
        ("host2:65536", "is not HOST:PORT"),
        ("host2:http", "is not HOST:PORT"),
        ("host2:7_947", "is not HOST:PORT"),
        ("[2001:db8::2]7947", "is not HOST:PORT"),
        ("2001:db8::2", "has no brackets"),
        ("2001:db8::2:7947", "has no brackets"),
        ("[192.0.2.2]:7947", "has brackets around an IPv4 address"),
    ],
)
def test_what_is_neither_is_refused_with_the_form(text, why):
    with pytest.raises(ValueError, match=f"^{why}"):
        parse(text, 7947)
