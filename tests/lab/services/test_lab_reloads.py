"""Connections while another program flushes or replaces a host's nftables rules."""

import os
import re
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from meshctl.client import Client
from meshctl.lab.host import wait_for
from tests.support.lab_services import PUBLISHED, SPREAD_S, br_netfilter_modes, set_br_netfilter, site_in
from tests.support.sockets import SILENCE_S, ask, both_ends, listen

STATEFUL = (
    "table inet fw { chain input { type filter hook input priority 0; ct state established accept; }; }"
)


@pytest.fixture
def site(lab2, new_network, attach):
    with site_in(lab2, attach) as made:
        yield made


@pytest.fixture
def stack(site):
    with ExitStack() as made:
        yield made


def assert_carries(sender, receiver):
    sender.sendall(b"!")
    assert receiver.recv(1) == b"!"


@pytest.mark.parametrize(
    "variant",
    [
        "plain",
        *(pytest.param(each, marks=pytest.mark.long) for each in ("br_netfilter", "restart", "internal")),
    ],
)
def test_idle_connections_survive_a_flush_whichever_end_speaks_first(
    lab2, site, stack, new_network, attach, variant
):
    one, two = lab2.hosts
    set_br_netfilter(lab2, variant == "br_netfilter")
    internal = variant == "internal"
    network = new_network("--ipv6", *["--internal"] * internal)
    backend, caller = attach(two, network, "--label", "app=web"), attach(one, network)
    service = site.create(network, published=() if internal else PUBLISHED)
    ways = [(each.ns, ip, 80) for each in (caller, backend) for ip in service["ips"]]
    if not internal:
        ways += [(ns, host.address, 8080) for ns in (lab2.lan, caller.ns) for host in lab2.hosts]
        ways.append((one.ns, "127.0.0.1", 8080))
    listener = stack.enter_context(listen(backend.ns, 8000))
    pairs = [both_ends(stack, listener, *way)[::order] for way in ways for order in (1, -1)]
    for host in lab2.hosts:
        if variant == "restart":
            host.kill()
        host.run("nft", "flush ruleset")
        if variant == "restart":
            host.start()
    for host in lab2.hosts:
        host.wait_alive(2)
        host.wait_in_sync()
    assert one.get("endpoints", "connections", backend.endpoint["id"])["open"] == len(pairs)
    for first, second in pairs:
        assert_carries(first, second)
        assert_carries(second, first)


@pytest.mark.long
def test_udp_flows_that_begin_without_the_rules_reach_the_service_afterwards(
    lab2, site, stack, overlay, attach
):
    one, two = lab2.hosts
    backend, caller = site.backend(two, overlay), attach(one, overlay)
    address = site.create(overlay, published=PUBLISHED)["ips"][0]
    ways = [(caller.ns, address, 80), (lab2.lan, one.address, 8080), (one.ns, "127.0.0.1", 8080)]
    stack.callback(one.run, "nft", "delete table inet fw")

    def served(port):
        return [ask(*way, "udp", source=("", port), seconds=SILENCE_S)[0] == backend.name for way in ways]

    for port, _ in enumerate(br_netfilter_modes(lab2), 700):
        os.kill(one.pid, signal.SIGSTOP)
        try:
            one.run("nft", f"flush ruleset; {STATEFUL}")
            assert not any(served(port))
        finally:
            os.kill(one.pid, signal.SIGCONT)
        wait_for("the flows to reach the backend", SPREAD_S, lambda port=port: all(served(port)))


@pytest.mark.long
def test_after_doctors_advice_a_reload_needs_no_repair(lab2, site, stack, overlay, attach):
    one, two = lab2.hosts
    backend, caller = attach(two, overlay, "--label", "app=web"), attach(one, overlay)
    address, etc = site.create(overlay)["ips"][0], Path(f"/proc/{one.keeper}/root/etc")
    client, server = both_ends(stack, stack.enter_context(listen(backend.ns, 8000)), caller.ns, address, 80)
    file, wants = etc / "nftables.conf", etc / "systemd/system/multi-user.target.wants"
    file.write_text("flush ruleset\ntable inet filter {\n}\n")
    wants.mkdir(parents=True, exist_ok=True)
    (wants / "nftables.service").touch()
    old, *new = re.findall(r"'((?:flush|add|delete) .*?)'", " ".join(one.meshctl("doctor").stdout.split()))
    file.write_text(file.read_text().replace(old, "\n".join(new)))
    assert "flush" not in one.meshctl("doctor").stdout
    os.kill(one.pid, signal.SIGSTOP)
    stack.callback(os.kill, one.pid, signal.SIGCONT)
    one.run("nft", "-f", "/etc/nftables.conf")
    assert_carries(server, client)
    assert_carries(client, server)


@pytest.mark.long
def test_a_saved_ruleset_does_not_release_an_address_that_is_in_use_again(
    lab2, site, stack, overlay, attach, tmp_path
):
    one, two = lab2.hosts
    backend, former = attach(two, overlay, "--label", "app=web"), attach(one, overlay)
    service, saved = site.create(overlay), tmp_path / "nftables.conf"
    saved.write_text("flush ruleset\n" + one.run("nft", "list ruleset").stdout)
    Client(str(one.socket)).delete("endpoints", former.endpoint["id"])
    caller = attach(one, overlay, "--ip", former.v4)
    listener = stack.enter_context(listen(backend.ns, 8000))
    client, server = both_ends(stack, listener, caller.ns, service["ips"][0], 80)
    one.run("nft", "-f", str(saved))
    one.wait_in_sync()
    assert_carries(server, client)
