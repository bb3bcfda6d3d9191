"""The tc filters that keep networks apart without nftables. networks/test_lab_open_ports.py scans what they close."""

from contextlib import closing, suppress

import pytest

from meshctl.lab import wires
from meshctl.lab.host import SETTLE_S, wait_for
from meshd.core.plan import names
from tests.lab.labtools import released_package
from tests.support import advice, releases
from tests.support.foreignmarks import MULLVAD, NETBIRD, PROXMOX
from tests.support.lab_services import PROTOCOLS, PUBLISHED, br_netfilter_modes, site_in
from tests.support.safety import promise
from tests.support.sockets import ANSWER_S, SILENCE_S, Server, answers, ask, connect, exchange, socket_in

pytestmark = pytest.mark.long

UNGUARDED = "0.2.2314"  # the last release without the guard
LAN = [wires.address(wires.GATEWAY_NUMBER, family) for family in (4, 6)]


def filters(host, device):
    shown = (host.run("tc", "filter", "show", "dev", device, hook).stdout for hook in ("ingress", "egress"))
    return sum(each.count("bytecode") for each in shown)


def load_table(stack, host, chains):
    wires.nft(host.ns, f"table inet operator {{\n{chains}\n}}")
    stack.callback(wires.nft, host.ns, "delete table inet operator")


@pytest.mark.parametrize(
    "damage", ["tc qdisc del dev {} clsact", "tc filter del dev {} egress", "ip link del {}"]
)
def test_deleted_filters_are_restored(lab2, overlay, attach, damage):
    host = lab2.hosts[0]
    bridge = names.BRIDGE + attach(host, overlay).devices
    assert filters(host, bridge) == 2
    assert host.run(*damage.format(bridge).split()).returncode == 0
    wait_for("the filters are back", SETTLE_S, lambda: filters(host, bridge) == 2)


def test_another_programs_qdisc_is_reported_and_traffic_goes_on(lab2, overlay, attach, stack):
    host = lab2.hosts[0]
    web = attach(host, overlay)
    bridge = names.BRIDGE + web.devices
    stack.enter_context(closing(Server(lab2.lan, "lan")))
    host.stop()
    host.run("sh", "-c", f"tc qdisc del dev {bridge} clsact; tc qdisc add dev {bridge} ingress")
    host.start()
    remedy = advice.printed(host, "would be open after a flush.* delete it: (.*)")
    assert ask(web.ns, LAN[0], 8000)[0] == "lan"
    advice.run(host, remedy)
    wait_for("the filters are back", 90, lambda: filters(host, bridge) == 2)


@pytest.mark.guest
@pytest.mark.parametrize("attached", [False, True])
def test_other_programs_rules_never_see_the_guards_mark(lab2, overlay, attach, stack, attached):
    """A rule such as `ip rule add fwmark 1 lookup vpn` compares the whole mark."""
    one, two = lab2.hosts
    site = stack.enter_context(site_in(lab2, attach))
    web, near, far = site.backend(two, overlay), attach(one, overlay), attach(one, overlay)
    stack.enter_context(closing(Server(near.ns, near.name)))
    stack.enter_context(closing(Server(lab2.lan, "lan")))
    site.create(overlay, published=PUBLISHED)
    if attached:
        one.json("attach", overlay, "--host")
        stack.callback(one.json, "detach", overlay, "--host")
    hooks = ("prerouting", "input", "forward", "output", *["postrouting"] * (not attached))
    rule = "meta mark & 0x40000000 != 0 drop"
    chains = (f"chain {hook}_ {{ type filter hook {hook} priority mangle; {rule}; }}" for hook in hooks)
    load_table(stack, one, "\n".join(chains))
    for _ in br_netfilter_modes(lab2):
        ways = [(far.ns, ip, 8000, web.name) for ip in web.ips]
        ways += [(far.ns, ip, 8000, "lan") for ip in LAN]
        ways += [(one.ns, ip, 8000, near.name) for ip in near.ips]
        ways += [(lab2.lan, wires.address(1, family), 8080, web.name) for family in (4, 6)]
        for *way, name in ways:
            for protocol in PROTOCOLS:
                assert ask(*way, protocol)[0] == name, (way, protocol)


@pytest.mark.guest
def test_first_packet_passes_another_programs_dnat_into_its_own_network(lab2, overlay, attach, stack):
    """CNI's portmap plugin adds such rules. br_netfilter sends the packet past the hook that marks all others."""
    host = lab2.hosts[0]
    caller, web = attach(host, overlay), attach(host, overlay)
    stack.enter_context(closing(Server(web.ns, web.name)))
    load_table(stack, host, f"""
        chain in {{ type nat hook prerouting priority dstnat
            udp dport 81 dnat ip to {web.v4}:8000
            udp dport 81 dnat ip6 to [{web.v6}]:8000
        }}
        chain out {{ type nat hook postrouting priority srcnat; ct status dnat masquerade; }}
    """)  # fmt: skip
    for _ in br_netfilter_modes(lab2):
        for ip in LAN:
            host.run("ip", "neighbour", "flush", "dev", names.BRIDGE + web.devices)
            assert ask(caller.ns, ip, 81, "udp")[0] == web.name


@pytest.mark.parametrize("mark", [MULLVAD, NETBIRD, PROXMOX, 0xFFFF_FFFF], ids=hex)
def test_another_programs_mark_opens_no_network_after_a_flush(lab2, overlay, attach, stack, mark):
    host = lab2.hosts[0]
    web = attach(host, overlay)
    bridge = names.BRIDGE + web.devices
    wires.ip("-n", lab2.lan, "route", "replace", web.v4, "via", host.address)
    receiver = stack.enter_context(socket_in(web.ns, web.v4, "udp"))
    receiver.bind((web.v4, 8000))
    receiver.settimeout(SILENCE_S)
    host.stop()
    stack.callback(host.start)
    host.run("nft", "flush", "ruleset")
    load_table(
        stack, host, f"chain c {{ type filter hook prerouting priority mangle; meta mark set {mark}; }}"
    )
    sender = stack.enter_context(socket_in(lab2.lan, web.v4, "udp"))
    sender.sendto(b"guarded", (web.v4, 8000))
    with promise("a flush opens no container"), suppress(TimeoutError):
        assert not receiver.recv(16)
    host.run("tc", "qdisc", "del", "dev", bridge, "clsact")
    sender.sendto(b"unguarded", (web.v4, 8000))
    receiver.settimeout(ANSWER_S)
    assert receiver.recv(16) == b"unguarded"


@pytest.mark.parametrize("release", [UNGUARDED, releases.PREVIOUS])
def test_routed_connections_survive_an_upgrade(lab2, overlay, attach, stack, release):
    host, old = lab2.hosts[0], stack.enter_context(released_package(lab2, release))
    host.stop()
    host.start(old)
    web = attach(host, overlay, "--publish", "8080:8000")
    bridge = names.BRIDGE + web.devices
    assert bool(filters(host, bridge)) == (release != UNGUARDED)
    stack.enter_context(closing(Server(web.ns, web.name)))
    stack.enter_context(closing(Server(lab2.lan, "lan")))
    wires.ip("-n", lab2.lan, "route", "replace", web.v4, "via", host.address)
    calls = [stack.enter_context(connect(web.ns, ip, 8000)) for ip in LAN]
    calls.append(stack.enter_context(connect(lab2.lan, host.address, 8080)))
    for package in releases.upgrade_steps(release, old):
        host.stop()
        host.start(package)
        host.wait_in_sync()
        assert filters(host, bridge)
        assert all(map(exchange, calls))
        assert answers(lab2.lan, host.address, 8080)
    host.stop()
    host.run("nft", "flush", "ruleset")
    with promise("a flush opens no container"):
        assert ask(lab2.lan, web.v4, 8000, seconds=SILENCE_S) == "TimeoutError"
    host.start()
