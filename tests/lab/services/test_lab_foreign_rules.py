"""Other programs' masquerade and mark rules do not change whom meshd takes a client for.

The only backend runs on host2. It has a published port of its own, and serves a published service.
"""

import json
from contextlib import ExitStack, closing

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from meshd.core.plan import marks, names
from meshd.core.plan.reserved_numbers import GATE_COPY, OWN_CALL_TTL
from tests.support.foreignmarks import MULLVAD, NETBIRD
from tests.support.lab_services import PROTOCOLS, PUBLISHED, SPREAD_S, br_netfilter_modes, site_in
from tests.support.safety import promise
from tests.support.sockets import ANSWER_S, SILENCE_S, Server, ask
from tests.support.uplinks import sh

FIRST, SECOND, LAN = ([wires.address(n, version) for version in (4, 6)] for n in (1, 2, wires.GATEWAY_NUMBER))
# The service through the other host and on the backend's own, and the backend's own port.
PORTS = ((FIRST, 8080), (SECOND, 8080), (SECOND, 8081))
HOOKS = ("prerouting", "input", "forward", "output", "postrouting")
long = pytest.mark.long


class Scene:
    """A network with the backend and its service, beside another program's table."""

    def __init__(self, lab, site, network):
        self.lab, self.site, self.network, self.lan = lab, site, network, wires.lan_namespace(lab.id)
        self.backend = site.backend(lab.hosts[1], network, "-p", "8081:8000", "-p", "8081:8000/udp")
        self.service = site.create(network, published=PUBLISHED, check="tcp:8000")
        wait_for("the backend", SPREAD_S, lambda: self.seen(self.lan, seconds=1) == {*LAN})

    def foreign(self, kind, hook, priority, rules):
        chain = f"chain {kind}_{hook}{priority} {{ type {kind} hook {hook} priority {priority}; {rules}; }}"
        for host in self.lab.hosts:
            sh(host.ns, f"nft 'table inet other {{ {chain}; }}'")

    def counted(self):
        """Return the other program's chains whose counter has matched a packet."""
        listings = (host.run("nft", "-j", "list table inet other").stdout for host in self.lab.hosts)
        rules = (each["rule"] for text in listings for each in json.loads(text)["nftables"] if "rule" in each)
        return {rule["chain"] for rule in rules if rule["expr"][-1].get("counter", {}).get("packets")}

    def policy(self, verb, *words):
        self.lab.hosts[1].json("policy", verb, self.network, *words)

    def seen(self, ns, ports=PORTS, seconds=ANSWER_S):
        """Call the ports in all ways. Return the addresses that the backend saw, and the errors' names."""
        calls = [(ip, port, protocol) for ips, port in ports for ip in ips for protocol in PROTOCOLS]
        answers = [ask(ns, *call, seconds=seconds) for call in calls]
        return {each if isinstance(each, str) else each[1] for each in answers}

    def is_outside(self, ns, ports=PORTS):
        """Check that a rule from `host` admits only the host, and that one from `outside` admits ``ns``."""
        self.policy("allow", "--from", "host", "--to", "app=web")
        self.policy("isolate", "--select", "app=web", "--ingress", "--egress")
        own = ((self.backend.ips, 8000), (["127.0.0.1"], 8081))
        for _ in br_netfilter_modes(self.lab):
            assert "TimeoutError" not in self.seen(self.lab.hosts[1].ns, own)
            with promise("a masqueraded client does not count as the host"):
                assert self.seen(ns, ports, SILENCE_S / 3) == {"TimeoutError"}
        self.policy("allow", "--from", "outside", "--to", "app=web")
        for _ in br_netfilter_modes(self.lab):
            assert not any(each.endswith("Error") for each in self.seen(ns, ports))


@pytest.fixture(
    params=[pytest.param((), id="overlay"), pytest.param(["--host-access"], id="access", marks=long)]
)
def scene(request, lab2, new_network, attach):
    with site_in(lab2, attach) as site, ExitStack() as undo:
        for host in lab2.hosts:
            undo.callback(sh, host.ns, "nft 'add table inet other; delete table inet other'")
        yield Scene(lab2, site, new_network("--ipv6", *request.param))


@pytest.mark.guest
def test_clients_keep_their_addresses_beside_a_rule_that_masquerades_everything(lab2, scene, attach):
    callers = [attach(host, scene.network) for host in lab2.hosts]
    scene.foreign("nat", "postrouting", 100, "masquerade")
    for _ in br_netfilter_modes(lab2):
        assert scene.seen(scene.lan) == {*LAN}
        for caller in callers:
            assert scene.seen(caller.ns, ((scene.service["ips"], 80), (scene.backend.ips, 8000))) == {
                *caller.ips
            }


@pytest.mark.guest
def test_a_client_that_an_earlier_chain_masquerades_is_outside(scene):
    scene.foreign("nat", "postrouting", 0, "ct status dnat masquerade")
    scene.is_outside(scene.lan)


@long
def test_a_container_on_another_runtimes_bridge_is_outside(lab2, scene):
    """Like Docker 28, the runtime drops packets that are addressed to its containers from elsewhere."""
    host, ns = lab2.hosts[0], lab2.container(f"other-{scene.network}")
    sh(host.ns, f"""
        ip link add other0 up type bridge; ip link add other1 up master other0 type veth peer eth0 netns {ns}
        ip address add 172.17.0.1/16 dev other0; ip address add fd17::1/64 dev other0 nodad
    """)  # fmt: skip
    sh(ns, """
        ip link set eth0 up; ip address add 172.17.0.2/16 dev eth0; ip address add fd17::2/64 dev eth0 nodad
        ip route add default via 172.17.0.1; ip route add default via fd17::1
    """)  # fmt: skip
    scene.foreign(
        "nat", "postrouting", 100, "ip saddr 172.17.0.0/16 masquerade; ip6 saddr fd17::/64 masquerade"
    )
    scene.foreign("filter", "prerouting", -300, 'ip daddr 172.17.0.2 iifname != "other0" drop')
    try:
        scene.is_outside(ns, PORTS[:1])
    finally:
        sh(host.ns, "ip link delete other1; ip link delete other0")


@long
def test_a_container_that_calls_a_published_port_of_its_own_network_is_not_the_host(lab2, scene, attach):
    caller = attach(lab2.hosts[1], scene.network)
    scene.policy("allow", "--from", "host", "--to", "app=web")
    scene.policy("isolate", "--select", "app=web")
    for _ in br_netfilter_modes(lab2):
        with promise("a masqueraded client does not count as the host"):
            assert scene.seen(caller.ns, PORTS[1:], SILENCE_S) == {"TimeoutError"}
    for source in (caller.name, "outside"):
        scene.policy("allow", "--from", source, "--to", "app=web")
    for _ in br_netfilter_modes(lab2):
        assert "TimeoutError" not in scene.seen(caller.ns, PORTS[1:])


def test_other_firewalls_see_only_the_listed_bits_and_none_leaves_the_host(lab2, scene):
    scene.policy("allow", "--from", "*", "--to", "*")
    scene.policy("isolate", "--ingress", "--egress")
    calls = "meta l4proto { tcp, udp }"  # the kernel's own MLD reports have arbitrary marks
    for hook in HOOKS:
        unlisted = f"meta mark != {GATE_COPY:#x} meta mark & {0xFFFF_FFFF ^ marks.ALL:#x} != 0"
        scene.foreign("filter", hook, 150, f"{calls} {unlisted} counter")
    scene.foreign(
        "filter", "postrouting", -300, f'{calls} oifname "eth0" meta mark & {marks.ALL:#x} != 0 counter'
    )
    scene.foreign("filter", "forward", 0, f"meta mark & {marks.RETURN:#x} != 0 counter")  # must match
    with closing(Server(scene.lan, "lan")):
        for _ in br_netfilter_modes(lab2):
            assert scene.seen(scene.lan) == {*LAN}
            assert scene.seen(scene.backend.ns, [(LAN, 8000)]) == {*SECOND}
    assert scene.counted() == {"filter_forward0"}


@long
def test_other_programs_marks_survive(lab2, scene):
    theirs = 0x007F_E007
    scene.foreign("filter", "input", 0, "tcp dport 23 drop")  # so that first packets pass the gate
    for host in lab2.hosts:
        wait_for(
            "the gate", SPREAD_S, lambda host=host: "meshd_gate" in host.run("nft", "list tables").stdout
        )
    scene.foreign("filter", "prerouting", -350, marks.nft_set_bits(theirs))
    scene.foreign("filter", "forward", 150, f"meta mark & {theirs:#x} != {theirs:#x} counter")
    scene.foreign("filter", "forward", 151, "counter")
    for _ in br_netfilter_modes(lab2):
        assert scene.seen(scene.lan) == {*LAN}
    assert scene.counted() == {"filter_forward151"}


@long
@pytest.mark.guest
def test_clients_pass_a_reverse_path_filter_after_another_program_has_overwritten_the_mark(lab2, scene):
    """wg-quick restores the mark of every UDP packet from conntrack."""
    scene.foreign("filter", "prerouting", -150, "meta mark set ct mark")
    scene.foreign(
        "filter", "prerouting", 10, "meta l4proto { tcp, udp } fib saddr . mark . iif oif missing drop"
    )
    for _ in br_netfilter_modes(lab2):
        wait_for("the answers", 75, lambda: scene.seen(scene.lan, seconds=1) == {*LAN})


@long
def test_neither_a_mark_nor_a_ttl_opens_an_isolated_endpoint(lab2, scene, attach):
    caller, direct = attach(lab2.hosts[0], scene.network), [(scene.backend.ips, 8000)]
    scene.policy("allow", "--from", "app=web", "--to", "app=web")
    scene.policy("isolate", "--select", "app=web")
    for hook in ("prerouting", "forward", "output"):
        scene.foreign("filter", hook, -150, marks.nft_set_bits(marks.POD_REPLY | marks.POD_VERDICT))
    ttl = f"th dport 8000 ip ttl set {OWN_CALL_TTL}; th dport 8000 ip6 hoplimit set {OWN_CALL_TTL}"
    scene.foreign("filter", "output", 0, ttl)
    for _ in br_netfilter_modes(lab2):
        for ns, ports in ((scene.lan, PORTS), (caller.ns, direct), (lab2.hosts[1].ns, direct)):
            with promise("an isolated endpoint gets only what a rule allows"):
                assert scene.seen(ns, ports, SILENCE_S) == {"TimeoutError"}, ns
    scene.policy("allow", "--from", "outside", "--to", "app=web")
    assert scene.seen(scene.lan) == {*LAN}


@long
@pytest.mark.parametrize(
    "mark", [MULLVAD, NETBIRD, marks.RETURN, marks.FORWARDED_REQUEST, 0xFFFF_FFFF], ids=hex
)
def test_traffic_flows_whatever_mark_another_program_gives_it(lab2, scene, attach, mark):
    caller = attach(lab2.hosts[0], scene.network)
    scene.foreign("filter", "prerouting", -150, f"meta l4proto {{ tcp, udp }} meta mark set {mark}")
    scene.foreign("filter", "prerouting", 10, "ct original zone != 0 fib saddr . mark . iif oif missing drop")
    scene.policy("allow", "--from", "*", "--to", "*")
    scene.policy("isolate", "--ingress", "--egress")
    with closing(Server(scene.lan, "lan")):
        for _ in br_netfilter_modes(lab2):
            assert scene.seen(scene.lan) == {*LAN}
            assert scene.seen(scene.backend.ns, [(LAN, 8000)]) == {*SECOND}
            inside = [(scene.service["ips"], 80), (scene.backend.ips, 8000)]
            assert scene.seen(caller.ns, inside) == {*caller.ips}


@long
def test_a_vpns_mark_still_selects_the_route_of_a_containers_packets(lab2, scene, stack):
    """The routing rule stands for a VPN that takes all packets without its mark."""
    scene.foreign("filter", "prerouting", -150, f'iifname "mo*" meta mark set {MULLVAD}')
    scene.policy("allow", "--from", "*", "--to", "*")
    scene.policy("isolate", "--ingress")
    host, bridge = lab2.hosts[1], names.BRIDGE + scene.backend.devices
    for ip, lan in zip(("ip -4", "ip -6"), LAN, strict=True):
        sh(host.ns, f"{ip} rule add priority 100 to {lan} iif {bridge} fwmark {MULLVAD} lookup main")
        sh(host.ns, f"{ip} rule add priority 101 to {lan} iif {bridge} blackhole")
        stack.callback(sh, host.ns, f"{ip} rule delete priority 100; {ip} rule delete priority 101")
    with closing(Server(scene.lan, "lan")):
        for _ in br_netfilter_modes(lab2):
            assert scene.seen(scene.lan, PORTS[1:]) == {*LAN}
            assert scene.seen(scene.backend.ns, [(LAN, 8000)]) == {*SECOND}
