"""`status` reports a VPN's route and a flowtable that cut containers off, and its commands end that."""

from contextlib import closing

import pytest

from meshctl.lab import wires
from tests.support import advice
from tests.support.flowtables import skip_without_flowtables
from tests.support.sockets import SILENCE_S, Server, ask, connect, exchange
from tests.support.uplinks import sh

pytestmark = pytest.mark.long

LAN = [wires.address(wires.GATEWAY_NUMBER, version) for version in (4, 6)]
SUBNETS = ("--subnet", "10.1.0.0/24", "--subnet", "fd00:1::/64")
FLOWTABLE = """table inet router {
    flowtable quick { hook ingress priority 0; devices = { eth0 }; }
    chain through { type filter hook forward priority 0; meta l4proto { tcp, udp } flow add @quick; }
}"""


@pytest.mark.remedy("subnet-diverted")
def test_a_vpns_route_that_covers_a_network(operator, stack):
    (host,) = operator.hosts(1, *SUBNETS)
    web = operator.attach(host, "web")
    stack.enter_context(closing(Server(operator.lab.lan, "lan")))
    sh(host.ns, "ip link add vpn0 up type veth peer vpn1; ip link set vpn1 up")
    for ip, prefix in (("ip -4", "10.0.0.0/8"), ("ip -6", "fd00::/16")):
        sh(host.ns, f"{ip} route add {prefix} dev vpn0 table 52; {ip} rule add pref 5270 lookup 52")
    assert {ask(web.ns, ip, 8000, seconds=SILENCE_S) for ip in LAN} == {"TimeoutError"}
    pattern = r"priority 5270 sends the packets for 10.1.0.0/24.* out of vpn0.* at each boot: (.*)"
    advice.run(host, advice.printed(host, pattern))
    assert {ask(web.ns, ip, 8000)[0] for ip in LAN} == {"lan"}
    advice.ends(host)


@pytest.mark.guest
@pytest.mark.timeout(900)
@pytest.mark.remedy("flowtable")
def test_a_flowtable_on_the_uplink(operator, stack):
    skip_without_flowtables()
    (host,) = operator.hosts(1, *SUBNETS)
    lan = operator.lab.lan
    web = operator.attach(host, "web", "--publish", "8080:8000")
    stack.enter_context(closing(Server(lan, "lan")))
    calls = [(web.ns, ip, 8000) for ip in LAN] + [
        (lan, wires.address(1, version), 8080) for version in (4, 6)
    ]

    def talks(call):
        try:
            with connect(*call) as connection:
                return all(exchange(connection) for _ in range(5))
        except OSError:
            return False

    assert all(map(talks, calls))
    wires.nft(host.ns, FLOWTABLE)
    assert not talks(calls[0])
    advice.run(host, advice.printed(host, r"the flowtable inet router quick makes .* configuration: (.*)"))
    assert all(map(talks, calls))
    sh(host.ns, 'saved=$(nft list table inet router); nft delete table inet router; echo "$saved" | nft -f -')
    assert all(map(talks, calls))
    advice.ends(host)
