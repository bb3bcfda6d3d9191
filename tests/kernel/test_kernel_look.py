"""The probes of `meshctl trace`, as they leave a network's bridge."""

import socket
from ipaddress import ip_address

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from meshd.features.diagnose.evidence.evidence import collect_host_facts
from tests.support.traced import web_and_db


@pytest.mark.parametrize(
    ("subnet", "ips", "ethertype"),
    [("10.1.0.0/20", ("10.1.0.2", "10.1.0.3"), 0x0800), ("fd00:1::/64", ("fd00:1::2", "fd00:1::3"), 0x86DD)],
)
def test_each_host_sends_probes_by_the_bridge_in_the_name_of_its_own_end(make_netns, subnet, ips, ethertype):
    netns = make_netns()

    async def probe():
        one, two, asked = await web_and_db(subnet, ips)
        asked, bridge = replace(asked, internal=True), f"mo{asked.network[:8]}"
        await collect_host_facts(one, asked)  # a bridge that is missing is no error
        commands = f"""link add {bridge} up arp off type veth peer name far
            link set far up
            route add {subnet} dev {bridge} metric 2
            route add {subnet} dev far metric 1
        """
        netns.run("ip", "-batch", "-", input=commands)
        web, db = (ip_address(ip).packed for ip in ips)
        with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as far:
            far.bind(("far", ethertype))
            far.settimeout(10)
            packets = (far.recv(2000) for _ in range(100))
            for host, addresses in ((one, web + db), (two, db + web)):
                await collect_host_facts(host, asked)
                udp = next(packet for packet in packets if addresses in packet).partition(addresses)[2]
                assert (int.from_bytes(udp[2:4]), len(udp)) == (9, 8)

    netns.call(lambda: trio.run(probe, clock=trio.testing.MockClock(autojump_threshold=0)))
