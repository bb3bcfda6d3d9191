"""What leaves a host: nothing with a container's own address, no reset of a connection that is a container's, and VXLAN
frames from VXLAN devices alone. Each packet is followed by an honest one the same way; once that is there, the other is
not coming."""

import contextlib
import functools
import socket
import struct
from pathlib import Path

import handmade as frames
import pytest

from meshd.core.plan import names
from meshd.core.plan.changes.diff import diff
from meshd.core.plan.desired import desired_kernel_state
from tests.kernel.iproute2 import ip_batch
from tests.kernel.onehost import MARK, NETWORK, UNDERLAY, VNI, WAIT_S, arrives, ip, packet_socket, token
from tests.support.safety import promise

FAR = 1 << 30  # sequence numbers further on than any window reaches
PORT = 7000
IPV6_FREEBIND = 78


def family_of(s):
    return socket.AF_INET if s.family == 4 else socket.AF_INET6


def kind_of(s):
    return frames.IP if s.family == 4 else frames.IP6


def address_of(s, n):
    return (s.v4 if s.family == 4 else s.v6)(n)


def text_of(s, n):
    return socket.inet_ntop(family_of(s), address_of(s, n))


def mac_of(netns, device):
    (link,) = netns.json("ip", "-j", "link", "show", "dev", device)
    return bytes.fromhex(link["address"].replace(":", ""))


def open_outward(s):
    """Have the host forward, and the containers use it."""
    s.host.run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
    for n, box in s.boxes.items():
        box.run("ip", "addr", "add", f"{text_of(s, n)}/{24 if s.family == 4 else 64}", "dev", "eth0",
                *([] if s.family == 4 else ["nodad"]))  # fmt: skip
        box.run("ip", "route", "add", "default", "via", "10.77.0.1" if s.family == 4 else "fd77::1")


def listener(s, netns, where, port):
    def work():
        sock = socket.socket(family_of(s))
        sock.settimeout(WAIT_S)
        sock.bind((where, port))
        sock.listen()
        return sock

    return netns.call(work)


def client(s, netns, where, port):
    def work():
        sock = socket.socket(family_of(s))
        sock.settimeout(WAIT_S)
        sock.connect((where, port))
        return sock

    return netns.call(work)


def seen_until(sniffer, mark):
    """Return what was on the wire until a packet with ``mark``."""
    seen = []
    while not any(mark in data for data in seen[-1:]):
        seen.append(sniffer.recv(2048))
    return seen


def stray(s, frame):
    """Return the packet of a frame that carries TCP, as a segment that no window has room for."""
    packet = frame[14:]
    addresses, start = (packet[12:20], 20) if s.family == 4 else (packet[8:40], 40)
    sport, dport, seq, ack = struct.unpack_from(">HHII", packet, start)
    segment = frames.tcp(sport, dport, frames.ACK, b"stray", seq=(seq + FAR) % (1 << 32), ack=ack)
    half = len(addresses) // 2
    return frames.checked(addresses[:half], addresses[half:], 6, segment)


@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("how", ["a client that is masqueraded", "a published port"])
def test_a_segment_outside_the_window_ends_no_connection_of_a_container(site, family, how):
    s = site(family, e1=(f"{PORT}:80/tcp",))
    open_outward(s)
    here, other = UNDERLAY[family]["here"], UNDERLAY[family]["stranger"]
    with contextlib.ExitStack() as held:
        wire = held.enter_context(packet_socket(s.lan, "u1"))
        if how == "a published port":
            server = held.enter_context(listener(s, s.boxes[1], text_of(s, 1), 80))
            outside = held.enter_context(client(s, s.lan, here, PORT))
            inside, _ = server.accept()
        else:
            server = held.enter_context(listener(s, s.lan, other, PORT))
            inside = held.enter_context(client(s, s.boxes[1], other, PORT))
            outside, _ = server.accept()
        held.enter_context(inside if how == "a published port" else outside)

        def goes_on():
            mark = token()
            outside.sendall(mark)
            assert mark in inside.recv(100)
            frame = seen_until(wire, mark)[-1]
            wire.send(frame[:14] + stray(s, frame))
            mark = token()
            inside.sendall(mark)
            assert mark in outside.recv(100)

        goes_on()
        s.host.run("nft", "flush", "chain", "inet", "meshd", "m_leaving")
        with pytest.raises(ConnectionResetError):
            goes_on()  # so the rule was what held it back


@pytest.mark.parametrize("family", [4, 6])
def test_nothing_leaves_with_a_container_s_own_address(site, family):
    s = site(family)
    open_outward(s)
    other = UNDERLAY[family]["stranger"]
    s.host.run("nft", "-f", "-", input="""
        table inet theirs {
            chain raw { type filter hook prerouting priority raw; udp dport 9999 notrack; }
        }""")  # fmt: skip
    gateway = mac_of(s.host, s.bridge)
    with (
        listener(s, s.lan, other, PORT),
        client(s, s.boxes[1], other, PORT) as inside,
        packet_socket(s.boxes[1], "eth0") as out,
        packet_socket(s.lan, "u1") as wire,
    ):
        own, there, mark = text_of(s, 1), other, token()
        inside.sendall(mark)
        frame = seen_until(out, mark)[-1]

        def sent(packet):
            """Return what came out."""
            out.send(frames.ether(gateway, s.mac(1), kind_of(s), packet))
            mark = token()
            honest = frames.checked(ip(own), ip(there), 17, frames.udp(1, 2, mark))
            out.send(frames.ether(gateway, s.mac(1), kind_of(s), honest))
            seen = seen_until(wire, mark)
            assert ip(UNDERLAY[family]["here"]) in seen[-1], "what is honest is masqueraded"
            return [data for data in seen if ip(own) in data]

        packets = {
            "outside the window": stray(s, frame),
            "of no connection": frames.checked(ip(own), ip(there), 6, frames.tcp(5, PORT, frames.RST)),
            "not tracked": frames.checked(ip(own), ip(there), 17, frames.udp(1, 9999, b"untracked")),
        }
        leaked = {name: sent(packet) for name, packet in packets.items()}
        with promise("no packet leaves with a container's own address"):
            assert leaked == {name: [] for name in packets}
        s.host.run("nft", "flush", "chain", "inet", "meshd", "m_leaving")
        assert {name: len(sent(packet)) for name, packet in packets.items()} == dict.fromkeys(packets, 1)


@pytest.mark.long
@pytest.mark.parametrize("family", [4, 6])
def test_a_flow_that_began_while_the_tables_were_flushed_is_masqueraded_once_they_are_back(site, family):
    """By `systemctl restart nftables`, say. A remembered connection is asked nothing again as long as it goes on."""
    s = site(family)
    open_outward(s)
    want = desired_kernel_state(s.view)
    with packet_socket(s.lan, "u1") as wire, datagrams(s, s.boxes[1]) as inside:

        def source():
            mark = token()
            for _ in range(20):  # on a busy machine neighbours are found too late for the first
                inside.sendto(mark, (UNDERLAY[family]["stranger"], 4000))
                with contextlib.suppress(TimeoutError):
                    seen = seen_until(wire, mark)[-1]
                    return next(
                        text for text in (UNDERLAY[family]["here"], text_of(s, 1)) if ip(text) in seen
                    )
            raise TimeoutError

        wire.settimeout(3)

        s.host.run("nft", "flush", "ruleset")
        s.host.run("nft", "add table inet t; add chain inet t c { type filter hook forward priority 0; }; "
                   "add rule inet t c ct state established")  # fmt: skip
        assert source() == text_of(s, 1), "nobody masquerades"
        found = s.host.call(s.kernel.dump, MARK, want.firewall).ours
        assert s.host.call(s.kernel.apply, diff(want, found, deletions=True)) == []
        assert source() == UNDERLAY[family]["here"]


# --- the tunnel's port ----------------------------------------------------------------------------------------------
def datagrams(s, netns, source=""):
    """Return a process's socket. ``source``: the address that it says it has, though it has not."""

    def work():
        sock = socket.socket(family_of(s), socket.SOCK_DGRAM)
        if source:
            sock.setsockopt(socket.IPPROTO_IPV6, IPV6_FREEBIND, 1)  # needs no privilege
            sock.bind((source, 0))
        return sock

    return netns.call(work)


@pytest.mark.parametrize("family", [4, 6])
def test_only_vxlan_devices_send_from_here_to_the_tunnel_s_port(site, make_netns, family):
    s, container_device = site(family), make_netns()
    where = UNDERLAY[family]
    behind_another_bridge(s, container_device)
    s.host.run("ip", "link", "add", "flannel.1", "type", "vxlan", "id", "1", "dstport", "4789",
               "local", where["here"], "remote", where["friend"])  # fmt: skip
    s.host.run("ip", "link", "set", "flannel.1", "up")
    with (
        packet_socket(s.boxes[1], "eth0") as container,
        packet_socket(s.host, "flannel.1") as flannel,
        packet_socket(s.lan, "u1") as wire,
        datagrams(s, s.host) as process,
        datagrams(s, container_device) as masqueraded,
        datagrams(s, s.host, source=where["stranger"] if family == 6 else "") as pretender,
    ):
        packet = functools.partial(frames.ip4, s.v4(1), s.v4(3))

        def honest(mark):
            container.send(frames.ether(s.mac(3), s.mac(1), frames.IP, packet(frames.udp(1, 2, mark))))

        def flannels(mark):
            flannel.send(frames.ether(b"\xff" * 6, b"\x02" * 6, frames.IP, packet(mark)))

        def leaves(sock, port=4789):
            def send(mark):
                with contextlib.suppress(PermissionError):  # what a process hears of a drop
                    sock.sendto(frames.vxlan(VNI, mark), (where["friend"], port))

            return arrives(wire, send, honest)

        assert arrives(wire, flannels, honest)
        forgers = (process, masqueraded, pretender)
        assert [leaves(sock, 8472) for sock in forgers] == [True] * 3, "any other port is open"
        with promise("no process can send VXLAN packets as this host"):
            assert [leaves(sock) for sock in forgers] == [False] * 3
        s.host.run("nft", "flush", "chain", "inet", "meshd", "m_leaving")
        assert [leaves(sock) for sock in forgers] == [True] * 3  # so the rule was what held them back


def behind_another_bridge(s, container_device):
    """Put a namespace behind a bridge that is not ours and masqueraded, as Docker's containers are."""
    net, bits = ("10.5.0.", 24) if s.family == 4 else ("fd05::", 64)
    s.host.run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
    s.host.run("ip", "-batch", "-", input=f"""
        link add docker0 type bridge
        link add guest0 type veth peer name eth0 netns {container_device.name}
        link set guest0 master docker0 up
        addr add {net}1/{bits} dev docker0 {"nodad" if s.family == 6 else ""}
        link set docker0 up""")  # fmt: skip
    s.host.run("nft", "-f", "-", input="""
        table inet docker { chain post { type nat hook postrouting priority srcnat; iifname "docker0" masquerade; }; }
        """)  # fmt: skip
    container_device.run("ip", "-batch", "-", input=f"""
        link set eth0 up
        addr add {net}2/{bits} dev eth0 {"nodad" if s.family == 6 else ""}
        route add default via {net}1""")  # fmt: skip


@pytest.mark.long
@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("how", ["routed", "bridged"])
def test_what_other_machines_send_to_the_tunnel_s_port_by_this_host_passes(site, make_netns, family, how):
    """It may be the router between members, or have one of them as a virtual machine on a bridge."""
    s, machine = site(family), make_netns()
    where = UNDERLAY[family]
    nodad = "nodad" if family == 6 else ""
    ip_batch(s.host, f"link add tap0 type veth peer name eth0 netns {machine.name}", "link set tap0 up")
    machine.run("ip", "link", "set", "eth0", "up")
    if how == "bridged":
        if not Path("/proc/sys/net/bridge").exists():
            pytest.skip("br_netfilter")
        s.host.run(
            "sysctl", "-qw", *(f"net.bridge.bridge-nf-call-{name}=1" for name in ("iptables", "ip6tables"))
        )
        s.host.run("ip", "-batch", "-", input="""
            link add virbr0 type bridge
            link set u0 master virbr0
            link set tap0 master virbr0
            link set virbr0 up""")  # fmt: skip
        mine = where["here"][:-1] + "7"
        machine.run("ip", "addr", "add", f"{mine}/{where['prefix']}", "dev", "eth0", *nodad.split())
    else:
        net, bits = ("198.51.100.", 24) if family == 4 else ("2001:db8:1::", 64)
        s.host.run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        s.host.run("ip", "addr", "add", f"{net}1/{bits}", "dev", "tap0", *nodad.split())
        machine.run("ip", "addr", "add", f"{net}2/{bits}", "dev", "eth0", *nodad.split())
        machine.run("ip", "route", "add", "default", "via", f"{net}1")
    with datagrams(s, machine) as member, packet_socket(s.lan, "u1") as wire:

        def sent(mark):
            member.sendto(frames.vxlan(VNI, mark), (where["friend"], 4789))

        def honest(mark):
            member.sendto(mark, (where["friend"], 4000))

        assert arrives(wire, sent, honest)


# --- clients whose source port is one of meshd's ------------------------------------------------------------------
def bound(s, netns, address, port):
    """Return a UDP socket. With IPv6, the address need not be the namespace's."""

    def work():
        sock = socket.socket(family_of(s), socket.SOCK_DGRAM)
        sock.settimeout(WAIT_S)
        if s.family == 6:
            sock.setsockopt(socket.IPPROTO_IPV6, IPV6_FREEBIND, 1)
        sock.bind((address, port))
        return sock

    return netns.call(work)


def sender(sock, to):
    def send(mark):
        with contextlib.suppress(PermissionError):
            sock.sendto(mark, to)

    return send


@pytest.mark.guest
@pytest.mark.parametrize("family", [4, 6])
def test_replies_to_meshds_ports_reach_outside_clients_but_no_member(site, make_netns, family):
    s, guest = site(family, e1=(f"{PORT}:80/udp",)), make_netns()
    open_outward(s)
    behind_another_bridge(s, guest)
    where = UNDERLAY[family]
    target = "ip to 10.5.0.2" if family == 4 else "ip6 to fd05::2"
    s.host.run("nft", "add chain inet docker pre { type nat hook prerouting priority dstnat; }; "
               f"add rule inet docker pre udp dport {PORT + 1} dnat {target}")  # fmt: skip
    s.lan.run("ip", "addr", "add", where["friend's other"], "dev", "u1", *["nodad"] * (family == 6))
    s.host.run("ip", "route", "replace", where["friend's other"], "dev", "u0")
    with (
        bound(s, s.boxes[1], "", 80) as published,
        bound(s, guest, "", PORT + 1) as dockers,
        bound(s, s.host, where["here"], PORT + 2) as own,
        packet_socket(s.lan, "u1") as wire,
    ):

        def answered(caller, port, server, called):
            with bound(s, s.lan, where[caller], port) as sock:
                sock.sendto(b"?", (where["here"], called))
                _, peer = server.recvfrom(100)
                return arrives(wire, sender(server, peer), sender(server, (peer[0], 4000)))

        calls = [
            (7947, published, PORT),
            (4789, published, PORT),
            (4789, dockers, PORT + 1),
            (4789, own, PORT + 2),
        ]
        assert [answered("stranger", *call) for call in calls] == [True] * len(calls)
        with promise("no reply reaches a member's gossip or VXLAN port"):
            for member in ("friend", "friend's other"):
                assert [answered(member, *call) for call in calls] == [False] * len(calls)


@pytest.mark.guest
@pytest.mark.parametrize("family", [4, 6])
def test_a_connection_that_was_forged_on_this_host_gets_no_reply_to_meshds_ports(site, family):
    """The stranger stands for a member's address that no record shows."""
    s = site(family, allow="forwarding", e1=(f"{PORT}:80/udp",))
    open_outward(s)
    here, victim = UNDERLAY[family]["here"], UNDERLAY[family]["stranger"]
    s.host.run("sysctl", "-qw", *(f"net.ipv4.conf.{each}.rp_filter=0" for each in ("all", s.bridge)))
    gateway = mac_of(s.host, s.bridge)
    with (
        bound(s, s.boxes[1], "", 80) as published,
        bound(s, s.host, here, PORT + 2) as own,
        packet_socket(s.boxes[2], "eth0") as router,
        packet_socket(s.lan, "u1") as wire,
    ):

        def answered(server):
            _, peer = server.recvfrom(100)
            return arrives(wire, sender(server, peer), sender(server, (victim, 4001)))

        def forged(port, server, called):
            packet = frames.checked(ip(victim), ip(here), 17, frames.udp(port, called, b"?"))
            router.send(frames.ether(gateway, s.mac(2), kind_of(s), packet))
            return answered(server)

        assert forged(4000, published, PORT), "any other port is open"
        came = [forged(7947, published, PORT), forged(4789, published, PORT), forged(4789, own, PORT + 2)]
        if family == 6:
            s.host.run("ip", "link", "del", names.vxlan(NETWORK))  # frees the port
            with bound(s, s.host, victim, 4789) as pretender, bound(s, s.host, here, PORT + 3) as accomplice:
                pretender.sendto(b"?", (here, PORT + 3))
                came.append(answered(accomplice))
        with promise("no container or process can send gossip or VXLAN packets as this host"):
            assert not any(came)


@pytest.mark.parametrize("family", [4, 6])
def test_a_container_calls_a_member_from_another_port_than_the_vxlan_port(site, family):
    """Otherwise conntrack would take that member's VXLAN packets for replies, and give them to the container."""
    s = site(family)
    open_outward(s)
    friend = UNDERLAY[family]["friend"]
    with bound(s, s.boxes[1], "", 4789) as client, bound(s, s.lan, friend, PORT) as member:
        client.sendto(b"?", (friend, PORT))
        _, peer = member.recvfrom(100)
        vxlan = sender(member, (peer[0], 4789))
        assert not arrives(client, vxlan, sender(member, peer))


def test_no_reply_to_the_vxlan_port_enters_the_tunnel(site):
    """A veth pair with a name like the tunnel's stands for it."""
    s = site()
    s.host.run("ip", "link", "add", "mw01234567", "type", "veth", "peer", "name", "w1", "netns", s.lan.name)
    for where, device, address in ((s.host, "mw01234567", "10.99.0.1"), (s.lan, "w1", "10.99.0.2")):
        ip_batch(where, f"addr add {address}/24 dev {device}", f"link set {device} up")
    with (
        bound(s, s.host, "", PORT) as own,
        bound(s, s.lan, "10.99.0.2", 4789) as member,
        packet_socket(s.lan, "w1") as wire,
    ):
        member.sendto(b"?", ("10.99.0.1", PORT))
        _, peer = own.recvfrom(100)
        with promise("no process can send VXLAN packets as this host"):
            assert not arrives(wire, sender(own, peer), sender(own, (peer[0], 4000)))


@pytest.mark.guest
def test_only_a_datagram_that_is_too_short_for_dhcp_is_routed_to_port_68(site):
    s = site()
    open_outward(s)
    other = UNDERLAY[4]["stranger"]
    gateway = mac_of(s.host, s.bridge)
    with (
        bound(s, s.boxes[1], "", 123) as sock,
        packet_socket(s.boxes[1], "eth0") as out,
        packet_socket(s.lan, "u1") as wire,
    ):
        honest = sender(sock, (other, 4000))

        def leaves(size):
            return arrives(wire, lambda mark: sock.sendto(mark.ljust(size), (other, 68)), honest)

        def in_fragments(mark):
            datagram = frames.udp(123, 68, mark.ljust(300))
            for flags, part in ((0x2000, datagram[:160]), (160 // 8, datagram[160:])):
                header = struct.pack(
                    ">BxHHHBB2x4s4s", 0x45, 20 + len(part), 7, flags, 64, 17, s.v4(1), ip(other)
                )
                total = sum(struct.unpack(">10H", header)) % 0xFFFF
                packet = header[:10] + struct.pack(">H", 0xFFFF - total) + header[12:] + part
                out.send(frames.ether(gateway, s.mac(1), frames.IP, packet))

        assert leaves(235)
        with promise("a container cannot answer DHCP clients"):
            assert not leaves(236)
            assert not arrives(wire, in_fragments, honest)
        s.host.run("nft", "flush", "chain", "bridge", "meshd", "m_container_ip")
        assert arrives(wire, in_fragments, honest)  # so the rule was what held it back
