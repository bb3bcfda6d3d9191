"""What `meshctl trace` sends, and what it takes for an answer. Between two containers: tests/kernel/host/test_kernel_probe.py."""

import fnmatch
import glob
import itertools
import os
import socket
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshctl.namespaces import probe

HERE, THERE = "127.0.0.2", "127.0.0.3"
SO_RCVBUFFORCE = 33


@pytest.fixture
def icmp(netns):
    """A socket that sees all ICMP packets."""
    with netns.call(socket.socket, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as made:
        made.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 4 << 20)  # room for a whole series
        made.settimeout(30)
        yield made


@pytest.fixture
def server(netns):
    with netns.call(socket.create_server, (THERE, 80)) as made:
        made.settimeout(30)
        yield made


def requests(icmp):
    """Return source and size of the echo requests since the last call."""
    icmp.sendto(b"\xfe" * 8, (HERE, 0))  # of no known type: it marks the end
    found = []
    while (packet := icmp.recv(2000))[20] != 0xFE:
        if packet[20] == 8:
            found.append((socket.inet_ntoa(packet[12:16]), len(packet)))
    return found


@pytest.mark.parametrize("identifier", [b"\0\0", b"\xff\xff"])
def test_loss_and_the_full_size_are_tested_only_with_an_mtu(netns, icmp, server, monkeypatch, identifier):
    monkeypatch.setattr(os, "urandom", lambda _: identifier)
    series = {"full": True, "sent": probe.SERIES, "lost": 0}
    for port, mtu, sizes in ((0, 0, {36}), (0, 1401, {36, 1401}), (80, 0, set()), (80, 1400, {36, 1400})):
        found = netns.call(probe.probe_path, HERE, THERE, port, mtu)
        assert found == {"answer": "answered", "full": None} | (series if mtu else {})
        assert {size for _, size in requests(icmp)} == sizes


def test_lost_pings_are_counted(netns):
    netns.run(
        "nft",
        "table ip t { chain c { type filter hook input priority 0; icmp type echo-request numgen inc mod 5 0 drop; }; }",
    )
    found = netns.call(probe.probe_path, HERE, THERE, 0, 1400)
    assert (found["answer"], found["full"], found["lost"]) == ("answered", True, probe.SERIES // 5)


@pytest.mark.long
def test_a_server_that_answers_no_ping_says_nothing_of_large_packets(netns, server):
    netns.call(Path("/proc/sys/net/ipv4/icmp_echo_ignore_all").write_text, "1")
    assert netns.call(probe.probe_path, HERE, THERE, 80, 1400) == {"answer": "answered", "full": None}
    assert netns.call(probe.probe_path, HERE, THERE, 0, 1400) == {
        "answer": "silent",
        "full": None,
        "other": True,
    }


def test_neither_its_own_request_nor_the_reply_to_another_answers_a_ping(netns, icmp, monkeypatch):
    def monotonic():
        icmp.sendto(b"\0\0\xff\xff\0\0\0\0", (HERE, 0))
        return next(seconds)

    seconds = itertools.count(0, 0.15)
    monkeypatch.setattr(probe, "time", SimpleNamespace(monotonic=monotonic))
    netns.call(Path("/proc/sys/net/ipv4/icmp_echo_ignore_all").write_text, "1")
    assert netns.call(probe.probe_path, HERE, HERE, 0, 0)["answer"] == "silent"


def test_no_route_or_no_such_source_is_unreachable_and_a_host_that_is_not_found_is_silent(netns):
    netns.run("ip", "route", "add", "unreachable", "192.0.2.9")
    for port in (0, 80):
        paths = ((HERE, "192.0.2.1"), ("fd00::9", "::1"), (HERE, "192.0.2.9"))
        answers = [netns.call(probe.probe_path, *path, port, 0)["answer"] for path in paths]
        assert answers == ["unreachable", "unreachable", "silent"]


def test_the_links_mtu_counts_and_not_what_the_kernel_believes_of_the_path(netns):
    script = f"""
        link set lo mtu 1400
        route add local {THERE} dev lo table local mtu 1300
        route delete local ::1 dev lo table local
        route add local ::1 dev lo table local mtu 1300
    """
    netns.run("ip", "-batch", "-", input=script)
    for path in ((HERE, THERE), ("::1", "::1")):
        assert [netns.call(probe.probe_path, *path, 0, mtu)["full"] for mtu in (1400, 1401)] == [True, False]


def test_probes_go_on_until_the_body_ends(netns, icmp, server, monkeypatch):
    monkeypatch.setattr(probe, "AGAIN_S", 0.001)
    before = set(threading.enumerate())
    with probe.probe_in_background(netns.call, HERE, THERE, 80):
        for _ in range(2):
            with server.accept()[0] as connection:
                assert connection.getpeername()[0] == HERE
    with probe.probe_in_background(netns.call, HERE, THERE, 0):
        assert icmp.recvfrom(100)[1][0] == HERE
    assert set(threading.enumerate()) <= before


def test_the_search_for_a_mac_passes_over_what_is_no_namespace(netns, monkeypatch, tmp_path):
    netns.run("ip", "link", "add", "sought", "address", "02:00:00:00:5e:07", "type", "bridge")
    netns.run("ip", "address", "add", "10.8.0.7/24", "dev", "sought")
    (tmp_path / "file").touch()
    (tmp_path / "ended").symlink_to("nothing")
    (tmp_path / "last").symlink_to(f"/run/netns/{netns.name}")
    monkeypatch.setattr(probe, "PLACES", ("/proc/self/ns/net", f"{tmp_path}/*"))
    monkeypatch.setattr(probe, "glob", SimpleNamespace(iglob=lambda place: sorted(glob.glob(place))))

    def found():
        with probe.endpoint_namespace_runner(
            {"id": "", "mac": "02:00:00:00:5e:07", "ip": "10.8.0.7"}
        ) as within:
            return within and within(socket.if_nameindex)[-1][1]

    assert found() == "sought"
    monkeypatch.setattr(probe, "PLACES", ())
    assert (found(), netns.call(found)) == (None, "sought")


@pytest.mark.parametrize("path", ["/run/netns/web", "/run/docker/netns/4e3c", "/proc/71/ns/net"])
def test_containers_are_sought_by_name_among_dockers_and_by_process(path):
    assert any(fnmatch.fnmatch(path, place) for place in probe.PLACES)


def test_a_connection_is_ignored_until_the_server_accepts_and_closes_it(netns, server, monkeypatch):
    monkeypatch.setattr(probe, "CLOSED_S", 0.05)
    assert netns.call(probe.is_connection_ignored, HERE, THERE, 80)
    monkeypatch.setattr(probe, "CLOSED_S", 30)
    serving = threading.Thread(target=lambda: [server.accept()[0].close() for _ in range(2)])
    serving.start()
    assert not netns.call(probe.is_connection_ignored, HERE, THERE, 80)
    serving.join()


def test_a_probe_shares_its_port_with_connections_to_other_destinations(netns, server):
    netns.call(Path("/proc/sys/net/ipv4/ip_local_port_range").write_text, "40000 40000")
    with netns.call(socket.create_server, (HERE, 81)), netns.call(socket.socket) as other:
        other.setsockopt(socket.IPPROTO_IP, probe.IP_BIND_ADDRESS_NO_PORT, 1)
        other.bind((HERE, 0))
        other.connect((HERE, 81))
        assert netns.call(probe.probe_path, HERE, THERE, 80, 0)["answer"] == "answered"
