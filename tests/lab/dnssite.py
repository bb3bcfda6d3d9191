"""A site's DNS for lab tests: resolvers on the lab's LAN, and clients in any namespace.

Both run inside the test's process, on sockets that were opened in the namespace.
"""

import contextlib
import ipaddress
import socket
import socketserver
import threading
import time
from collections.abc import Iterator

import dns.exception
import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from meshctl.namespaces.netns import call_in_namespace

FIRST, SECOND, FIRST6, CLOSED, CLOSED6 = (
    "192.0.2.101",
    "192.0.2.102",
    "2001:db8::101",
    "192.0.2.103",
    "2001:db8::103",
)
ANSWERS = {FIRST: "203.0.113.1", SECOND: "203.0.113.2", FIRST6: "203.0.113.6"}
"""Each resolver has a wildcard A record of its own. Nothing listens at CLOSED and CLOSED6."""

RECORDS = {
    "AAAA": "2001:db8:1::1",
    "MX": "10 mail.example.",
    "SRV": "0 0 443 www.example.",
    "SOA": "ns.example. admin.example. 1 2 3 4 5",
    "NS": "ns.example.",
    "PTR": "www.example.",
    "CAA": '0 issue "ca.example"',
    "HTTPS": "1 . alpn=h2",
    "DS": "1 13 2 " + "00" * 32,
    "DNSKEY": "257 3 13 AAAA",
}


def within(ns, work):
    with open(f"/run/netns/{ns}") as file:
        return call_in_namespace(file.fileno(), ns, work)


def family_of(address):
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def replies(server, packet, *, tcp):
    """Return a resolver's replies. Labels steer it: silent, slow, code-N, and size-N for TXT."""
    try:
        query = dns.message.from_wire(packet)
        reply = dns.message.make_response(query, recursion_available=True)
        name, kind = query.question[0].name, dns.rdatatype.to_text(query.question[0].rdtype)
    except (dns.exception.DNSException, IndexError):
        return [packet[:2] + b"\x80\x01" + bytes(8)]
    labels = dict(label.partition("-")[::2] for label in name.to_text().lower().split("."))
    if "silent" in labels:
        return []
    time.sleep(2 if "slow" in labels else 0)
    reply.set_rcode(int(labels.get("code", 0)))
    reply.flags |= query.flags & (dns.flags.AD | dns.flags.CD)
    text = " ".join(['"' + "x" * 99 + '"'] * (int(labels.get("size", 100)) // 100))
    data = {**RECORDS, "A": ANSWERS[server], "TXT": text}.get(kind)
    if data and not reply.rcode():
        reply.answer.append(dns.rrset.from_text(name, 3600, "IN", kind, data))
    if not tcp and len(reply.to_wire(max_size=65535)) > max(query.payload, 512):
        reply.answer.clear()
        reply.flags |= dns.flags.TC
    return [reply.to_wire(max_size=65535)] * (3 if kind == "AXFR" and tcp else 1)


class Site:
    """``heard``: (server, packet) of each query that has reached a resolver."""

    def __init__(self):
        self.heard = []

    @contextlib.contextmanager
    def serving(self, ns, address):
        heard = self.heard

        class Handler(socketserver.BaseRequestHandler):
            def handle(self):
                if isinstance(self.request, tuple):
                    packet, sock = self.request
                    heard.append((address, packet))
                    for reply in replies(address, packet, tcp=False):
                        sock.sendto(reply, self.client_address)
                    return
                with contextlib.suppress(OSError):
                    while packet := receive(self.request):
                        heard.append((address, packet))
                        for reply in replies(address, packet, tcp=True):
                            send(self.request, reply)

        settings = {"address_family": family_of(address), "daemon_threads": True, "allow_reuse_address": True}
        with contextlib.ExitStack() as stack:
            for base in (socketserver.ThreadingUDPServer, socketserver.ThreadingTCPServer):
                kind = type("Server", (base,), settings)
                server = stack.enter_context(within(ns, lambda kind=kind: kind((address, 53), Handler)))
                server.socket.setsockopt(socket.SOL_SOCKET, 33, 4 << 20)  # SO_RCVBUFFORCE
                threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
                stack.callback(server.shutdown)
            yield


@contextlib.contextmanager
def site_on(lab) -> Iterator[Site]:
    """Run the site's resolvers on a lab's LAN."""
    lan, site = wires.lan_namespace(lab.id), Site()
    added = [f"{each}/64 nodad" if ":" in each else f"{each}/24" for each in (*ANSWERS, CLOSED, CLOSED6)]
    wires.batch(lan, [f"addr add {each} dev {wires.LAN_BRIDGE}" for each in added])
    with contextlib.ExitStack() as stack:
        for address in ANSWERS:
            stack.enter_context(site.serving(lan, address))
        yield site


def use_resolv_conf(host, text, *, until):
    """Give a lab host its own resolv.conf, and wait until the resolver ``until`` is redirected."""
    assert host.run("sh", "-c", 'printf %s "$0" >/etc/resolv.conf', text).returncode == 0
    listing = ("nft", "list", "table", "inet", "meshd_names")
    wanted = str(ipaddress.ip_address(until))
    wait_for("queries are redirected", 30, lambda: wanted in host.run(*listing).stdout)


def connect(ns, server, *, tcp=False, port=53, timeout=5.0, source=None):
    """Return a socket in a namespace that is connected to a server."""
    kind = socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM
    sock = within(ns, lambda: socket.socket(family_of(server), kind))
    try:
        sock.settimeout(timeout)
        if source:
            sock.bind((source, 0))
        sock.connect((server, port))
    except OSError:
        sock.close()
        raise
    return sock


def send(sock, packet):
    sock.sendall(len(packet).to_bytes(2, "big") + packet if sock.type == socket.SOCK_STREAM else packet)


def receive(sock):
    """Return the next message, or b"" at the end of a stream."""
    if sock.type != socket.SOCK_STREAM:
        return sock.recv(65535)

    def exactly(count):
        data = b""
        while len(data) < count and (more := sock.recv(count - len(data))):
            data += more
        return data

    return exactly(int.from_bytes(exactly(2), "big"))


def look_up(sock, name, kind="A"):
    """Return the sorted records of the answer, or else its code, or else the name of the socket error."""
    query = dns.message.make_query(name, kind)
    try:
        send(sock, query.to_wire())
        while not query.is_response(reply := dns.message.from_wire(receive(sock))):
            pass  # a late reply to an earlier query
    except (OSError, dns.message.ShortHeader) as error:
        return [type(error).__name__]
    found = sorted(each.to_text() for rrset in reply.answer for each in rrset)
    return found or [dns.rcode.to_text(reply.rcode())]


def ask(ns, name, kind="A", server=FIRST, **options):
    """Look a name up from a new socket."""
    try:
        with connect(ns, server, **options) as sock:
            return look_up(sock, name, kind)
    except OSError as error:
        return [type(error).__name__]
