"""The kernel runs the source check here as a socket filter, which needs no privilege."""

import ctypes
import socket
import struct
from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.core.state.networks.vips import VIPS_MAX
from meshd.features.guests.sourcecheck import own_frames_program

SO_ATTACH_FILTER = 26
MAC, OTHER_MAC = bytes.fromhex("525400000001"), bytes.fromhex("525400000002")
OWN = ["10.1.0.2", "fd00::2"]


def packed(text):
    return ip_address(text).packed


def admits(frame, ips=OWN, forwards=False):
    program = own_frames_program(MAC, [*map(packed, ips)], forwards=forwards)
    buffer = ctypes.create_string_buffer(program)
    sender, receiver = socket.socketpair(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    with sender, receiver:
        receiver.setsockopt(
            socket.SOL_SOCKET,
            SO_ATTACH_FILTER,
            struct.pack("HP", len(program) // 8, ctypes.addressof(buffer)),
        )
        sender.send(frame)
        try:
            return receiver.recv(2000) == frame
        except BlockingIOError:
            return False


def ethernet(kind, payload, source=MAC, destination=OTHER_MAC):
    return destination + source + bytes.fromhex(kind) + payload


def ip(source, **addresses):
    if ":" in source:
        return ethernet("86dd", bytes(8) + packed(source) + bytes(24), **addresses)
    return ethernet("0800", bytes(12) + packed(source) + bytes(12), **addresses)


def claim(address, mac=MAC):
    """Build an ARP packet or a neighbour advertisement."""
    if ":" in address:
        header = bytes(6) + b"\x3a\xff" + packed(OWN[1]) + bytes(16)
        return ethernet("86dd", header + b"\x88" + bytes(7) + packed(address))
    return ethernet("0806", bytes(8) + mac + packed(address) + bytes(10))


@pytest.mark.parametrize("address", [*OWN, "0.0.0.0", "::", "fe80::5054:ff:fe00:1", "fe80::1234"])
def test_own_addresses_pass(address):
    assert admits(ip(address))
    assert admits(claim(address))


@pytest.mark.parametrize("address", ["10.1.0.3", "fd00::3", "fd01::2", "fe80::5054:ff:fe00:2"])
def test_other_addresses_pass_only_in_packets_that_a_router_forwards(address):
    assert not admits(ip(address))
    assert admits(ip(address), forwards=True)
    assert not admits(claim(address))
    assert not admits(claim(address), forwards=True)


@pytest.mark.parametrize("forwards", [False, True])
@pytest.mark.parametrize("frame", [
    ethernet("0800", ip(OWN[0])[14:], source=OTHER_MAC),
    ip(OWN[0], destination=bytes.fromhex("0180c200000e")),
    claim(OWN[0], OTHER_MAC),
    claim(OWN[0])[:30],
    claim("fd00::3")[:20] + b"\x3c" + claim("fd00::3")[21:54] + b"\x3a" + bytes(7) + claim("fd00::3")[54:],
    ethernet("8100", b"\0\1" + ip(OWN[0])[12:]),
])  # fmt: skip
def test_other_frames_never_pass(frame, forwards):
    assert not admits(frame, forwards=forwards)


@given(
    st.sampled_from([4, 6]).flatmap(
        lambda v: st.lists(st.ip_addresses(v=v).map(str), min_size=2, max_size=VIPS_MAX + 2, unique=True)
    )
)
def test_any_listed_address_passes_and_no_other(addresses):
    other, *own = addresses
    assert all(admits(ip(each), own) for each in (own[0], own[-1]))
    assert ip_address(other).is_link_local or ip_address(other).is_unspecified or not admits(ip(other), own)


def test_program_with_the_most_virtual_addresses_fits():
    addresses = [f"fd00::{number}" for number in range(1, VIPS_MAX + 2)]
    assert admits(ip(addresses[-1]), addresses)
