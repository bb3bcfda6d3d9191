"""Tests a path between two addresses from a container's namespace, with pings, TCP or UDP.

Pings use a raw socket, because ping(8) may not be installed and ping_group_range restricts ICMP datagram
sockets.
"""

import errno
import glob
import os
import re
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from functools import partial
from ipaddress import ip_address
from typing import Any, Protocol, TypeVar

from meshcni import plugin
from meshctl.errors import CommandError
from meshctl.namespaces import lookup
from meshctl.namespaces.netns import NAMED, open_namespace
from meshctl.namespaces.resolver import DOMAIN

T = TypeVar("T")

ANSWER_S = 1.5  # a round trip through a distant relay can take more than a second
TRIES_S = (0.4, ANSWER_S, ANSWER_S)  # the timeout of each attempt
RETRANSMITTED_S = 0.9  # a connection that is this much slower than others has lost a packet
SERIES, SERIES_FULL = 250, 8  # numbers of pings: small ones to measure loss, MTU-sized ones to test the MTU
SERIES_EVERY_S = 0.002
SERIES_LOST_MAX = 12  # with more loss than this, the silence of large pings says nothing about the MTU
CONNECTIONS = 12  # how often to connect to a service; enough to reach several of its backends
UNCLOSED_MAX = 3  # stop after this many connections that may still be in a server's accept queue
CLOSED_S = 1.0  # how long an application may take to close a connection that its client has ended
DISCARD = 9  # a TCP port that is normally closed, so that the kernel answers with a reset
AGAIN_S = 0.1  # interval between probes while the daemons trace them
IP_MTU_DISCOVER, IP_PMTUDISC_PROBE = 10, 3  # linux/in.h: set DF and ignore the cached path MTU
IPV6_MTU_DISCOVER, IPV6_PMTUDISC_PROBE, IPV6_DONTFRAG = 23, 3, 62  # linux/in6.h
IP_MTU, IPV6_MTU = 14, 24
IP_BIND_ADDRESS_NO_PORT = 24
IP_TRANSPARENT, IPV6_TRANSPARENT = 19, 75
ECHO_REQUEST, ECHO_REPLY, IP_HEADER, ICMP_HEADER = {4: 8, 6: 128}, {4: 0, 6: 129}, {4: 20, 6: 40}, 8
_ECHO = struct.Struct("!BBHHH")  # type, code, checksum, identifier, sequence
NO_WAY = (errno.ENETUNREACH, errno.ENETDOWN, errno.EADDRNOTAVAIL)
PLACES = (f"{NAMED}/*", "/run/docker/netns/*", "/proc/[0-9]*/ns/net")
# The alias that meshd gives to an endpoint's macvlan or ipvlan device.
LAN_ALIAS = re.compile(rb"meshd:\w+:\w+:(?P<endpoint>[0-9a-f]{32})\0")
# Both ifinfomsg and ifaddrmsg have the ifindex in bytes 4 to 7.
IFLA_IFALIAS, IFINFOMSG_BYTES, IFADDRMSG_BYTES = 20, 16, 8


class NamespaceRunner(Protocol):
    """Runs a function inside a namespace."""

    def __call__(self, work: Callable[[], T], /) -> T:
        """Call ``work`` in the namespace and return its result."""
        ...


@contextmanager
def endpoint_namespace_runner(end: Mapping[str, str]) -> Iterator[NamespaceRunner | None]:
    """Find the network namespace of the endpoint ``end``, and yield a function that runs code there.

    The current namespace is tried first. Yields None if no accessible namespace has the endpoint.
    """
    if end.get("is_guest"):
        yield None
        return
    if _has_interface(end):
        yield lambda work: work()
        return
    seen = {os.stat("/proc/self/ns/net").st_ino}
    for path in _namespace_paths():
        # The path's process may end at any time, so the namespace is opened only once.
        with ExitStack() as stack:
            try:
                if os.stat(path).st_ino in seen:
                    continue
                namespace = stack.enter_context(open_namespace(path))
                seen.add(os.fstat(namespace.fd).st_ino)
                found = namespace.run(partial(_has_interface, end))
            except (OSError, CommandError):
                continue
            if found:
                yield namespace.run
                return
    yield None


def _namespace_paths() -> Iterator[str]:
    """Yield the paths of network namespaces. Last come those that only a descriptor keeps, as a client's."""
    for place in PLACES:
        yield from glob.iglob(place)
    for path in glob.iglob("/proc/[0-9]*/fd/*"):
        with suppress(OSError):
            if os.readlink(path).startswith("net:["):
                yield path


def _has_interface(end: Mapping[str, str]) -> bool:
    """Return whether the current namespace has the endpoint's interface.

    The MAC alone does not identify it, because an ipvlan shares its MAC with its parent and its siblings."""
    with closing(plugin.netlink()) as sock:
        links = plugin.request_netlink_dump(sock, plugin.RTM_GETLINK, IFINFOMSG_BYTES)
        addresses = plugin.parse_netlink_dump(
            plugin.request_netlink_dump(sock, plugin.RTM_GETADDR, IFADDRMSG_BYTES), IFADDRMSG_BYTES
        )
    ip = plugin.packed_ip(end["ip"])
    holders = {head[4:8] for head, attributes in addresses if attributes.get(plugin.IFA_ADDRESS) == ip}
    for head, attributes in plugin.parse_netlink_dump(links, IFINFOMSG_BYTES):
        if marked := LAN_ALIAS.fullmatch(attributes.get(IFLA_IFALIAS, b"")):
            if marked["endpoint"].decode() == end["id"]:
                return True
        elif attributes.get(plugin.IFLA_ADDRESS, b"").hex(":") == end["mac"] and head[4:8] in holders:
            return True
    return False


def probe_path(source: str, target: str, port: int, mtu: int, *, udp: bool = False) -> dict[str, Any]:
    """Test a path from the current namespace, and return the ``reply`` field for the daemon's trace request.

    ``port`` is a TCP port, or a UDP port if ``udp`` is set. If it is 0, pings are sent instead. Unless
    ``mtu`` is 0, this also tests packet loss, the MTU, and the source address that the routes choose.
    """
    if mtu and source != target and _is_local(target):
        # This container has the target's address itself, so it would answer its own probes.
        return {"answer": "unreachable", "full": None}

    def attempt(address: str) -> str:
        for wait_s in TRIES_S:
            answer = (
                _probe_port(address, target, port, wait_s, udp=udp)
                if port
                else _ping(address, target, wait_s)
            )
            if answer != "silent":
                break
        return answer

    answer = attempt(source)
    found: dict[str, Any] = {"answer": answer, "full": None}
    if not mtu or answer == "unreachable":
        return found
    chosen = source_address_for(target)
    if answer == "answered" and chosen not in ("", source) and attempt(chosen) == "silent":
        found["bad_source"] = chosen
    answered = _ping_series(source, target, 0, SERIES)
    if answered:
        full = _ping_series(source, target, largest_probe_size(target, mtu), SERIES_FULL, enough=1)
        lost = SERIES - answered
        inconclusive = lost > SERIES_LOST_MAX and not full
        found |= {"full": None if inconclusive else bool(full), "sent": SERIES, "lost": lost}
    if answer == "silent" and answered:
        found |= {"other": True} if port else {"answer": "answered"}
    elif answer == "silent" and not port:
        found["other"] = _probe_port(source, target, DISCARD) in ("answered", "refused")
    return found


def answers_syn(source: str, target: str, port: int) -> bool:
    """Try one TCP connection, and return whether the target accepts or refuses it promptly."""
    return _probe_port(source, target, port, TRIES_S[0]) in ("answered", "refused")


def count_service_failures(source: str, target: str, port: int) -> dict[str, int]:
    """Connect to a service repeatedly. Return the numbers of attempts (``sent``) and failures (``lost``).

    Each connection waits for the server to handle the previous one. A burst would overflow a short accept
    queue, which looks like packet loss.
    """
    durations = []
    sent = 0
    unclosed = 0
    while sent < CONNECTIONS and unclosed < UNCLOSED_MAX:
        sent += 1
        began = time.monotonic()
        with suppress(OSError), socket.socket(_family(target)) as sock:
            sock.settimeout(ANSWER_S)
            _bind(sock, source, "")
            sock.connect((target, port))
            durations.append(time.monotonic() - began)
            unclosed += _is_shutdown_ignored(sock)
    prompt = sum(each < min(durations) + RETRANSMITTED_S for each in durations)
    return {"sent": sent, "lost": sent - prompt}


def is_connection_ignored(source: str, target: str, port: int) -> bool:
    """Open a TCP connection and end it. Return True if the target neither sends data nor closes its end.

    The kernel completes handshakes even for a frozen process, but only the process closes the connection.
    """
    with suppress(OSError), socket.socket(_family(target)) as sock:
        sock.settimeout(CLOSED_S)
        _bind(sock, source, "")
        sock.connect((target, port))
        return _is_shutdown_ignored(sock)
    return False


def _is_shutdown_ignored(sock: socket.socket) -> bool:
    """End a connection, and return True if the peer does not react in time. Raises OSError."""
    sock.settimeout(CLOSED_S)
    sock.shutdown(socket.SHUT_WR)
    try:
        sock.recv(1)
    except TimeoutError:
        return True
    return False


def largest_probe_size(target: str, mtu: int) -> int:
    """Return the size of the largest packet to test: the network's MTU, or the route's if that is larger."""
    option = (socket.IPPROTO_IPV6, IPV6_MTU) if ":" in target else (socket.IPPROTO_IP, IP_MTU)
    with suppress(OSError), socket.socket(_family(target), socket.SOCK_DGRAM) as sock:
        sock.connect((target, DISCARD))  # sends nothing
        local = ip_address(target).is_loopback or _is_local(target)
        return mtu if local else max(mtu, sock.getsockopt(*option))
    return mtu


def _is_local(address: str) -> bool:
    """Return whether ``address`` is assigned in this namespace.

    The kernel picks an address as the source for packets to that same address only if it is local.
    """
    return source_address_for(address) == address and not ip_address(address).is_loopback


def source_address_for(address: str) -> str:
    """Return the source address that the routes choose for a destination, or "" if there is no route."""
    with suppress(OSError), socket.socket(_family(address), socket.SOCK_DGRAM) as sock:
        sock.connect((address, DISCARD))  # sends nothing
        return str(sock.getsockname()[0]).partition("%")[0]
    return ""


def probe_in_background(
    within: NamespaceRunner,
    source: str,
    target: str,
    port: int,
    size: int = 0,
    *,
    bridge: str = "",
    udp: bool = False,
) -> AbstractContextManager[None]:
    """Send probes while the block runs, so that they can be traced. ``size`` is the pings' packet size.

    If ``source`` is on another host, pass the name of the network's bridge as ``bridge``. This host then
    sends the probes on that bridge, with ``source`` as their source address.
    """
    if port:
        return repeat_in_background(
            within, lambda: _probe_port(source, target, port, wait_s=0, bridge=bridge, udp=udp)
        )
    return repeat_in_background(
        within, lambda: _send_echo_requests(source, target, size, 1, 1, wait_s=0, bridge=bridge)
    )


@contextmanager
def repeat_in_background(within: NamespaceRunner, send: Callable[[], object]) -> Iterator[None]:
    """Call ``send`` in a namespace again and again while the block runs."""
    over = threading.Event()

    def probe() -> None:
        while not over.wait(AGAIN_S):
            with suppress(OSError):
                send()

    thread = threading.Thread(target=within, args=(probe,))
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


def _bind(sock: socket.socket, source: str, bridge: str) -> None:
    """Bind a socket to ``source``. With ``bridge``, the address need not be local. Raises OSError."""
    if bridge:
        v6 = ":" in source
        level, option = (socket.IPPROTO_IPV6, IPV6_TRANSPARENT) if v6 else (socket.IPPROTO_IP, IP_TRANSPARENT)
        sock.setsockopt(level, option, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, bridge.encode())
    if sock.type == socket.SOCK_STREAM:  # let connect() choose the port, which it shares between destinations
        sock.setsockopt(socket.IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1)
    sock.bind((source, 0))


def _probe_port(
    source: str, target: str, port: int, wait_s: float = ANSWER_S, bridge: str = "", *, udp: bool = False
) -> str:
    with socket.socket(_family(target), socket.SOCK_DGRAM if udp else socket.SOCK_STREAM) as sock:
        sock.settimeout(wait_s)
        try:
            _bind(sock, source, bridge)
            sock.connect((target, port))
            if udp:
                sock.send(lookup.pack_dns_query(DOMAIN) if port == lookup.DNS_PORT else b"\n")
                sock.recv(1)
        except ConnectionRefusedError:
            return "refused"
        except OSError as error:
            return "unreachable" if error.errno in NO_WAY else "silent"
        return "answered"


def _ping(source: str, target: str, wait_s: float) -> str:
    """Send one small ping, and return "answered", "silent" or "unreachable"."""
    try:
        return "answered" if _send_echo_requests(source, target, 0, 1, 1, wait_s) else "silent"
    except OSError as error:
        return "unreachable" if error.errno in NO_WAY else "silent"


def _ping_series(source: str, target: str, size: int, count: int, enough: int = 0) -> int:
    """Send a series of pings, and return how many were answered. Stop waiting after ``enough`` answers."""
    try:
        return _send_echo_requests(source, target, size, count, enough or count, ANSWER_S)
    except OSError:
        return 0


def _send_echo_requests(
    source: str, target: str, size: int, count: int, enough: int, wait_s: float, bridge: str = ""
) -> int:
    """Send pings without fragmentation, and count the answers. Raises OSError if none can be sent."""
    version = 6 if ":" in target else 4
    protocol = socket.IPPROTO_ICMPV6 if version == 6 else socket.IPPROTO_ICMP
    identifier = os.urandom(2)
    payload = b"meshd".ljust(max(8, size - IP_HEADER[version] - ICMP_HEADER), b"\0")
    start = IP_HEADER[4] if version == 4 else 0
    answered: set[bytes] = set()
    with socket.socket(_family(target), socket.SOCK_RAW, protocol) as sock:
        if version == 6:
            sock.setsockopt(socket.IPPROTO_IPV6, IPV6_MTU_DISCOVER, IPV6_PMTUDISC_PROBE)
            sock.setsockopt(socket.IPPROTO_IPV6, IPV6_DONTFRAG, 1)
        else:
            sock.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, IP_PMTUDISC_PROBE)
        _bind(sock, source, bridge)
        for number in range(count):
            with suppress(PermissionError):  # the namespace's own firewall dropped the ping
                ours = (int.from_bytes(identifier, "big"), number)
                sock.sendto(_pack_echo_request(ECHO_REQUEST[version], ours, payload), (target, 0))
            until = time.monotonic() + (wait_s if number == count - 1 else SERIES_EVERY_S)
            while len(answered) < enough and (left := until - time.monotonic()) > 0:
                sock.settimeout(left)
                with suppress(TimeoutError):
                    answer = sock.recv(1 << 16)[start:]
                    if answer[0] == ECHO_REPLY[version] and answer[4:6] == identifier:
                        answered.add(answer[6:8])
    return len(answered)


def _pack_echo_request(kind: int, ours: tuple[int, int], payload: bytes) -> bytes:
    """Pack an echo request with its checksum (RFC 1071). For IPv6, the kernel overwrites the checksum."""
    packed = _ECHO.pack(kind, 0, 0, *ours) + payload + bytes(len(payload) % 2)
    total = sum(struct.unpack(f"!{len(packed) // 2}H", packed))
    total = (total & 0xFFFF) + (total >> 16)
    total += total >> 16
    return _ECHO.pack(kind, 0, ~total & 0xFFFF, *ours) + payload


def _family(ip: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in ip else socket.AF_INET
