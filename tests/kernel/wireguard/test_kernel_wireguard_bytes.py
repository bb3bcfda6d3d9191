"""Messages to the kernel's WireGuard byte for byte as pyroute2 encodes them: this machine's kernel may have none."""

import errno
import ipaddress
import socket
import struct
from base64 import b64encode

import pyroute2  # noqa: F401 - its parts import each other, and only this order works
from pyroute2.netlink import ctrlmsg
from pyroute2.netlink.generic.wireguard import wgmsg

from meshd.core.plan.tunnel import ActualPeerState, DesiredPeer
from meshd.system.kernel.netlink import frames
from meshd.system.kernel.wireguard import messages, userspace
from tests.kernel.inplace import refusal

FAMILY, NAME, SECRET = 0x1C, "mw01234567", bytes(range(32))
KEY, OTHER = bytes(range(1, 33)), bytes(range(2, 34))
INSIDE = ipaddress.ip_address("fd6d:6573:6864::1").packed
V4 = DesiredPeer(INSIDE, bytes((192, 0, 2, 1)), 17947, keepalive=25)
V6 = DesiredPeer(INSIDE, ipaddress.ip_address("2001:db8::7").packed, 17948)
SET = 1


def text(key):
    return b64encode(key).decode()


def encoded(attrs, command=SET, flags=1):
    message = wgmsg()
    message["cmd"], message["version"] = command, 1
    message["header"]["type"], message["header"]["flags"] = FAMILY, flags
    message["attrs"] = [("WGDEVICE_A_IFNAME", NAME), *attrs]
    message.encode()
    return bytes(message.data)


def told(key, peer, handshake=None):
    allowed = [
        ("WGALLOWEDIP_A_FAMILY", 10), ("WGALLOWEDIP_A_IPADDR", peer.address), ("WGALLOWEDIP_A_CIDR_MASK", 128),
    ]  # fmt: skip
    where = {"addr": str(ipaddress.ip_address(peer.endpoint)), "port": peer.port}
    at = [("WGPEER_A_LAST_HANDSHAKE_TIME", {"tv_sec": handshake, "tv_nsec": 7})] if handshake else []
    return {
        "attrs": [
            ("WGPEER_A_PUBLIC_KEY", text(key)),
            ("WGPEER_A_ENDPOINT", where),
            ("WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL", peer.keepalive),
            ("WGPEER_A_FLAGS", 2),
            *at,
            ("WGPEER_A_ALLOWEDIPS", [{"attrs": allowed}]),
        ]
    }


def test_a_device_gets_its_key_and_port():
    wanted = encoded([("WGDEVICE_A_PRIVATE_KEY", text(SECRET)), ("WGDEVICE_A_LISTEN_PORT", 17947)])
    assert messages.pack_set_device(FAMILY, NAME, SECRET, 17947) == wanted


def test_a_peer_is_put_over_either_family():
    for peer in (V4, V6):
        (ours,) = messages.pack_put_peers(FAMILY, NAME, {KEY: peer})
        assert ours == encoded([("WGDEVICE_A_PEERS", [told(KEY, peer)])])


def test_a_peer_is_removed():
    gone = {"attrs": [("WGPEER_A_PUBLIC_KEY", text(KEY)), ("WGPEER_A_FLAGS", 1)]}
    assert messages.pack_remove_peers(FAMILY, NAME, [KEY]) == [encoded([("WGDEVICE_A_PEERS", [gone])])]


def test_a_device_is_asked_for():
    assert messages.dump_request(FAMILY, NAME) == encoded([], command=0)


def test_a_thousand_peers_fit_their_messages():
    many = {index.to_bytes(32, "big"): V6 for index in range(1000)}
    sent = messages.pack_put_peers(FAMILY, NAME, many)
    assert len(sent) == 4
    assert all(len(one) < 1 << 16 for one in sent), "an attribute's length has 16 bits"


def test_what_the_kernel_tells_is_read():
    head = [("WGDEVICE_A_PUBLIC_KEY", text(OTHER)), ("WGDEVICE_A_LISTEN_PORT", 17947)]
    first = encoded([*head, ("WGDEVICE_A_PEERS", [told(KEY, V4, handshake=1000), told(OTHER, V6)])])
    more = encoded([("WGDEVICE_A_PEERS", [told(SECRET, V6)])])
    key, port, peers = messages.parse_device_dump([first + more], now=lambda: 1030.0)
    assert (key, port) == (OTHER, 17947)
    assert peers == {
        KEY: ActualPeerState(INSIDE, V4.endpoint, 17947, 25, 30.0),
        OTHER: ActualPeerState(INSIDE, V6.endpoint, 17948, 0, messages.NEVER),
        SECRET: ActualPeerState(INSIDE, V6.endpoint, 17948, 0, messages.NEVER),
    }


def test_the_family_is_asked_for_by_name():
    message = ctrlmsg()
    message["cmd"], message["version"] = 3, 1
    message["header"]["type"], message["header"]["flags"] = 0x10, 1
    message["attrs"] = [("CTRL_ATTR_FAMILY_NAME", "wireguard")]
    message.encode()
    assert messages.pack_family_id_lookup() == bytes(message.data)
    answer = struct.pack("=IHHIIBBH", 28, 0x10, 0, 0, 0, 1, 2, 0) + struct.pack("=HHHxx", 6, 1, 0x1C)
    assert messages.parse_family_id(answer) == 0x1C


def test_what_wireguard_go_tells_is_read():
    lines = [
        ("private_key", SECRET.hex()), ("listen_port", "17947"),
        ("public_key", KEY.hex()), ("endpoint", "192.0.2.1:17947"), ("last_handshake_time_sec", "1000"),
        ("persistent_keepalive_interval", "25"), ("allowed_ip", "fd6d:6573:6864::1/128"), ("protocol_version", "1"),
        ("public_key", OTHER.hex()), ("endpoint", "[2001:db8::7]:17948"), ("last_handshake_time_sec", "0"),
        ("allowed_ip", "fd6d:6573:6864::1/128"), ("allowed_ip", "10.0.0.0/8"), ("errno", "0"),
    ]  # fmt: skip
    key, port, peers = userspace.parse_device_state(lines, now=lambda: 1030.0)
    assert (key.hex()[:8], port) == ("8f40c5ad", 17947)
    assert peers == {
        KEY: ActualPeerState(INSIDE, V4.endpoint, 17947, 25, 30.0),
        OTHER: ActualPeerState(
            b"", V6.endpoint, 17948, 0, userspace.NEVER, frozenset({(INSIDE, 128), (b"\n\0\0\0", 8)})
        ),
    }


def test_each_of_many_peers_is_sent_once():
    keys = [b"%032d" % index for index in range(600)]
    sent = messages.pack_remove_peers(FAMILY, NAME, keys)
    assert [key for one in sent for key in messages.parse_device_dump([one])[2]] == keys


def test_a_peer_with_no_address_or_with_two_has_none_that_counts():
    two = told(KEY, V4)
    two["attrs"][-1][1].extend(told(KEY, V6)["attrs"][-1][1])
    bare = {"attrs": [("WGPEER_A_PUBLIC_KEY", text(OTHER))]}
    assert messages.parse_device_dump([encoded([("WGDEVICE_A_PEERS", [two, bare])])])[2] == {
        KEY: ActualPeerState(b"", V4.endpoint, 17947, 25, float("inf"), V4.allowed),
        OTHER: ActualPeerState(b"", b"", 0, 0, float("inf")),
    }


def test_a_peer_of_no_length_ends_the_list():
    broken = frames.pack_request(FAMILY, 0, bytes(4) + frames.pack_nested(8, bytes(8)))
    assert messages.parse_device_dump([broken]) == (b"", 0, {})


def answer(sequence, kind, body):
    return struct.pack("=IHHII", 16 + len(body), kind, 0, sequence, 0) + body


def acknowledged(sequence, number=0):
    return answer(sequence, 2, struct.pack("=i16x", -number))


UNUSED = 1000  # a family that the real kernel, which gets the requests too, does not have


def known(sequence):
    return answer(sequence, 0x10, struct.pack("=4xHHHxx", 6, 1, UNUSED)) + acknowledged(sequence)


def test_one_socket_asks_for_the_family_once_and_sends_all_under_its_number(sockets):
    device = encoded([("WGDEVICE_A_PUBLIC_KEY", text(OTHER)), ("WGDEVICE_A_LISTEN_PORT", 7)])
    sockets.script += [known(1), acknowledged(2), acknowledged(3), acknowledged(4, errno.ENODEV)]
    sockets.script += [answer(5, UNUSED, device[16:]), answer(5, 3, bytes(4))]
    kernel = messages.KernelWireguard()
    kernel.set_device(NAME, SECRET, 7)
    kernel.put_peers(NAME, {KEY: V4})
    assert refusal(kernel.remove_peers, NAME, [KEY]) == (errno.ENODEV, "WireGuard: No such device")
    assert kernel.read(NAME) == (OTHER, 7, {})
    kernel.close()
    wanted = [
        messages.pack_family_id_lookup(),
        messages.pack_set_device(UNUSED, NAME, SECRET, 7),
        *messages.pack_put_peers(UNUSED, NAME, {KEY: V4}),
        *messages.pack_remove_peers(UNUSED, NAME, [KEY]),
        messages.dump_request(UNUSED, NAME),
    ]
    (sock,) = sockets.opened
    assert [(one[:6], one[16:]) for one in sock.sends] == [(one[:6], one[16:]) for one in wanted]
    assert (sock.family, sock.proto, sockets.left_open()) == (socket.AF_NETLINK, 16, [])


def test_a_refusal_of_the_last_of_many_peers_is_an_error(sockets):
    sockets.script += [known(1), acknowledged(3, errno.ENOMEM)]
    assert refusal(messages.KernelWireguard().remove_peers, NAME, [KEY] * 257)[0] == errno.ENOMEM


def test_only_an_unknown_family_means_no_wireguard_and_it_is_asked_for_again(sockets):
    kernel = messages.KernelWireguard()
    sockets.refused[16] = errno.EMFILE
    assert refusal(kernel.exists) == (errno.EMFILE, "opening a netlink socket: Too many open files")
    kernel.close()
    sockets.refused.clear()
    sockets.script += [acknowledged(1, errno.EPERM), acknowledged(2, errno.ENOENT), known(3)]
    assert refusal(kernel.exists)[0] == errno.EPERM
    assert [kernel.exists(), kernel.exists()] == [False, True]


def test_the_family_is_looked_up_again_because_the_module_may_be_unloaded_or_reloaded(sockets):
    kernel = messages.KernelWireguard()
    sockets.script += [known(1), known(2), acknowledged(3), acknowledged(4, errno.ENOENT)]
    assert kernel.exists()
    kernel.set_device(NAME, SECRET, 7)
    assert not kernel.exists()


def test_a_peer_whose_addresses_go_on_in_the_next_message_is_read_whole():
    key, *settings, allowed = told(KEY, V4, handshake=1000)["attrs"]
    for begun, address in (((allowed[0], []), INSIDE), (allowed, b"")):
        parts = ([key, *settings, begun], [key, allowed])
        chunks = [encoded([("WGDEVICE_A_PEERS", [{"attrs": part}])]) for part in parts]
        assert messages.parse_device_dump(chunks, now=lambda: 1030.0)[2] == {
            KEY: ActualPeerState(
                address, V4.endpoint, 17947, 25, 30.0, frozenset() if address else V4.allowed
            )
        }
