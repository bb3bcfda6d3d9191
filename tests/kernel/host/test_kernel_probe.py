"""What `meshctl trace` finds by its own probes, from a container's namespace."""

import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from meshctl.namespaces import lookup, probe
from tests.kernel.iproute2 import ip_batch


@pytest.fixture
def pair(make_netns):
    """Two containers on one wire, and the first one's MAC."""
    one, two = make_netns(), make_netns()
    one.run("ip", "link", "add", "eth0", "type", "veth", "peer", "eth0", "netns", two.name)
    for number, netns in enumerate((one, two), 1):
        ip_batch(
            netns,
            f"address add 10.8.0.{number}/24 dev eth0",
            f"address add fd00::{number}/64 dev eth0 nodad",
            "link set eth0 up",
        )
    return one, two, one.json("ip", "-j", "link", "show", "eth0")[0]["address"]


def test_a_container_is_found_by_its_mac_and_tries_each_way(pair):
    one, two, mac = pair

    def found(source, target, port=0, mtu=0):
        with probe.endpoint_namespace_runner({"id": "", "mac": mac, "ip": source}) as within:
            return within(lambda: probe.probe_path(source, target, port, mtu))

    for source, target in (("10.8.0.1", "10.8.0.2"), ("fd00::1", "fd00::2")):
        assert found(source, target, mtu=1500) == {"answer": "answered", "full": True, "sent": 250, "lost": 0}
        assert found(source, target, mtu=1501)["full"] is False
        assert found(source, target, port=80) == {"answer": "refused", "full": None}
    assert found("10.8.0.1", "192.0.2.9")["answer"] == "unreachable"
    assert one.call(found, "10.8.0.1", "10.8.0.2")["answer"] == "answered"  # asked from within
    two.run("ip", "link", "set", "eth0", "mtu", "1300")
    assert found("10.8.0.1", "10.8.0.2", mtu=1500)["full"] is False
    two.run("ip", "address", "flush", "dev", "eth0")
    assert found("10.8.0.1", "10.8.0.2")["answer"] == "silent"
    with probe.endpoint_namespace_runner({"id": "", "mac": "02:00:00:00:00:00", "ip": "10.8.0.1"}) as nowhere:
        assert nowhere is None


@contextmanager
def process_in(netns):
    """Run a process in a namespace, until its input is closed."""
    with netns.call(lambda: subprocess.Popen(["cat"], stdin=subprocess.PIPE)) as process:
        yield process


@pytest.mark.parametrize("step", ["open_namespace", "_has_interface"])
def test_a_container_is_found_although_its_first_process_ends_meanwhile(pair, monkeypatch, step):
    one, _, mac = pair
    original = getattr(probe, step)
    with process_in(one) as brief, process_in(one) as lasting:

        def paths():
            monkeypatch.setattr(probe, step, end_process_first)
            return [f"/proc/{each.pid}/ns/net" for each in (brief, lasting)]

        def end_process_first(argument):
            brief.stdin.close()
            brief.wait()
            return original(argument)

        monkeypatch.setattr(probe, "_namespace_paths", paths)
        with probe.endpoint_namespace_runner({"id": "", "mac": mac, "ip": "10.8.0.1"}) as within:
            assert within(lambda: probe.source_address_for("10.8.0.2")) == "10.8.0.1"


def test_a_containers_files_are_those_of_its_oldest_process(make_netns, monkeypatch):
    netns = make_netns()
    with process_in(netns) as oldest:
        time.sleep(0.02)  # start times are counted in ticks of 10 ms
        with process_in(netns) as younger:
            # After the pids have wrapped around, /proc lists the younger process first.
            listed = {"/proc/[0-9]*": [f"/proc/{each.pid}" for each in (younger, oldest)]}
            monkeypatch.setattr(lookup.glob, "iglob", lambda pattern: listed.get(pattern, []))
            assert netns.call(lookup.container_etc_path) == f"/proc/{oldest.pid}/root/etc"


def test_an_endpoint_that_shares_its_parents_mac_is_found_by_its_alias(pair, make_netns):
    host, _, mac = pair
    container, endpoint = make_netns(), "e1" * 16
    ip_batch(
        host,
        "link add link eth0 name shared type macvlan mode passthru",
        f"link set shared alias meshd:c1:a1:{endpoint} netns {container.name}",
    )

    def devices(endpoint):
        with probe.endpoint_namespace_runner({"id": endpoint, "mac": mac, "ip": "10.8.0.9"}) as within:
            return within and [name for _, name in within(socket.if_nameindex)]

    assert host.call(devices, endpoint) == ["lo", "shared"]
    assert host.call(devices, "e2" * 16) is None


@pytest.mark.parametrize("lost", [0, 1])
def test_a_slow_server_with_a_short_accept_queue_shows_only_real_loss(pair, lost):
    one, two, _ = pair
    chain = "add table ip lossy; add chain ip lossy in { type filter hook input priority 0; }"
    two.run("nft", f"{chain}; add rule ip lossy in tcp flags == syn numgen inc mod 100 < {lost} drop")

    def serve():
        for _ in range(probe.CONNECTIONS):
            with server.accept()[0]:
                time.sleep(0.02)

    with two.call(lambda: socket.create_server(("", 80), backlog=1)) as server, ThreadPoolExecutor() as pool:
        server.settimeout(10)
        pool.submit(serve)
        assert one.call(probe.count_service_failures, "10.8.0.1", "10.8.0.2", 80) == {
            "sent": 12,
            "lost": lost,
        }


def test_the_connections_to_a_busy_server_stop_before_its_accept_queue_is_full(pair, monkeypatch):
    one, two, _ = pair
    monkeypatch.setattr(probe, "CLOSED_S", 0.01)
    with two.call(lambda: socket.create_server(("", 80), backlog=5)):
        assert one.call(probe.count_service_failures, "10.8.0.1", "10.8.0.2", 80) == {"sent": 3, "lost": 0}
