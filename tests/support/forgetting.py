"""Makes a host forget its TCP connections, and checks what becomes of them."""

import json
import socket
import struct

import pytest

from tests.support.policy_bridge import LIMIT_S, waiting
from tests.support.safety import promise

TABLE = "bridge meshd_policy"


def sets_of(*kinds):
    return [f"{kind}_{way}{version}" for kind in kinds for way in ("in", "out") for version in (4, 6)]


def entries(host, *names):
    """Return the elements of these sets and maps as nft lists them, with the keys "val" and "expires"."""
    found = []
    for item in json.loads(host.run("nft", "-j", f"list table {TABLE}").stdout)["nftables"]:
        ((kind, body),) = item.items()
        if kind in ("set", "map") and body["name"].removeprefix("m_") in names:
            found += ((each[0] if kind == "map" else each)["elem"] for each in body.get("elem", ()))
    return found


def forget(host):
    """Make a host with an isolation forget all TCP connections, as if they had expired."""
    names = [*sets_of("open", "brief"), "unsure"]
    assert host.run("nft", ";".join(f"flush set {TABLE} m_{name}" for name in names)).returncode == 0


def lose_entries(host, ports):
    """Make a host know none of its TCP connections, like one whose table is newer than these bridge ports."""
    listed = host.run("nft", "-t", f"list table {TABLE}").stdout
    script = [f"flush set {TABLE} m_{name}" for name in sets_of("open", "brief") if f" m_{name} " in listed]
    script += [f'add element {TABLE} m_unsure {{ "{port}" }}' for port in ports]
    assert host.run("nft", ";".join(script)).returncode == 0


def abort(sock):
    """Close a socket with a reset."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()


def assert_senders_are_reset(pairs):
    """Send on the first socket of each pair. It must be reset, and the second must receive no data."""
    for sender, _ in pairs:
        sender.send(b"hello")
    for sender, receiver in pairs:
        assert waiting(sender, 2 * LIMIT_S), f"{sender} hangs"
        with pytest.raises(ConnectionResetError):
            sender.recv(1)
        if waiting(receiver):
            with promise("no data is delivered on a guess"), pytest.raises(ConnectionResetError):
                receiver.recv(1)
