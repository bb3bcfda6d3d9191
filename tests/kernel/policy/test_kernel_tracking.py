"""How the policy's table follows connections: their start and end, strays, floods and refusals."""

import contextlib
import itertools
import socket
import struct

import pytest

from meshd.features.policy.nftables import tracking
from meshd.features.policy.nftables.reusedports import LINGER_S
from meshd.features.policy.nftables.tables import bridge_port_of_element
from tests.support.policy import REMOTE, port
from tests.support.policy_bridge import ADDRESSES, HOST, LIMIT_S, OUTSIDE, OWNER, family, flow, text, waiting
from tests.support.safety import promise

DENIED = "the policy drops what it does not allow"
VERSIONS = pytest.mark.parametrize("version", [4, 6])


def tracked(site, *kinds):
    names = [f"{kind}_{way}{version}" for kind in kinds for way in ("in", "out") for version in (4, 6)]
    return [each for name in names for each in site.host.call(site.in_kernel.counters, name)]


def fails_with(sock):
    """Wait for a socket's error, and return its class."""
    assert waiting(sock, LIMIT_S)
    with pytest.raises(ConnectionError) as caught:
        sock.recv(1)
    return caught.type


def raw(site, ip, protocol):
    sock = site.spaces[OWNER[ip]].call(socket.socket, family(ip), socket.SOCK_RAW, protocol)
    return site.stack.enter_context(sock)


def test_a_connection_may_stay_half_closed_and_leaves_no_entry_when_it_ends(site):
    site.isolate("c3")
    site.isolate("c3", egress=True)
    site.allow("c2", "c3")
    closed, reset = (site.call(flow(2, 3, "tcp", number)) for number in (80, 81))
    assert closed.completes(True)
    assert reset.completes(True)
    closed.client.shutdown(socket.SHUT_WR)
    closed.accepted.send(b"more")
    assert waiting(closed.client, LIMIT_S)
    assert len(tracked(site, "open")) == 4
    closed.accepted.close()
    reset.close()
    assert tracked(site, "open", "half") == []
    assert site.denied() == {}


def lifetimes(site, version):
    """Return the seconds that remain to the entries of TCP connections, at both ends."""
    sets = (site.host.call(site.in_kernel.counters, f"open_{way}{version}") for way in ("in", "out"))
    return [usage.expires_s for each in sets for usage in each.values()]


def end(call, closer, how):
    first, second = (call.client, call.accepted) if closer == "client" else (call.accepted, call.client)
    if how == "reset":
        first.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    first.close()
    assert waiting(second, LIMIT_S)
    second.close()


def reuse(site, each, times=3, closer="server", how="close"):
    """Open and end connections from one source port. Return one more, which is still open."""
    for left in range(times, -1, -1):
        call = site.call(each, source_port=6000)
        assert call.completes(True)
        if left:
            end(call, closer, how)
    return call


@pytest.mark.guest
@VERSIONS
def test_connections_from_a_reused_port_are_all_remembered(site, version):
    site.isolate("c3")
    site.allow("c2", "c3")
    site.spaces[2].run("sysctl", "-qw", "net.ipv4.tcp_max_tw_buckets=0")
    for ending in itertools.product(("client", "server"), ("close", "reset")):
        call = reuse(site, flow(2, 3, version=version), 150, *ending)
        assert site.host.call(site.in_kernel.counters, "totals") == {}, ending
        assert [left > tracking.HALF_CLOSED_S for left in lifetimes(site, version)] == [True, True], ending
        end(call, *ending)
        assert all(left <= LINGER_S for left in lifetimes(site, version)), ending


def test_a_connection_from_a_reused_port_may_stay_half_closed_and_ends_with_its_rule(site):
    site.isolate("c4")
    call = reuse(site, flow(2, 3))
    call.client.shutdown(socket.SHUT_WR)
    assert [left > tracking.HALF_CLOSED_S / 2 for left in lifetimes(site, 4)] == [True, True]
    site.isolate("c3")
    site.write()
    call.accepted.send(b"more")
    with promise(DENIED):
        assert not waiting(call.client)


def test_reused_ports_do_not_admit_a_call_in_the_other_direction(site):
    site.isolate("c3")
    reuse(site, flow(3, 2), how="reset").close()
    assert not site.call(flow(2, 3, "tcp", 6000), source_port=80).completes(False)


def test_a_flush_restores_only_the_open_connections_of_reused_ports(site):
    site.isolate("c3")
    for number in (80, 81):
        end(reuse(site, flow(3, 2, "tcp", number)), "server", "close")
    site.host.call(site.copy.refresh)
    call = reuse(site, flow(3, 2), 0)
    site.flush()
    assert len(tracked(site, "open")) == 2
    assert call.carries(True) == (True, True)


@pytest.mark.long
@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_a_denied_call_does_not_block_its_ports_for_the_other_direction(site, protocol):
    site.isolate("c3")
    denied = site.call(flow(4, 3, protocol, 5000), source_port=6000)
    assert not denied.completes(False)
    denied.close()
    site.servers.pop((*denied.flow[1:],)).close()
    assert site.call(flow(3, 4, protocol, 6000), source_port=5000).completes(True)


def test_packets_that_belong_to_no_connection_do_not_arrive(site):
    site.isolate("c3")
    call = site.call(flow(3, 2, "udp", 80))
    assert call.completes(True)
    site.host.run(
        "nft", "flush set bridge meshd_policy m_unsure"
    )  # a daemon creates the table before the ports
    site.host.run("nft", "flush chain bridge meshd_policy m_loaded")  # no grace, in which all is dropped
    ours, theirs = call.flow[:2]
    own_port = call.client.getsockname()[1]

    def error(quoted_port):
        header = bytes.fromhex("4500001c 00000000 40110000") + ours + theirs
        return bytes([3, 3]) + bytes(6) + header + struct.pack("!4H", own_port, quoted_port, 8, 0)

    def arrives(protocol, packet):
        with raw(site, ours, protocol) as receiver, raw(site, theirs, protocol) as sender:
            sender.sendto(packet, (text(ours), 0))
            return waiting(receiver)

    assert arrives(socket.IPPROTO_ICMP, error(80))
    with promise(DENIED):
        assert not arrives(socket.IPPROTO_ICMP, error(81))
        assert not arrives(socket.IPPROTO_ICMP, bytes(8))  # an echo reply
        assert not arrives(socket.IPPROTO_TCP, struct.pack("!HHIIBBHI", 80, 50000, 1, 1, 0x50, 0x10, 100, 0))


def test_a_broadcast_does_not_pass_as_a_reply(site):
    site.isolate("c3")
    assert site.call(flow(3, 2, "udp", 5353), source_port=5353).completes(True)
    receiver = site.stack.enter_context(site.spaces[3].call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM))
    receiver.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    receiver.bind(("10.7.255.255", 5353))
    sender = site.server(*flow(3, 2, "udp", 5353)[1:])
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    sender.sendto(b"all", receiver.getsockname())
    with promise(DENIED):
        assert not waiting(receiver)
    site.allow("c2", "c3", "5353/udp")
    site.write()
    sender.sendto(b"all", receiver.getsockname())
    assert waiting(receiver, LIMIT_S)


@VERSIONS
@pytest.mark.parametrize("protocol", [47, pytest.param(132, marks=pytest.mark.long)], ids=["gre", "sctp"])
def test_other_protocols_get_their_replies(site, version, protocol):
    site.isolate("c3")
    site.write()
    inside, outside = (ADDRESSES[number][version == 6] for number in (3, 2))
    sockets = {ip: raw(site, ip, protocol) for ip in (inside, outside)}

    def arrives(source, destination, limit):
        sockets[source].sendto(struct.pack("!HHQ", 9, 9, 0), (text(destination), 0))
        return waiting(sockets[destination], limit)

    assert site.passes(flow(3, 2, version=version), True)  # resolves the neighbours
    with promise(DENIED):
        assert not arrives(outside, inside, 0)
    assert arrives(inside, outside, LIMIT_S)
    assert arrives(outside, inside, LIMIT_S)


@pytest.mark.parametrize("br_netfilter", [False, True])
def test_a_rejected_call_fails_at_once(site, br_netfilter):
    site.use_br_netfilter(br_netfilter)
    for netns in site.spaces.values():
        netns.run("sysctl", "-qw", "net.ipv4.icmp_ratelimit=0", "net.ipv6.icmp.ratelimit=0")
    older = [site.call(flow(*ends)) for ends in ((2, 3), (3, 2))]
    assert all(call.completes(True) for call in older)
    for egress in (False, True):
        site.isolate("c3", egress=egress, reject=True)
    site.allow("c4", "c3")
    for other in (2, REMOTE, HOST, OUTSIDE):
        for ends in ((other, 3), (3, other)):
            for each in (flow(*ends, protocol, 90, v) for protocol in ("tcp", "udp") for v in (4, 6)):
                call = site.call(each)
                if each.protocol == "udp":
                    call.client.send(b"hello")
                assert fails_with(call.client) is ConnectionRefusedError, each
                with promise(DENIED):
                    assert not waiting(site.server(*each[1:])), each
    for call in older:
        call.client.send(b"hello")
        assert fails_with(call.client) is ConnectionResetError
        with promise(DENIED):
            assert not waiting(call.accepted)
    assert site.passes(flow(4, 3), True)


def test_a_connection_of_unknown_origin_is_reset_unless_it_is_allowed_either_way(site):
    calls = [site.call(flow(*ends, version=v)) for ends in ((2, 3), (4, 3), (3, 4)) for v in (4, 6)]
    assert all(call.completes(True) for call in calls)
    site.isolate("c3")
    site.allow("c2", "c3", "80/tcp")
    site.write()
    site.copy.close()
    site.flush()
    for call in calls[:2]:
        assert call.carries(True) == (True, True)
    for call in calls[2:]:
        call.client.send(b"hello")
        assert fails_with(call.client) is ConnectionResetError, call.flow
        with promise(DENIED):
            assert not waiting(call.accepted)


@pytest.mark.long
def test_a_connection_that_is_newer_than_a_saved_ruleset_survives_its_reload(site):
    site.isolate("c3")
    for version in (4, 6):  # so that nft must list and load the sets of reused ports too
        reuse(site, flow(3, 4, version=version))
    saved = site.host.run("nft", "list", "ruleset").stdout
    call = site.call(flow(3, 2), source_port=700)
    assert call.completes(True)
    site.host.run("nft", "-f", "-", input=f"flush ruleset\n{saved}")
    site.host.call(lambda: site.in_kernel.repair(deletions=True))
    assert call.carries(True) == (True, True)


@pytest.mark.long
def test_a_flood_of_flows_leaves_room_for_other_callers(site):
    site.isolate("c3")
    site.isolate("c3", egress=True)
    site.allow("*", "c3")
    site.write()
    flooder, server = ADDRESSES[2][0], text(ADDRESSES[3][0])
    with contextlib.closing(site.socket(flooder, socket.SOCK_DGRAM)) as sock:
        for number in range(10_000, 65_000):
            with contextlib.suppress(BlockingIOError):
                sock.sendto(b"!", (server, number))
    before = {each for each in tracked(site, "flows") if bridge_port_of_element(each) == port(3)}
    assert tracking.LASTING_RATE[1] / 2 < len(before) < 55_000
    assert site.passes(flow(4, 3, "udp"), True)
    assert (
        len({each for each in tracked(site, "flows") if bridge_port_of_element(each) == port(3)} - before)
        >= 1
    )
