from ipaddress import IPv4Address, IPv4Interface, IPv4Network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.features.guests import dhcp

MAC, COOKIE = bytes.fromhex("525400000001"), bytes([99, 130, 83, 99])
GATEWAY, OWN, OTHER = (IPv4Address(f"10.1.0.{number}") for number in (1, 2, 3))
LEASE = dhcp.Lease(IPv4Interface(f"{OWN}/24"), GATEWAY, GATEWAY, [], [GATEWAY], "mesh.internal", 1450)
THROUGH_GATEWAY = (
    b"\x20" + GATEWAY.packed * 2 + b"\0" + GATEWAY.packed
)  # the name server, and the default route


def packet(options, present=bytes(4), header_words=5):
    """Build a client's packet, with the offsets of RFC 2131, figure 1."""
    message = b"\1\1\6\0" + b"xid!" + b"\0\0\x80\0" + present + bytes(12) + MAC.ljust(208, b"\0") + COOKIE
    return bytes([0x40 | header_words]).ljust(4 * header_words + 8, b"\0") + message + options


def option(code, value):
    return bytes([code, len(value)]) + value


def answer(data, lease=LEASE):
    """Return the offered address and the options of the reply, or None."""
    request = dhcp.parse(data)
    if request is None or (reply := dhcp.reply(request, lease)) is None:
        return None
    assert (reply[:3], reply[236:240]) == (b"\2\1\6", COOKIE)
    assert 300 <= len(reply) <= 1280 - 28
    options, rest = {}, reply[240:]
    while rest[0] != 255:
        options[rest[0]], rest = rest[2 : 2 + rest[1]], rest[2 + rest[1] :]
    return IPv4Address(reply[16:20]), options


def test_offer_has_the_whole_configuration_and_never_expires():
    request = packet(option(53, b"\1") + option(61, b"client"))
    assert (
        dhcp.reply(dhcp.parse(request), LEASE)[4:34]
        == b"xid!\0\0\x80\0" + bytes(4) + OWN.packed + bytes(8) + MAC
    )
    assert answer(request) == (OWN, {
        53: b"\2", 54: GATEWAY.packed, 61: b"client", 51: b"\xff" * 4, 1: b"\xff\xff\xff\0",
        3: GATEWAY.packed, 6: GATEWAY.packed, 15: b"mesh.internal", 26: b"\5\xaa",
        121: THROUGH_GATEWAY,
    })  # fmt: skip


@pytest.mark.parametrize("renews", [False, True])
@pytest.mark.parametrize(
    ("wanted", "kind", "given_"), [(OWN, dhcp.ACK, OWN), (OTHER, dhcp.NAK, IPv4Address(0))]
)
def test_request_is_granted_only_for_the_endpoints_address(renews, wanted, kind, given_):
    request = option(53, b"\3")
    data = packet(request, wanted.packed) if renews else packet(request + option(50, wanted.packed))
    address, options = answer(data)
    assert (address, options[53], 1 in options) == (given_, bytes([kind]), kind == dhcp.ACK)


def test_inform_gets_settings_but_no_lease():
    inform = packet(option(53, b"\10"), OWN.packed)
    assert dhcp.reply(dhcp.parse(inform), LEASE)[12:16] == OWN.packed
    address, options = answer(inform)
    assert (int(address), 51 in options, options[26]) == (0, False, b"\5\xaa")


@pytest.mark.parametrize("kind", [b"\2", b"\4", b"\7", b"", b"\1\1"])
def test_other_messages_get_no_answer(kind):
    assert answer(packet(option(53, kind))) is None


def test_routes_include_the_default_route_only_if_there_is_one():
    lease = LEASE._replace(on_link=[IPv4Network("10.2.16.0/20")] * 99)
    on_link = (bytes([20, 10, 2, 16]) + bytes(4)) * 26
    assert answer(packet(option(53, b"\1")), lease)[1][121] == on_link + THROUGH_GATEWAY
    _, options = answer(packet(option(53, b"\1")), lease._replace(gateway=None))
    assert (options[121], 3 in options) == (on_link, False)


unknown = st.builds(
    option, st.integers(1, 254).filter(lambda code: code not in (50, 53)), st.binary(max_size=255)
)
filler = st.lists(unknown | st.just(b"\0"), max_size=4).map(b"".join)


@given(filler, filler, st.integers(5, 15), st.binary(max_size=20))
def test_padding_and_other_options_do_not_change_the_offer(before, after, header_words, trailer):
    data = packet(before + option(53, b"\1") + after + b"\xff" + trailer, header_words=header_words)
    assert answer(data)[0] == OWN


@given(
    st.binary(max_size=400),
    st.integers(0, 700),
    st.dictionaries(st.integers(0, 280), st.integers(0, 255), max_size=4),
)
def test_damaged_packet_is_ignored_or_offered_only_the_guests_own_address(options, size, damage):
    data = bytearray(packet(option(53, b"\3") + option(50, OWN.packed) + options + bytes(8)))
    for at, value in damage.items():
        data[at] = value
    found = answer(bytes(data[:size]))
    assert found is None or found[0] in (OWN, IPv4Address(0))


@given(st.binary(max_size=600))
def test_random_bytes_are_ignored(data):
    assert COOKIE in data or answer(data) is None
