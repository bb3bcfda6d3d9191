"""Each kind of printed firewall command opens what it says and no more, also after a save and a restore."""

import pytest

from meshd.core.plan import marks
from meshd.core.plan.host import remedies
from meshd.core.plan.host.remedies import SuggestedAcceptRule
from meshd.core.plan.host.traffic import RequiredTraffic
from meshd.core.plan.objects import ForeignChain
from meshd.features.diagnose.checks import firewalls
from meshd.features.diagnose.checks.legs import TrafficToAccept
from meshd.features.diagnose.evidence.inside import to_observed_probes
from meshd.features.diagnose.faults import FaultLocation
from meshd.system.kernel.firewall import checker
from tests.kernel.firewall.router import CONTAINER, OUTSIDE, PORT, TUNNELLED, is_refused, reaches, router
from tests.support.safety import promise
from tests.support.sockets import Server, socket_in

NO_MORE = "a printed command opens no more than it says"
OTHER_PORT = PORT + 1
# The program that saves each firewall, and its commands. Each drops all new forwarded connections.
FIREWALLS = {
    "iptables": ("iptables", "{ip}tables-nft -A FORWARD -m conntrack --ctstate NEW -j DROP"),
    "chain named like a keyword": ("iptables", """{ip}tables-nft -N reject; {ip}tables-nft -A FORWARD -j reject
        {ip}tables-nft -A reject -p tcp --syn -j DROP; {ip}tables-nft -A reject -p udp --dport 1:9999 -j DROP"""),
    "chain named like a hook": ("iptables", """{ip}tables-nft -N forward; {ip}tables-nft -A FORWARD -j forward
        {ip}tables-nft -A forward -m conntrack --ctstate NEW -j DROP"""),
    "mangle": ("iptables", "{ip}tables-nft -t mangle -A FORWARD -m conntrack --ctstate NEW -j DROP"),
    "nftables": ("nft", "nft 'table inet filter {{ chain forward {{ type filter hook forward priority 0; ct state new drop; }}; }}'"),
    "nftables with an upper-case chain": ("nft", """nft 'table {ip} filter {{ chain BANS {{ ct state new drop; }}
        chain forward {{ type filter hook forward priority 0; jump BANS; }}; }}'"""),
    "translated from iptables": ("nft", "nft 'table {ip} filter {{ chain FORWARD {{ type filter hook forward priority 0; ct state new drop; }}; }}'"),
}  # fmt: skip


@pytest.fixture
def site(make_netns):
    with router(make_netns) as made:
        yield made


def in_both_versions(*names, short):
    """Pair each firewall with the index of each IP version. All cases but one are long tests."""
    return [
        pytest.param(name, index, marks=() if (name, index) == (short, 0) else pytest.mark.long)
        for name in names
        for index in (0, 1)
    ]


def load(site, name, index):
    program, script = FIREWALLS[name]
    site.sh(f"nft flush ruleset; {script.format(ip=('ip', 'ip6')[index])}")
    return program


def traced_command(site, flow, traffic, send):
    """Return the command that `trace` prints for the rule that drops the packets of ``send``."""
    site.host.call(site.kernel.packets.begin, "test", {"out": [flow]})
    send()
    seen = to_observed_probes(site.host.call(site.kernel.packets.end, "test")["out"])
    (fault,) = firewalls.dropping_rule_faults(FaultLocation("host1"), seen, "the packets", traffic)
    return fault.command


def send_datagram(netns, ip, port=PORT):
    with socket_in(netns.name, ip, "udp") as sock:
        sock.sendto(b"\n", (ip, port))


@pytest.mark.parametrize(("name", "index"), in_both_versions(*FIREWALLS, short="chain named like a keyword"))
def test_command_of_trace_keeps_its_meaning(site, name, index):
    source, target, other = CONTAINER[index], OUTSIDE[index], TUNNELLED[index]
    server = Server(site.outside.name, "dns", 53)
    for traffic, port, refused in (
        (TrafficToAccept.between(source, target), PORT, (site.container, [other], PORT)),
        (TrafficToAccept.call(source, target, "udp", PORT), PORT, (site.container, [target], OTHER_PORT)),
        (TrafficToAccept.of("from", source), PORT, (site.tunnelled, [target], PORT)),
        (TrafficToAccept.udp(PORT), PORT, (site.container, [target], OTHER_PORT)),
        (TrafficToAccept.dns(), 53, (site.container, [target], PORT)),
    ):
        program = load(site, name, index)
        site.sh(
            traced_command(site, f"udp dport {PORT}", traffic, lambda: send_datagram(site.container, target))
        )
        site.save_and_restore(program)
        assert reaches(site.container, [target], port, "udp") == [True], traffic
        with promise(NO_MORE):
            assert is_refused(*refused, "udp"), traffic
    server.close()


def test_command_for_neighbour_discovery_accepts_no_other_icmp(site):
    site.sh("ip6tables-nft -A INPUT -p ipv6-icmp -j DROP")
    gateway = f"{CONTAINER[1][:-1]}1"
    site.container.run("ip", "neighbour", "del", gateway, "dev", "eth0")
    traffic = TrafficToAccept.neighbour_resolution(gateway)
    site.sh(
        traced_command(
            site, "meta l4proto ipv6-icmp", traffic, lambda: is_refused(site.container, OUTSIDE[1:])
        )
    )
    site.save_and_restore("iptables")
    assert reaches(site.container, OUTSIDE[1:]) == [True]
    with promise(NO_MORE):
        assert site.container.run("ping", "-c1", "-W0.3", gateway, check=False).returncode


def test_trace_prints_no_nft_command_for_a_table_of_ebtables(site):
    site.sh(
        "ip link add br0 type bridge; ip link set br0 up; ip link set wg0 master br0; ip link set br0 address 02:00:00:00:00:01"
    )
    site.sh("ebtables-nft -A INPUT -j DROP")
    traffic = TrafficToAccept.between(TUNNELLED[0], OUTSIDE[0])
    assert (
        traced_command(site, f"udp dport {PORT}", traffic, lambda: send_datagram(site.tunnelled, OUTSIDE[0]))
        == ""
    )


def suggested_rules(site, index):
    """Yield each kind of rule that `status` suggests, with a call that it must not open."""
    target = OUTSIDE[index]
    other_port = (site.container, [target], OTHER_PORT)
    other_sender = (site.tunnelled, [target], PORT)
    yield SuggestedAcceptRule("mo*", "eth0"), other_sender
    yield SuggestedAcceptRule("mo*", destination=target), (site.container, [TUNNELLED[index]], PORT)
    yield SuggestedAcceptRule(protocol="udp", ports=(PORT - 2, PORT)), other_port
    yield SuggestedAcceptRule(out_device="eth*", protocol="udp", ports=range(PORT - 2, PORT + 1)), other_port
    yield SuggestedAcceptRule("mo*", mark=marks.RETURN), other_port
    yield SuggestedAcceptRule("mo*", dnat=True), other_port


@pytest.mark.parametrize(
    ("name", "index"),
    in_both_versions("iptables", "mangle", "nftables", "translated from iptables", "legacy", short="mangle"),
)
def test_command_of_status_keeps_its_meaning(site, name, index):
    target = OUTSIDE[index]
    family = ("ip", "ip6")[index]
    for allow, refused in suggested_rules(site, index):
        if name == "legacy":
            program = name
            site.load(program, "-A FORWARD -m conntrack --ctstate NEW -j DROP")
            command = remedies.insert_legacy_rule(
                ForeignChain(f"{family}tables-legacy", "filter", "FORWARD"), allow
            )
        else:
            program = load(site, name, index)
            required = [RequiredTraffic("forward", (4, 6)[index], "udp", PORT)]
            (blocker,) = site.host.call(
                lambda required=required: [
                    *checker.find_blocking_chains(site.kernel.openings.firewalls(), required)
                ]
            )
            command = blocker.remedy(allow).command
        site.sh(command)
        site.save_and_restore(program)
        site.sh(f"""nft 'table inet other {{ chain c {{ type nat hook prerouting priority 0
            udp dport {PORT - 1} meta mark set {marks.RETURN} dnat {family} to {f"[{target}]" if index else target}:{PORT}; }}; }}'""")  # fmt: skip
        assert reaches(site.container, [target], PORT - 1, "udp") == [True], allow
        with promise(NO_MORE):
            assert is_refused(*refused, "udp"), allow


def test_commands_for_the_forward_chain_of_iptables_legacy_keep_their_meaning(site):
    site.load("legacy", f":FORWARD DROP; -A FORWARD -p tcp --dport {OTHER_PORT} -j DROP")
    site.follow_advice()
    site.save_and_restore("legacy")
    assert reaches(site.container, OUTSIDE) == reaches(site.outside, CONTAINER) == [True, True]
    with promise(NO_MORE):
        assert is_refused(site.container, OUTSIDE, OTHER_PORT)
        assert is_refused(site.tunnelled, OUTSIDE)


def test_rule_in_front_of_ufws_chains_gets_an_iptables_command(site):
    site.load("iptables", ":ufw-user-output -; -A OUTPUT ! -o wg0 -j REJECT; -A OUTPUT -j ufw-user-output")
    assert [error.remedy for error in site.reconcile()] == [
        f"{ip}tables -I OUTPUT -o mo+ -j ACCEPT" for ip in ("ip", "ip6")
    ]
