"""What the rules do to frames: made by hand in a container's namespace and on the underlay, and looked for where they
would arrive. Each forgery is followed by an honest frame the same way; once that is there, the other is not coming."""

import functools
import socket

import handmade as frames
import pytest

from meshd.core.plan import names
from meshd.core.plan.changes.diff import diff
from meshd.core.plan.changes.ops import DelFdb
from meshd.core.plan.desired import desired_kernel_state
from meshd.core.plan.firewall_elements import link_local_from_mac
from meshd.core.plan.objects import FdbKey
from tests.kernel.iproute2 import ip_batch
from tests.kernel.onehost import MARK, NETWORK, UNDERLAY, VNI, WAIT_S, arrives, ip, packet_socket
from tests.support.safety import promise

FORGED = "a frame with a forged source is dropped"

# --- what comes back by the port that it came from -----------------------------------------------------------------
SOL_PACKET, PACKET_IGNORE_OUTGOING = 263, 23


def test_what_an_endpoint_with_published_ports_sends_to_all_does_not_come_back_to_it(site):
    """Its port is in hairpin mode: that alone would have duplicate address detection hear itself."""
    s = site(e1=("8080:80/tcp",))
    own, near = (packet_socket(s.boxes[n], "eth0") for n in (1, 2))
    with own, near:
        own.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
        for group in (b"\xff" * 6, bytes.fromhex("333300000001"), bytes.fromhex("01005e000001")):
            to_all = functools.partial(lambda group, mark: own.send(group + honest(s, mark)[6:]), group)
            assert arrives(near, to_all, lambda mark: own.send(honest(s, mark))), "its neighbours hear it"
            assert not arrives(own, to_all, lambda mark: near.send(
                frames.ether(s.mac(1), s.mac(2), frames.IP, frames.ip4(s.v4(2), s.v4(1), frames.udp(1, 2, mark)))
            ))  # fmt: skip


# --- what a container sends ---------------------------------------------------------------------------------------
def honest(s, mark):
    return frames.ether(s.mac(2), s.mac(1), frames.IP, frames.ip4(s.v4(1), s.v4(2), frames.udp(1, 2, mark)))


def from_mac(s, src):
    return lambda mark: honest(s, mark)[:6] + src + honest(s, mark)[12:]


def v4(s, src, sport=1, dport=2):
    return lambda mark: frames.ether(
        s.mac(2), s.mac(1), frames.IP, frames.ip4(src, s.v4(2), frames.udp(sport, dport, mark))
    )


def v6(s, src, payload, protocol=17):
    return lambda mark: frames.ether(
        s.mac(2), s.mac(1), frames.IP6, frames.ip6(src, s.v6(2), payload(mark), protocol)
    )


def arp(s, sender_mac, sender, operation=2):
    return lambda mark: frames.ether(
        s.mac(2), s.mac(1), frames.ARP, frames.arp(operation, sender_mac, sender, s.mac(2), s.v4(2)) + mark
    )


def nd(s, src, kind, target):
    return v6(s, src, lambda mark: frames.neighbour(kind, target, mark), 58)


def tagged(frame):
    """With a VLAN tag 0, which a receiver takes off without a word."""
    return lambda mark: frame(mark)[:12] + b"\x81\x00\x00\x00" + frame(mark)[12:]


NOBODY4, NOBODY6 = bytes(4), bytes(16)
GATEWAY4, GATEWAY6 = ip("10.77.0.1"), ip("fd77::1")
CHOSEN = ip("fe80::1")
RA = 134

PASS = {
    "udp": lambda s: v4(s, s.v4(1)),
    "udp v6": lambda s: v6(s, s.v6(1), lambda mark: frames.udp(1, 2, mark)),
    "udp v6 link-local": lambda s: v6(s, link_local_from_mac(s.mac(1)), lambda mark: frames.udp(1, 2, mark)),
    "a link-local address of its own choice": lambda s: v6(s, CHOSEN, lambda mark: frames.udp(1, 2, mark)),
    "advertisement of that address": lambda s: nd(s, CHOSEN, 136, CHOSEN),
    "arp reply": lambda s: arp(s, s.mac(1), s.v4(1)),
    "arp request": lambda s: arp(s, s.mac(1), s.v4(1), 1),
    "arp probe": lambda s: arp(s, s.mac(1), NOBODY4, 1),
    "solicitation": lambda s: nd(s, s.v6(1), 135, s.v6(2)),
    "duplicate address detection": lambda s: nd(s, NOBODY6, 135, s.v6(1)),
    "advertisement": lambda s: nd(s, s.v6(1), 136, s.v6(1)),
    "dhcp request": lambda s: v4(s, s.v4(1), 68, 67),
}
DROP = {
    "a neighbour's mac": lambda s: from_mac(s, s.mac(2)),
    "the gateway's mac": lambda s: from_mac(s, names.gateway_mac(NETWORK)),
    "a made-up mac": lambda s: from_mac(s, b"\x02\x01\x02\x03\x04\x05"),
    "a neighbour's address": lambda s: v4(s, s.v4(2)),
    "the gateway's address": lambda s: v4(s, GATEWAY4),
    "no address": lambda s: v4(s, NOBODY4, 68, 67),
    "a neighbour's v6 address": lambda s: v6(s, s.v6(2), lambda mark: frames.udp(1, 2, mark)),
    "a neighbour's link-local address": lambda s: v6(
        s, link_local_from_mac(s.mac(2)), lambda mark: frames.udp(1, 2, mark)
    ),
    "a link-local address outside fe80::/64": lambda s: v6(
        s, ip("fe80:1::1"), lambda mark: frames.udp(1, 2, mark)
    ),
    "the gateway's link-local address": lambda s: v6(
        s, link_local_from_mac(names.gateway_mac(NETWORK)), lambda mark: frames.udp(1, 2, mark)
    ),
    "a remote endpoint's link-local address": lambda s: v6(
        s, link_local_from_mac(s.mac(3)), lambda mark: frames.udp(1, 2, mark)
    ),
    "advertisement of a neighbour from a chosen address": lambda s: nd(
        s, CHOSEN, 136, link_local_from_mac(s.mac(2))
    ),
    "advertisement of an address that it has not used": lambda s: nd(s, CHOSEN, 136, ip("fe80::2")),
    "redirect from a chosen address": lambda s: v6(
        s, CHOSEN, lambda mark: frames.icmp6(137, bytes(36) + mark), 58
    ),
    "no v6 address": lambda s: v6(s, NOBODY6, lambda mark: frames.udp(1, 2, mark)),
    "arp for the gateway": lambda s: arp(s, s.mac(1), GATEWAY4),
    "arp for a neighbour": lambda s: arp(s, s.mac(1), s.v4(2)),
    "arp with another mac": lambda s: arp(s, s.mac(2), s.v4(1)),
    "advertisement of the gateway": lambda s: nd(s, s.v6(1), 136, GATEWAY6),
    "advertisement of a neighbour": lambda s: nd(s, s.v6(1), 136, s.v6(2)),
    "advertisement from the gateway": lambda s: nd(s, GATEWAY6, 136, GATEWAY6),
    "detection of a neighbour's address": lambda s: nd(s, NOBODY6, 135, s.v6(2)),
    "router advertisement": lambda s: v6(
        s, link_local_from_mac(s.mac(1)), lambda mark: frames.icmp6(RA, bytes(12) + mark), 58
    ),
    "a redirect from the gateway": lambda s: (
        lambda mark: frames.ether(
            s.mac(2), s.mac(1), frames.IP, frames.ip4(GATEWAY4, s.v4(2), b"\x05\x01" + bytes(6) + mark, 1)
        )
    ),
    "a solicitation from a neighbour": lambda s: nd(s, s.v6(2), 135, s.v6(2)),
    "redirect": lambda s: v6(s, s.v6(1), lambda mark: frames.icmp6(137, bytes(36) + mark), 58),
    "dhcp offer": lambda s: v4(s, s.v4(1), 67, 68),
    "dhcp offer from another port": lambda s: v4(s, s.v4(1), 1067, 68),
    "dhcpv6 reply": lambda s: v6(s, s.v6(1), lambda mark: frames.udp(547, 546, mark)),
    "dhcp offer to a relay": lambda s: v4(s, s.v4(1), 67, 67),
    "dhcpv6 reply to a relay": lambda s: v6(s, s.v6(1), lambda mark: frames.udp(547, 547, mark)),
    "dhcpv6 reply from another port": lambda s: v6(s, s.v6(1), lambda mark: frames.udp(1547, 546, mark)),
    "arp in a neighbour's frame": lambda s: (
        lambda mark: s.mac(2) + s.mac(3) + arp(s, s.mac(1), s.v4(1))(mark)[12:]
    ),
    "tagged router advertisement": lambda s: tagged(
        v6(s, link_local_from_mac(s.mac(1)), lambda mark: frames.icmp6(RA, bytes(12) + mark), 58)
    ),
    "tagged arp for the gateway": lambda s: tagged(arp(s, s.mac(1), GATEWAY4)),
    "neither arp nor ip": lambda s: lambda mark: frames.ether(s.mac(2), s.mac(1), 0x88CC, mark.ljust(50)),
}


ALLOWED = {
    "forwarding": {"a neighbour's address", "the gateway's address", "a neighbour's v6 address"},
    "router-advertisements": {"router advertisement"},
    "dhcp-server": {name for name in DROP if name.startswith("dhcp")},
}
"""What each word of ``--opt allow=`` lets through of what is dropped."""


@pytest.mark.parametrize("allow", ["", *ALLOWED, ",".join(ALLOWED)])
def test_what_a_container_sends_in_its_own_name_passes_and_nothing_else_but_what_is_allowed(site, allow):
    s = site(allow=allow)
    with packet_socket(s.boxes[1], "eth0") as out, packet_socket(s.boxes[2], "eth0") as into:
        came = {
            name: arrives(
                into, lambda mark, make=make: out.send(make(s)(mark)), lambda mark: out.send(honest(s, mark))
            )
            for name, make in {**PASS, **DROP}.items()
        }
    excepted = {name for word in allow.split(",") for name in ALLOWED.get(word, ())}
    with promise(FORGED):
        assert not [name for name in DROP.keys() - excepted if came[name]]
    assert {name for name, arrived in came.items() if arrived} == {*PASS, *excepted}


# --- what comes by the underlay -----------------------------------------------------------------------------------
def tunnelled(s, lan, vni, frame, port=4789):
    lan.sendto(frames.vxlan(vni, frame), (UNDERLAY[s.family]["here"], port))


def udp_from(s, who):
    def work():
        family = socket.AF_INET if s.family == 4 else socket.AF_INET6
        sock = socket.socket(family, socket.SOCK_DGRAM)
        sock.bind((UNDERLAY[s.family][who], 0))
        return sock

    return s.lan.call(work)


def inner(s, mark, src=None):
    packet = frames.ip4(s.v4(3), s.v4(2), frames.udp(1, 2, mark))
    return frames.ether(s.mac(2), src or s.mac(3), frames.IP, packet)


def test_a_chosen_link_local_address_is_kept_from_local_and_remote_neighbours(site):
    s = site()
    with (
        udp_from(s, "friend") as friend,
        packet_socket(s.boxes[1], "eth0") as out,
        packet_socket(s.boxes[2], "eth0") as into,
    ):

        def local(make):
            return arrives(into, lambda mark: out.send(make(mark)), lambda mark: out.send(honest(s, mark)))

        def remote(make):
            return arrives(
                into,
                lambda mark: tunnelled(s, friend, VNI, s.mac(2) + s.mac(3) + make(mark)[12:]),
                lambda mark: tunnelled(s, friend, VNI, inner(s, mark)),
            )

        def datagram(source):
            return v6(s, source, lambda mark: frames.udp(1, 2, mark))

        theirs = ip("fe80::3")
        assert local(datagram(CHOSEN))
        assert remote(nd(s, theirs, 136, theirs))
        assert remote(nd(s, link_local_from_mac(s.mac(3)), 136, s.v6(3)))
        with promise(FORGED):
            assert not remote(datagram(CHOSEN))
            assert not remote(nd(s, s.v6(3), 136, CHOSEN))
            assert not local(datagram(theirs))
            assert not local(nd(s, CHOSEN, 136, theirs))

        saved = s.host.run("nft", "list", "ruleset").stdout
        s.host.run("nft", "-f", "-", input=f"flush ruleset\n{saved}")
        assert local(datagram(CHOSEN))

        row = DelFdb(FdbKey(names.vxlan(NETWORK), s.mac(3), "self"))
        assert s.host.call(s.kernel.apply, [row]) == []
        assert local(datagram(theirs)), "its endpoint is gone"
        taken = [local(datagram(ip(f"fe80::1:{number}"))) for number in range(40)]
        assert taken[0]
        assert not taken[-1], "one container cannot fill the sets"
        assert local(datagram(CHOSEN))


@pytest.mark.parametrize("family", [4, 6])
def test_frames_with_our_vnis_come_from_members_only(site, family):
    s = site(family)
    with (
        udp_from(s, "friend") as friend,
        udp_from(s, "stranger") as stranger,
        packet_socket(s.boxes[2], "eth0") as into,
    ):

        def good(mark):
            tunnelled(s, friend, VNI, inner(s, mark))

        def came(sock, vni=VNI, **more):
            return arrives(into, lambda mark: tunnelled(s, sock, vni, inner(s, mark, **more)), good)

        assert came(friend)
        with promise(FORGED):
            assert not came(stranger)
            assert not came(friend, vni=VNI + 1)
            assert not came(stranger, vni=VNI + 1)
            assert not came(friend, src=b"\x02\x01\x02\x03\x04\x05")  # nobody's
            assert not came(friend, src=s.mac(1))  # a local endpoint's
            assert not came(friend, src=names.gateway_mac(NETWORK))


@pytest.mark.parametrize("family", [4, 6])
def test_frames_of_an_encrypted_network_come_by_the_tunnel_alone(site, family):
    """A veth pair with a name like the tunnel's stands for it."""
    s = site(family, encrypted=True)
    s.host.run("ip", "link", "add", "mw01234567", "type", "veth", "peer", "name", "w1", "netns", s.lan.name)
    for where, device, address in ((s.host, "mw01234567", "fd99::1"), (s.lan, "w1", "fd99::2")):
        ip_batch(where, f"addr add {address}/64 dev {device} nodad", f"link set {device} up")

    def by_the_tunnel():
        sock = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        sock.connect(("fd99::1", 4789))
        return sock

    with (
        udp_from(s, "friend") as friend,
        s.lan.call(by_the_tunnel) as tunnel,
        packet_socket(s.boxes[2], "eth0") as into,
    ):

        def good(mark):
            tunnel.send(frames.vxlan(VNI, inner(s, mark)))

        assert arrives(into, good, good)
        with promise("an encrypted network accepts no clear-text frame"):
            assert not arrives(into, lambda mark: tunnelled(s, friend, VNI, inner(s, mark)), good)


def test_a_container_is_no_member_even_with_a_member_s_address(site):
    s = site()
    s.host.run("nft", "add", "element", "inet", "meshd", "m_members4", "{ 10.77.0.11 }")
    with (
        udp_from(s, "friend") as friend,
        packet_socket(s.boxes[1], "eth0") as out,
        packet_socket(s.boxes[2], "eth0") as into,
    ):

        def injected(mark):
            datagram = frames.udp(4000, 4789, frames.vxlan(VNI, inner(s, mark)))
            out.send(
                frames.ether(
                    names.gateway_mac(NETWORK), s.mac(1), frames.IP, frames.ip4(s.v4(1), GATEWAY4, datagram)
                )
            )

        def came():
            return arrives(into, injected, lambda mark: tunnelled(s, friend, VNI, inner(s, mark)))

        with promise(FORGED):
            assert not came()
        s.host.run("nft", "flush", "chain", "inet", "meshd", "m_containers")
        assert came()  # so the rule was what held it back


def test_other_vxlan_traffic_is_left_alone_and_our_own_machine_cannot_inject(site):
    s = site()
    for name, vni, port in (("other0", VNI + 7, 4789), ("other1", VNI, 8472)):
        ip_batch(
            s.host,
            f"link add {name} type vxlan id {vni} dstport {port} local 192.0.2.1",
            f"link set {name} up",
        )
    with udp_from(s, "stranger") as stranger, udp_from(s, "friend") as friend:
        for name, vni, port in (("other0", VNI + 7, 4789), ("other1", VNI, 8472)):
            with packet_socket(s.host, name) as into:
                frame = lambda mark, vni=vni, port=port: tunnelled(s, stranger, vni, inner(s, mark), port)  # noqa: E731
                assert arrives(into, frame, frame)

        def local(mark):
            def work():
                with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                    tunnelled(s, sock, VNI, inner(s, mark))

            s.host.call(work)

        with packet_socket(s.boxes[2], "eth0") as into, promise(FORGED):
            assert not arrives(into, local, lambda mark: tunnelled(s, friend, VNI, inner(s, mark)))


@pytest.mark.parametrize("family", [4, 6])
def test_a_machine_of_the_lan_cannot_send_with_a_container_s_address(site, family):
    """Nothing in the kernel keeps an IPv6 packet back for where it came from, and for IPv4 only strict rp_filter."""
    s = site(family)
    (nic,) = s.host.json("ip", "-j", "link", "show", "dev", "u0")
    to = bytes.fromhex(nic["address"].replace(":", ""))

    def listening():
        sock = socket.socket(socket.AF_INET if family == 4 else socket.AF_INET6, socket.SOCK_DGRAM)
        sock.bind((UNDERLAY[family]["here"], 4000))
        sock.settimeout(WAIT_S)
        return sock

    def from_(source):
        where = (source, ip(UNDERLAY[family]["here"]))
        kind = frames.IP if family == 4 else frames.IP6
        return lambda mark: out.send(
            frames.ether(to, b"\x02" * 6, kind, frames.checked(*where, 17, frames.udp(1, 4000, mark)))
        )

    honest = from_(ip(UNDERLAY[family]["stranger"]))
    address = s.v4 if family == 4 else s.v6
    with packet_socket(s.lan, "u1") as out, s.host.call(listening) as into:
        came = {n: arrives(into, from_(address(n)), honest) for n in (1, 2, 3)}
        with promise(FORGED):
            assert came == {1: False, 2: False, 3: False}  # 3 is another host's
        assert arrives(into, from_(ip("198.51.100.7" if family == 4 else "2001:db8:1::7")), honest)
        s.host.run("nft", "flush", "chain", "inet", "meshd", "m_raw")
        assert arrives(into, from_(address(1)), honest)  # so the rule was what held it back


def test_a_flush_is_undone_and_a_forgery_is_dropped_again(site):
    s = site()
    want = desired_kernel_state(s.view)
    with packet_socket(s.boxes[1], "eth0") as out, packet_socket(s.boxes[2], "eth0") as into:

        def forged():
            send = DROP["a neighbour's address"](s)
            return arrives(into, lambda mark: out.send(send(mark)), lambda mark: out.send(honest(s, mark)))

        s.host.run("nft", "add table inet theirs")
        with promise(FORGED):
            assert not forged()
        s.host.run("nft", "delete table bridge meshd")
        assert forged()  # so the rule was what held it back
        found = s.host.call(s.kernel.dump, MARK, want.firewall).ours
        assert s.host.call(s.kernel.apply, diff(want, found, deletions=True)) == []
        with promise(FORGED):
            assert not forged()
        assert "theirs" in s.host.run("nft", "list", "tables").stdout
