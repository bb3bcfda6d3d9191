"""The edges of what values on a command line may be. The words of refusals: commands/test_meshctl_usage.py."""

import pytest

from meshctl.params import CIDR, DURATION, HOST, IFNAME, IP, KEY_VALUE, LISTENER, MAC, PUBLICATION, WORD


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [
        (HOST, "A-1." + "a" * 59, "A-1." + "a" * 59),
        (IP, "FD00:0::01", "fd00::1"),
        (MAC, "00:AB:00:00:00:01", "00:ab:00:00:00:01"),
        (IFNAME, "a" * 15, "a" * 15),
        (DURATION, "1.5h", 5400),
        (DURATION, "86400.125", 86400.125),
        (CIDR, "FD00:0::/64", "fd00::/64"),
        (KEY_VALUE, "a=b=c", ("a", "b=c")),
        (PUBLICATION, "192.0.2.1:1:2/sctp", "192.0.2.1:1:2/sctp"),
        (PUBLICATION, "[FD00::a]:1:2/tcp", "[FD00::a]:1:2/tcp"),
        (LISTENER, "[0::1]:0", ("::1", 0)),
        (PUBLICATION, "65534-65535:65534-65535/UDP", "65534-65535:65534-65535/UDP"),
    ],
)
def test_a_value_is_taken_in_its_usual_form(kind, text, value):
    assert kind.parse(text) == value


WRONG = {
    HOST: ["a" * 64, "-a", "a_b", "a\n"],
    MAC: ["00:00:00:00:00:00", "33:33:00:00:00:01", "02:00:00:00:00:01:02"],
    IFNAME: ["ä" * 8, "a\x01", "", ".", "..", "lo"],
    LISTENER: ["127.0.0.1", "127.0.0.1:65536", "127.0.0.1:80/", ":80", "::1:80"],
    PUBLICATION: ["80:80/icmp", "a:80:80"],
    KEY_VALUE: ["\udcff=a", "=a"],
    DURATION: ["1h30", "5M"],
    WORD: ["", *(f"a{copied}b" for copied in "\u00a0\u00ad\u2000\u201f\u2060\u2212\ufeff\uff01\uff5e")],
}


@pytest.mark.parametrize(("kind", "text"), [(kind, text) for kind, texts in WRONG.items() for text in texts])
def test_what_is_almost_right_is_refused(kind, text):
    with pytest.raises(ValueError):
        kind.parse(text)


def test_an_ipv6_prefix_without_a_length_is_offered_the_usual_one():
    with pytest.raises(ValueError, match=r"e\.g\. fd00::/64"):
        CIDR.parse("fd00::")
