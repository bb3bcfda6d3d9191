"""How far probes get and which rule drops them, as the kernel tells it, for packets in a tunnel and bare ones."""

import errno
import socket
import struct
import time

import handmade as frames
import pytest

from meshd.errors import KernelError
from meshd.system.kernel.firewall import packetwatch, probe_matches
from meshd.system.kernel.firewall.packetwatch import FlowTrace
from meshd.system.kernel.namespace import Namespace
from tests.kernel.onehost import WAIT_S, packet_socket
from tests.kernel.scripted import netlink_sockets, no_sockets

PORT = 4789
ENDS = {
    4: (bytes([10, 8, 0, 1]), bytes([10, 8, 0, 2])),
    6: (bytes.fromhex("fd00" + "00" * 13 + "01"), bytes.fromhex("fd00" + "00" * 13 + "02")),
}
DROP = "table inet other {\n chain input {\n type filter hook input priority 0; policy accept;\n udp dport 4789 drop\n }\n}\n"


@pytest.fixture
def host(netns):
    with netns.call(Namespace) as kernel:
        yield netns, kernel


def ended(netns, kernel, name):
    """End a watch, and keep each flow's stages and drop."""
    return {flow: FlowTrace(*sight[:2]) for flow, sight in netns.call(kernel.packets.end, name).items()}


def probe(family, source, target, protocol=17):
    """A probe as it is within a VXLAN packet."""
    payload = (
        struct.pack("!HHHH", 1234, probe_matches.PROBE_PORT, 8, 0)
        if protocol == 17
        else bytes(13) + b"\x02" + bytes(6)
    )
    if family == 4:
        head = struct.pack("!BBHHHBBH", 0x45, 0, 20 + len(payload), 0, 0, 64, protocol, 0)
    else:
        head = struct.pack("!IHBB", 6 << 28, len(payload), protocol, 64)
    return bytes(8 + 14) + head + source + target + payload


def send(netns, payload):
    with netns.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as sock:
        sock.sendto(payload, ("127.0.0.1", PORT))


@pytest.mark.parametrize("family", [4, 6])
def test_a_probe_in_a_tunnel_is_seen_up_to_the_rule_that_drops_it(host, family):
    netns, kernel = host
    source, target = ENDS[family]
    flows = {
        "out": probe_matches.match_vxlan_probes(source, target, PORT),
        "back": probe_matches.match_vxlan_probes(target, source, PORT),
    }
    for rules, stages, dropped in (
        ("", {"sent", "leaves", "arrives", "taken"}, ""),
        (DROP, {"sent", "leaves", "arrives"}, "'udp dport 4789 drop' in chain input of table inet other"),
    ):
        netns.run("nft", "-f", "-", input=rules)
        for protocol in (17, 6):
            netns.call(kernel.packets.begin, "a", flows)
            send(netns, probe(family, source, target, protocol))
            assert ended(netns, kernel, "a") == {"out": FlowTrace(frozenset(stages), dropped)}
    assert "_watch_" not in netns.run("nft", "list", "tables").stdout


def test_a_rule_that_is_reloaded_during_the_trace_is_named(host):
    netns, kernel = host
    netns.run("nft", "-f", "-", input=DROP)
    netns.call(kernel.packets.begin, "a", {"out": probe_matches.match_vxlan_probes(*ENDS[4], PORT)})
    send(netns, probe(4, *ENDS[4]))
    netns.run("nft", "-f", "-", input=f"flush table inet other\n{DROP}")
    send(netns, probe(4, *ENDS[4]))
    seen = netns.call(kernel.packets.end, "a")["out"]
    assert seen.dropped == "'udp dport 4789 drop' in chain input of table inet other"
    netns.run("nft", f"delete rule inet other input handle {seen.dropped_by.handle}")


def test_a_policy_that_drops_is_named_and_two_watches_do_not_disturb_each_other(host):
    netns, kernel = host
    netns.run(
        "nft", "-f", "-", input=DROP.replace("policy accept", "policy drop").replace("4789 drop", "1 accept")
    )
    netns.run("nft", "add table inet meshd_watch_dead")  # a killed daemon's
    here = bytes([127, 0, 0, 1])
    for name in "ab":
        netns.call(kernel.packets.begin, name, {"plain": probe_matches.match_plain_probes(here, here)})
    assert "_watch_dead" not in netns.run("nft", "list", "tables").stdout
    netns.run("ping", "-c", "1", "-W", "1", "127.0.0.1", check=False)
    for name in "ab":
        seen = netns.call(kernel.packets.end, name)["plain"]
        assert seen.dropped == "policy drop in chain input of table inet other"
        assert "taken" not in seen.stages
    assert netns.call(kernel.packets.end, "a") == {}


def test_a_containers_interface_is_read_without_entering_it(host, make_netns):
    netns, kernel = host
    container = make_netns()
    netns.run("ip", "link", "add", "mh0", "type", "veth", "peer", "eth0", "netns", container.name)
    netns.run("ip", "link", "set", "mh0", "up")
    assert not netns.call(kernel.far_end, "mh0").up
    container.run("ip", "address", "add", "10.8.0.1/24", "dev", "eth0")
    container.run("ip", "link", "set", "eth0", "up")
    there = netns.call(kernel.far_end, "mh0")
    assert (there.name, there.up, there.ips[0]) == ("eth0", True, "10.8.0.1")
    assert netns.call(kernel.far_end, "mh1") is None


def test_a_routed_probe_is_seen_until_it_leaves_or_is_rejected(host, make_netns):
    netns, kernel = host
    ends = [make_netns(), make_netns()]
    for number, end in enumerate(ends, 1):
        netns.run("ip", "link", "add", f"v{number}", "type", "veth", "peer", "eth0", "netns", end.name)
        netns.run("ip", "address", "add", f"10.{number}.0.1/24", "dev", f"v{number}")
        netns.run("ip", "link", "set", f"v{number}", "up")
        end.run("ip", "address", "add", f"10.{number}.0.2/24", "dev", "eth0")
        end.run("ip", "link", "set", "eth0", "up")
        end.run("ip", "route", "add", "default", "via", f"10.{number}.0.1")
    netns.run("sysctl", "-w", "net.ipv4.ip_forward=1")
    netns.run(
        "nft",
        "-f",
        "-",
        input="table ip nat {\n chain out {\n type nat hook postrouting priority 100; masquerade\n }\n}\n",
    )
    flows = {"out": probe_matches.match_plain_probes(bytes([10, 1, 0, 2]), bytes([10, 2, 0, 2]))}
    reject = DROP.replace("input", "forward").replace(
        "udp dport 4789 drop", "ip daddr 10.2.0.2 reject with icmp admin-prohibited"
    )
    for rules, stages, dropped in (
        ("", {"arrives", "routed", "leaves"}, ""),
        (
            reject,
            {"arrives", "routed"},
            "'ip daddr 10.2.0.2 reject with icmp admin-prohibited' in chain forward of table inet other",
        ),
    ):
        netns.run("nft", "-f", "-", input=rules)
        netns.call(kernel.packets.begin, "a", flows)
        ends[0].run("ping", "-c", "1", "-W", "1", "10.2.0.2", check=False)
        assert ended(netns, kernel, "a") == {"out": FlowTrace(frozenset(stages), dropped)}


def test_packets_between_hosts_are_matched_by_the_peers_address_and_the_receivers_port():
    assert (
        probe_matches.match_udp_between_hosts("192.0.2.2", 7, sent=True) == "ip daddr 192.0.2.2 udp dport 7"
    )
    assert probe_matches.match_udp_between_hosts("fd00::2", 7, sent=False) == "ip6 saddr fd00::2 udp dport 7"


FLOWS = {"out": [f"udp dport {PORT}"]}


def test_a_watch_marks_up_to_a_quota_at_the_first_hooks_and_sees_its_own_packets_alone(host):
    netns, kernel = host
    netns.run(
        "nft",
        "-f",
        "-",
        input=DROP.replace("drop", "counter drop\n accept") + "table bridge meshd_watch_dead\n",
    )
    netns.call(kernel.packets.begin, "a", FLOWS)
    listed = netns.run("nft", "-s", "list", "ruleset").stdout
    assert [listed.count(text) for text in ("quota 64 kbytes", "goto m_out", "_dead")] == [2, 6, 0]
    netns.call(kernel.packets.begin, "b", {"other": ["udp dport 1"]})
    send(netns, b"")
    assert netns.call(kernel.packets.end, "b") == {}
    dropped = "'udp dport 4789 counter drop' in chain input of table inet other"
    assert ended(netns, kernel, "a") == {"out": FlowTrace({"sent", "leaves", "arrives"}, dropped)}
    assert netns.call(kernel.packets.end, "a") == {}
    assert netns.run("nft", "list", "tables").stdout == "table inet other\n"


def test_each_flow_is_seen_by_any_of_its_matches_with_the_first_rule_that_dropped_it(host):
    netns, kernel = host
    rules = DROP.replace("udp dport 4789 drop", "udp length 9 drop; udp length 10 drop")
    netns.run("nft", "-f", "-", input=rules)
    netns.call(
        kernel.packets.begin, "a", {"out": ["udp length 8"], "back": ["udp length 10", "udp length 9"]}
    )
    for size in range(3):
        send(netns, bytes(size))
    assert ended(netns, kernel, "a") == {
        "out": FlowTrace({"sent", "leaves", "arrives", "taken"}),
        "back": FlowTrace(
            {"sent", "leaves", "arrives"}, "'udp length 9 drop' in chain input of table inet other"
        ),
    }


@pytest.mark.parametrize(("rule", "told"), [("drop", "a rule"), ("policy drop", "policy drop")])
def test_the_chain_is_named_though_events_were_lost_and_nft_fails(host, monkeypatch, rule, told):
    netns, kernel = host
    netns.run("nft", f"table inet other {{ chain taken {{ type filter hook input priority 0; {rule}; }}; }}")
    monkeypatch.setattr(packetwatch, "RECEIVE_BYTES", 32768)
    netns.call(kernel.packets.begin, "a", FLOWS)
    for _ in range(30):
        send(netns, b"")
    monkeypatch.setattr("shutil.which", lambda *_, **__: None)
    assert netns.call(kernel.packets.end, "a")["out"].dropped == f"{told} in chain taken of table inet other"


@pytest.mark.parametrize("table", ["other", "meshd_watch_dead"])
def test_a_watch_that_cannot_begin_keeps_no_socket(host, monkeypatch, table):
    netns, kernel = host
    netns.run("nft", f"add table inet {table}")
    monkeypatch.setattr("shutil.which", lambda *_, **__: None)
    with pytest.raises(KernelError, match="not installed"):
        netns.call(kernel.packets.begin, "a", FLOWS)
    assert netlink_sockets(netns) == 2, "for devices and for tables"
    no_sockets(monkeypatch, errno.EMFILE)
    with pytest.raises(KernelError, match="watching packets"):
        netns.call(kernel.packets.begin, "a", FLOWS)


def test_a_frame_that_a_bridge_drops_has_only_entered_it(host):
    netns, kernel = host
    netns.run("ip", "-batch", "-", input="""
        link add br0 up type bridge
        link add v0 up type veth peer v1
        link set v1 up
        link set v1 master br0
    """)  # fmt: skip
    netns.run("nft", "table bridge other { chain c { type filter hook prerouting priority -300; drop; }; }")
    netns.call(kernel.packets.begin, "a", FLOWS)
    deadline = time.monotonic() + WAIT_S
    while netns.json("bridge", "-j", "link")[0]["state"] != "forwarding":
        assert time.monotonic() < deadline
    with packet_socket(netns, "v0") as out:
        out.send(
            frames.ether(b"\4" * 6, b"\2" * 6, frames.IP, frames.ip4(*ENDS[4], frames.udp(1, PORT, b"")))
        )
    assert ended(netns, kernel, "a") == {
        "out": FlowTrace({"port_in"}, "'drop' in chain c of table bridge other")
    }


def test_a_socket_that_keeps_failing_ends_the_trace_with_an_error_and_leaves_no_table(host, monkeypatch):
    def recv(*_):
        raise OSError(errno.EIO, "broken")

    netns, kernel = host
    netns.call(kernel.packets.begin, "a", FLOWS)
    with monkeypatch.context() as patch:
        patch.setattr(socket.socket, "recv", recv)
        with pytest.raises(KernelError, match="reading the packet trace"):
            netns.call(kernel.packets.end, "a")
    assert netns.run("nft", "list", "tables").stdout == ""


def test_the_name_of_a_deleted_chain_is_not_taken_for_a_statement(host):
    netns, kernel = host
    netns.run("nft", "-f", "-", input=DROP.replace("chain input", "chain no-dnat").replace("drop", "accept"))
    netns.call(kernel.packets.begin, "a", {"out": [f"udp dport {PORT}"]})
    send(netns, b"")
    netns.run("nft", "delete table inet other")
    seen = netns.call(kernel.packets.end, "a")["out"]
    assert "taken" in seen.stages
    assert (seen.changed, seen.change) == ("", "")
