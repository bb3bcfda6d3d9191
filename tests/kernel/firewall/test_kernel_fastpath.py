"""Packets between containers of two hosts pass neither bridge nor firewall: they get through where these drop everything.
What is to be guarded does not take that way. Needs a kernel with nftables' family netdev."""

import errno
import re
import socket
from pathlib import Path

import handmade as frames
import msgspec
import pytest
from structlog.testing import capture_logs

from meshd.errors import KernelError
from meshd.kernel.firewall import fastpath
from meshd.plan import names
from meshd.plan.changes.diff import diff
from meshd.plan.changes.ops import DelLink, PutLink
from meshd.plan.desired import desired
from meshd.plan.objects import Link, Shortcut
from tests.kernel.onehost import MARK, NETWORK, UNDERLAY, VNI, arrives, end, packet_socket

CLOSED = "table bridge closed { chain way { type filter hook prerouting priority -400; policy drop; }; }"
"""No frame passes a bridge."""

NOBODYS = b"\x02\x01\x02\x03\x04\x05"
TABLE = "meshd" + fastpath.SUFFIX


class Friends:
    """A container here (1), and one of another host (3), for which a socket on the LAN stands."""

    def __init__(self, site):
        self.site = site
        self.here = packet_socket(site.boxes[1], "eth0")
        self.there = site.lan.call(self._open)

    def _open(self):
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        sock.bind((UNDERLAY[4]["friend"], 4789))
        sock.settimeout(60)
        return sock

    def sent(self, make):
        """Tell whether a frame of container 1's arrives there."""
        return arrives(
            self.there,
            lambda mark: self.here.send(make(mark)),
            lambda mark: self.here.send(self.good(1, 3)(mark)),
        )

    def brought(self, make):
        """Tell whether a frame of container 3's arrives here."""

        def tunnelled(frame):
            self.there.sendto(frames.vxlan(VNI, frame), (UNDERLAY[4]["here"], 4789))

        return arrives(
            self.here, lambda mark: tunnelled(make(mark)), lambda mark: tunnelled(self.good(3, 1)(mark))
        )

    def good(self, of, to, *, mac=None, src=None, ports=(1, 2)):
        s = self.site
        return lambda mark: frames.ether(
            s.mac(to),
            mac or s.mac(of),
            frames.IP,
            frames.ip4(src or s.v4(of), s.v4(to), frames.udp(*ports, mark)),
        )

    def good6(self, of, to, *, src=None, ports=(1, 2)):
        s = self.site
        return lambda mark: frames.ether(
            s.mac(to), s.mac(of), frames.IP6, frames.ip6(src or s.v6(of), s.v6(to), frames.udp(*ports, mark))
        )

    def close(self):
        self.here.close()
        self.there.close()


@pytest.fixture
def friends(site):
    made = Friends(site())
    if made.site.kernel.fastpath.refused:
        pytest.skip("needs nftables' family netdev")
    made.site.host.run("nft", CLOSED)
    yield made
    made.close()


def reconcile(site):
    """Have the kernel hold what is wanted, as a comparison does."""
    have = site.host.call(site.kernel.dump, MARK, desired(site.view).firewall).ours
    todo = diff(desired(site.view), have, deletions=True)
    assert site.host.call(site.kernel.apply, todo) == []
    return todo


def test_what_a_container_sends_as_itself_takes_the_short_way_and_nothing_else_does(friends):
    s = friends.site
    assert friends.sent(friends.good(1, 3))
    assert friends.sent(friends.good6(1, 3))
    assert not friends.sent(friends.good(1, 3, mac=NOBODYS))
    assert not friends.sent(friends.good(1, 3, src=s.v4(2)))
    assert not friends.sent(friends.good(1, 3, ports=(67, 1))), "as a DHCP server"
    assert not friends.sent(friends.good(1, 3, ports=(1, 68)))
    assert not friends.sent(friends.good6(1, 3, src=s.v6(2)))
    assert not friends.sent(friends.good6(1, 3, ports=(547, 1))), "as a DHCPv6 server"
    assert not friends.sent(friends.good6(1, 3, ports=(1, 546)))
    assert friends.sent(
        lambda mark: frames.ether(
            s.mac(3), s.mac(1), frames.IP, frames.ip4(s.v4(1), s.v4(3), frames.syn(67, 68, mark), 6)
        )
    ), "TCP is no DHCP"
    assert not friends.sent(
        lambda mark: frames.ether(
            s.mac(3),
            s.mac(1),
            frames.IP6,
            frames.ip6(s.v6(1), s.v6(3), frames.neighbour(136, s.v6(2), mark), 58),
        )
    )
    assert not friends.sent(
        lambda mark: frames.ether(
            s.mac(3), s.mac(1), frames.ARP, frames.arp(2, s.mac(1), s.v4(2), s.mac(3), s.v4(3)) + mark
        )
    )


def test_a_container_gets_by_the_short_way_what_comes_from_whom_it_has_written_to(friends):
    assert friends.sent(friends.good(1, 3))
    assert friends.brought(friends.good(3, 1))
    assert friends.brought(friends.good6(3, 1))
    for mac in (NOBODYS, friends.site.mac(2), names.gateway_mac(NETWORK)):
        assert not friends.brought(friends.good(3, 1, mac=mac))


def test_neighbours_and_the_gateway_are_reached_by_the_bridge(friends):
    s = friends.site
    for mac in (s.mac(2), names.gateway_mac(NETWORK), b"\xff" * 6):
        assert not friends.sent(lambda mark, mac=mac: mac + friends.good(1, 3)(mark)[6:])


def test_an_endpoint_that_comes_here_is_sought_on_no_other_host_any_more(friends):
    s = friends.site
    assert friends.sent(friends.good(1, 3))

    def known(name):
        return s.mac(3).hex().lstrip("0") in s.host.run("nft", "list", "set", "netdev", TABLE, name).stdout

    assert (known("asked"), known("near")) == (True, False)
    assert "expires" in s.host.run("nft", "list", "set", "netdev", TABLE, "asked").stdout
    port, fastpath = names.veth(end(2)), s.kernel.fastpath
    moved = msgspec.structs.replace(fastpath.wanted[port], mac=s.mac(3))
    fastpath.put(Link(port, "veth", "", 0, shortcut=moved))
    s.host.call(fastpath.settle)
    assert (known("asked"), known("near")) == (False, True)


@pytest.mark.parametrize("harm", ["nft flush ruleset", f"ip link del {names.vxlan(NETWORK)}"])
def test_it_is_there_again_after_others_took_it_away(friends, harm):
    s = friends.site
    s.host.run(*harm.split())
    reconcile(s)
    s.host.run("nft", "-f", "-", input=f"table bridge closed\ndelete table bridge closed\n{CLOSED}\n")
    assert friends.sent(friends.good(1, 3))
    assert friends.brought(friends.good(3, 1))
    assert reconcile(s) == []


def test_a_port_that_goes_leaves_nothing_behind(friends):
    s = friends.site
    port = names.veth(end(1))
    assert port in s.host.run("nft", "list", "table", "netdev", TABLE).stdout
    s.host.call(s.kernel.apply, [DelLink(port)])
    left = s.host.run("nft", "list", "table", "netdev", TABLE).stdout
    assert port not in left
    assert s.mac(1).hex().lstrip("0") not in left
    assert s.mac(2).hex().lstrip("0") in left


def test_a_host_without_it_has_the_long_way_and_nothing_to_put_right(site, monkeypatch):
    monkeypatch.setattr(fastpath, "_RULES", "nonsense\n")
    s = site()
    assert s.kernel.fastpath.refused
    assert [op for op in reconcile(s) if isinstance(op, PutLink)] == []
    assert TABLE not in s.host.run("nft", "list", "tables").stdout


class Refusing:
    """The firewall of a kernel without the family netdev."""

    def run(self, script):
        raise KernelError("nft", errno=errno.EOPNOTSUPP, words="Operation not supported")


def test_a_kernel_that_refuses_the_table_is_told_of_once_and_not_asked_again():
    path = fastpath.FastPath(Refusing(), "meshd", lambda devices: dict.fromkeys(devices, 1))
    with capture_logs() as said:
        for name in ("mh1", "mh2"):
            path.put(Link(name, "veth", "", 1450, shortcut=Shortcut("mv1", NOBODYS, NOBODYS, (b"\n\0\0\1",))))
            path.settle()
    assert [(line["log_level"], line["event"]) for line in said] == [
        ("warning", "packets between containers of two hosts take the long way")
    ]
    assert "Operation not supported" in said[0]["why"]


def test_what_a_killed_daemon_leaves_goes_by_the_units_own_command(friends):
    unit = (Path(__file__).parents[3] / "systemd" / "meshd.service").read_text()
    (command,) = re.findall(r"^ExecStopPost=-/bin/sh -c '(nft .*)'$", unit, re.MULTILINE)
    s = friends.site
    s.host.run("sh", "-ec", command)
    assert TABLE not in s.host.run("nft", "list", "tables").stdout
    s.host.run("nft", "delete", "table", "bridge", "closed")
    assert friends.sent(friends.good(1, 3))
    s.host.run("sh", "-ec", command)  # there is nothing left


def test_a_daemon_that_stops_takes_it_away(friends):
    s = friends.site
    s.host.call(s.kernel.fastpath.clear)
    assert TABLE not in s.host.run("nft", "list", "tables").stdout


@pytest.mark.parametrize("then", ["its record comes", "it is deleted"])
def test_beside_a_port_without_a_record_nobody_has_the_short_way_which_would_lead_its_frames_away(
    friends, then
):
    site, stray = friends.site, "mh0badf00d"

    def short_ways():
        return site.host.run("nft", "list", "map", "netdev", TABLE, "tunnels4").stdout

    before = short_ways()
    site.host.run("ip", "link", "add", stray, "master", names.bridge(NETWORK), "type", "veth", "peer", "far")
    site.host.run("ip", "link", "set", stray, "alias", names.alias(MARK, NETWORK))
    found = site.host.call(site.kernel.dump, MARK).ours.links[stray]
    assert ("elements" in before, "elements" in short_ways()) == (True, False)
    shortcut = Shortcut(names.vxlan(NETWORK), names.gateway_mac(NETWORK), NOBODYS, ())
    op = (
        DelLink(stray)
        if then == "it is deleted"
        else PutLink(msgspec.structs.replace(found, shortcut=shortcut))
    )
    assert site.host.call(site.kernel.apply, [op]) == []
    assert friends.sent(friends.good(1, 3))
