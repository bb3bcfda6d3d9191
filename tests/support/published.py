"""Servers in containers and clients on the LAN, for lab tests of published ports."""

import contextlib
import socket
import subprocess
import sys
from collections.abc import Iterator

from meshctl.lab import wires
from meshctl.lab.host import Host
from meshctl.namespaces.netns import call_in_namespace
from tests.lab.labtools import Attached

SERVER = """
import selectors, socket, sys
select = selectors.DefaultSelector()
for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
    sock = socket.socket(socket.AF_INET6, kind)
    sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    sock.bind(("::", 80))
    if kind == socket.SOCK_STREAM:
        sock.listen()
    select.register(sock, selectors.EVENT_READ, kind)
print("ready", flush=True)
def said(peer):
    return peer[0].removeprefix("::ffff:").encode()
while True:
    for key, _ in select.select():
        if key.data == socket.SOCK_STREAM:
            connection, peer = key.fileobj.accept()
            select.register(connection, selectors.EVENT_READ, peer)
        elif key.data == socket.SOCK_DGRAM:
            data, peer = key.fileobj.recvfrom(100)
            key.fileobj.sendto(said(peer), peer)
        elif key.fileobj.recv(100):
            key.fileobj.send(said(key.data))
        else:
            select.unregister(key.fileobj)
            key.fileobj.close()
"""
"""Answers with the address that it is asked from."""

TRIES = {"tcp": 1, "udp": 3}  # a datagram may be lost
NOTHING = ("TimeoutError", "ConnectionRefusedError")
LAN_V4, LAN_V6 = wires.address(wires.GATEWAY_NUMBER), wires.address(wires.GATEWAY_NUMBER, 6)
V4, V6 = wires.address(1), wires.address(1, 6)
BOTH = ("tcp", "udp")


def asked(ns: str, *questions: tuple[str, str, int], seconds: float = 15.0, from_port: int = 0) -> list[str]:
    """Ask servers from a namespace; return who they say is asking, or the error's name."""

    def ask(kind: str, host: str, port: int) -> str:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        with socket.socket(family, socket.SOCK_STREAM if kind == "tcp" else socket.SOCK_DGRAM) as sock:
            sock.settimeout(seconds)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(("", from_port))
            try:
                sock.connect((host, port))
                for _ in range(TRIES[kind]):
                    sock.send(b"who am I")
                    with contextlib.suppress(TimeoutError):
                        return sock.recv(100).decode()
            except OSError as error:
                return type(error).__name__
            return "TimeoutError"

    with open(f"/run/netns/{ns}") as namespace:
        return call_in_namespace(namespace.fileno(), ns, lambda: [ask(*question) for question in questions])


@contextlib.contextmanager
def explained(host: Host) -> Iterator[None]:
    """Where the body fails, show what the host's kernel remembers and counted before anything is taken away."""
    try:
        yield
    except BaseException:
        for command in ("cat /proc/net/nf_conntrack", "nft list ruleset", "ip -s link", "cat /proc/net/softnet_stat",
                        "nstat -az IcmpOutRateLimitHost IcmpOutRateLimitGlobal IpInDiscards"):  # fmt: skip
            print(f"--- {command} on {host.name}\n{host.run(*command.split()).stdout}")
        raise


def served(endpoint: Attached) -> contextlib.AbstractContextManager[None]:
    """Run the server in an endpoint's namespace."""
    return server_in(endpoint.ns, SERVER)


@contextlib.contextmanager
def server_in(ns: str, code: str) -> Iterator[None]:
    """Run a server in a namespace."""
    command = ["ip", "netns", "exec", ns, sys.executable, "-c", code]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        try:
            yield
        finally:
            process.kill()
