"""On hosts that restrict outgoing traffic, only containers' calls to the outside need the printed command."""

from contextlib import closing

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from meshd.core.plan.names import NAME_SERVERS
from tests.support.advice import NOTICED_S
from tests.support.lab_services import PROTOCOLS, PUBLISHED, br_netfilter_modes, site_in
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, Server, ask, resolves
from tests.support.uplinks import sh

pytestmark = [pytest.mark.long, pytest.mark.remedy("forward-chain")]

LAN = [wires.address(wires.GATEWAY_NUMBER, version) for version in (4, 6)]
HOSTS = [wires.address(number, version) for number in (1, 2) for version in (4, 6)]
# The policy of FORWARD is Docker's. No rule there accepts established connections.
FIREWALL = """for each in iptables-nft ip6tables-nft; do
    $each -A OUTPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT; $each -A OUTPUT -p ipv6-icmp -j ACCEPT
    $each -A OUTPUT -p udp -m multiport --dports 4789,7947 -j ACCEPT; $each -A OUTPUT -p tcp --dport 7947 -j ACCEPT
    $each -A OUTPUT -o lo -j ACCEPT; $each -P OUTPUT DROP; $each -P FORWARD DROP
done"""


def answered(ns, ips, port, seconds=1):
    return {isinstance(ask(ns, ip, port, kind, seconds=seconds), tuple) for ip in ips for kind in PROTOCOLS}


def remedy(host):
    lines = (line for line in host.get("status")["health"] if "restricts this host's outgoing" in line)
    return next(lines, "").partition("run: ")[2]


def test_networks_services_and_names_work_while_containers_are_kept_in(lab2, new_network, attach):
    one, two = lab2.hosts
    network = new_network("--ipv6")
    with site_in(lab2, attach) as site, closing(Server(lab2.lan, "lan")):
        backend = site.backend(two, network, "--publish", "8081:8000", "--publish", "8081:8000/udp")
        callers = [attach(host, network) for host in lab2.hosts]
        service = site.create(network, published=PUBLISHED, check="tcp")
        for host in lab2.hosts:
            sh(host.ns, FIREWALL)
        for host in lab2.hosts:
            wait_for("the alarm", NOTICED_S, lambda host=host: remedy(host))
        calls = [(lab2.lan, HOSTS, 8080), (lab2.lan, HOSTS[2:], 8081)]
        for caller in callers:
            calls += [(caller.ns, backend.ips, 8000), (caller.ns, service["ips"], 80)]
        for _ in br_netfilter_modes(lab2):
            for call in calls:
                wait_for(f"answers to {call}", NOTICED_S, lambda call=call: answered(*call) == {True})
            for server in NAME_SERVERS:
                wait_for("names", NOTICED_S, lambda server=server: resolves(callers[0].ns, server))
            with promise("containers get out only where the host's own programs may"):
                assert answered(callers[0].ns, LAN, 8000, SILENCE_S) == {False}

        for program in ("iptables", "ip6tables"):
            wait_for(program, NOTICED_S, lambda program=program: remedy(one).startswith(program))
            sh(one.ns, remedy(one))
        wait_for("the alarm to end", NOTICED_S, lambda: not one.get("status")["health"])
        assert answered(callers[0].ns, LAN, 8000, 10) == {True}
        sh(two.ns, "for each in iptables-nft ip6tables-nft; do $each -P OUTPUT ACCEPT; done")
        wait_for("a way out", NOTICED_S, lambda: answered(backend.ns, LAN, 8000) == {True})
