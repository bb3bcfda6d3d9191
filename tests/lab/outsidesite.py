"""The world outside a lab, for tests of egress rules: a DNS zone that a test can edit, and servers on the LAN."""

import contextlib
import os
import select

import dns.message
import dns.rrset
import pytest

from meshctl.lab import wires
from tests.lab import dnssite
from tests.support.sockets import ANSWER_S, SILENCE_S, Server, ask, socket_in

PUBLIC = [f"198.51.100.{last}" for last in range(110, 120)]
PUBLIC6 = [f"2001:db8:100::{last}" for last in range(110, 120)]
PRIVATE, PRIVATE6, LINK_LOCAL = "172.31.9.1", "fd99::1", "169.254.77.1"
ON_LAN, ON_LAN6 = "192.0.2.110", "2001:db8::110"  # public, but in the hosts' own subnets
PORT, OTHER_PORT, UDP_PORT = 8000, 8001, 8002


class Zone(dict):
    """Maps a name to its addresses, or to the name that it is an alias of."""

    ttl = 300
    inbox = None  # receives the datagrams to UDP_PORT of all outside addresses

    def gets_datagram(self, sock, ip, seconds=ANSWER_S):
        """Return whether a single datagram arrives. Unlike a SYN, it is not repeated if it is dropped."""
        sock.sendto(token := os.urandom(8), (ip, UDP_PORT))
        return bool(select.select([self.inbox], [], [], seconds)[0]) and self.inbox.recv(100) == token

    def replies(self, _server, packet, **_):
        reply = dns.message.make_response(dns.message.from_wire(packet), recursion_available=True)
        name, kind = reply.question[0].name.to_text().lower()[:-1], reply.question[0].rdtype.name
        while isinstance(found := self.get(name, []), str):
            reply.answer.append(dns.rrset.from_text(f"{name}.", self.ttl, "IN", "CNAME", f"{found}."))
            name = found
        if ips := [ip for ip in found if kind == ("AAAA" if ":" in ip else "A")]:
            reply.answer.append(dns.rrset.from_text(f"{name}.", self.ttl, "IN", kind, *ips))
        return [reply.to_wire()]


@contextlib.contextmanager
def outside_of(lab):
    """Run the resolvers, and servers at all addresses above. Yield the zone."""
    lan, zone = wires.lan_namespace(lab.id), Zone()
    with contextlib.ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(dnssite, "replies", zone.replies)
        stack.enter_context(dnssite.site_on(lab))
        ips = [*PUBLIC, *PUBLIC6, PRIVATE, PRIVATE6, LINK_LOCAL, ON_LAN, ON_LAN6]
        wires.batch(lan, [f"addr add {ip} dev {wires.LAN_BRIDGE}" + " nodad" * (":" in ip) for ip in ips])
        for host in lab.hosts:
            wires.batch(host.ns, [f"route add {ip} dev eth0" for ip in (PRIVATE, PRIVATE6, LINK_LOCAL)])
        for port in (PORT, OTHER_PORT):
            stack.enter_context(contextlib.closing(Server(lan, "outside", port)))
        zone.inbox = stack.enter_context(socket_in(lan, "::", "udp"))
        zone.inbox.bind(("::", UDP_PORT))
        yield zone


def reaches(ns, ip, port=PORT):
    return isinstance(ask(ns, ip, port), tuple)


def is_dropped(ns, ip, port=PORT):
    return ask(ns, ip, port, seconds=SILENCE_S) == "TimeoutError"
