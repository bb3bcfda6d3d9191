"""A second uplink for a lab's host, with its own routing table and rule."""

import secrets
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host

SECOND = ("198.51.100.1", "2001:db8:2::1")  # the host's addresses on that uplink
CLIENT = ("203.0.113.9", "2001:db8:9::9")


def sh(ns: str, script: str) -> None:
    subprocess.run(["ip", "netns", "exec", ns, "sh", "-ec", script], check=True)


@contextmanager
def second_uplink(lab: Lab, host: Host) -> Iterator[str]:
    """Yield the namespace of a client that is reachable only through the host's eth1, whose MTU is smaller."""
    ns = lab.container(f"far{secrets.token_hex(2)}")
    wires.ip("-n", host.ns, "link", "add", "eth1", "mtu", "1300", "type", "veth", "peer", "eth0", "netns", ns)
    sh(ns, f"""
        ip link set lo up; ip link set eth0 up
        ip address add 198.51.100.254/24 dev eth0; ip address add 2001:db8:2::fe/64 dev eth0 nodad
        ip address add {CLIENT[0]} dev lo; ip address add {CLIENT[1]} dev lo
        ip route add {SECOND[0]} dev eth0 src {CLIENT[0]}; ip route add {SECOND[1]} dev eth0 src {CLIENT[1]}
    """)  # fmt: skip
    sh(host.ns, f"""
        ip link set eth1 up
        echo 2 >/proc/sys/net/ipv4/conf/eth1/rp_filter; echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter
        ip address add {SECOND[0]}/24 dev eth1; ip address add {SECOND[1]}/64 dev eth1 nodad
        ip route add default via 198.51.100.254 table 100; ip route add default via 2001:db8:2::fe table 100
        ip rule add from {SECOND[0]} lookup 100; ip -6 rule add from {SECOND[1]} lookup 100
    """)  # fmt: skip
    try:
        yield ns
    finally:
        sh(host.ns, "ip link delete eth1; ip rule delete lookup 100; ip -6 rule delete lookup 100")
