"""Turns a lab's home into a cloud's private network."""

from meshctl.lab import wires
from meshctl.lab.homes import BR_NETFILTER, WAN
from meshctl.lab.host import Host
from tests.lab.sites import Sites

PUBLIC = {4: wires.address(210), 6: wires.address(210, 6)}


def make_cloud(site: Sites, server: Host, family: int) -> str:
    """Map a public address to ``server`` and return it. Its whole LAN gets jumbo frames and a NAT gateway."""
    router, public = site.switch(server), PUBLIC[family]
    for host in site.hosts:
        if host.home == server.home:
            wires.batch(host.ns, ["link set eth0 mtu 9000"])
            wires.batch(router, [f"link set p{host.number} mtu 9000"])
    wires.batch(router, [f"addr add {public}/{'24' if family == 4 else '64 nodad'} dev {WAN}"])
    ip = "ip" if family == 4 else "ip6"
    gateway = wires.address(200 + server.home.number, family)
    wires.nft(router, f"""
        flush ruleset
        table {ip} cloud {{
          chain inward {{ type nat hook prerouting priority dstnat; {ip} daddr {public} dnat to {server.address}; }}
          chain outward {{
            type nat hook postrouting priority srcnat
            {ip} saddr {server.address} snat to {public}
            iifname "{wires.LAN_BRIDGE}" snat to {gateway}
          }}
        }}
    """)  # fmt: skip
    return public


def use_ipv6(site: Sites) -> None:
    """Leave the hosts of all homes only private IPv6 addresses, which their routers masquerade."""
    for home in site.lab.homes:
        router = home.namespace(site.lab.id)
        wires.set_sysctls(router, {"ipv6/conf/all/forwarding": "1"})
        if BR_NETFILTER.exists():
            wires.set_sysctls(router, {"bridge/bridge-nf-call-ip6tables": "0"})
        wires.batch(router, [
            f"addr add {wires.address(200 + home.number, 6)}/64 nodad dev {WAN}",
            f"addr add fd00:{home.number}::ff/64 nodad dev {wires.LAN_BRIDGE}",
        ])  # fmt: skip
        chain = f'chain outward {{ type nat hook postrouting priority srcnat; oifname "{WAN}" masquerade; }}'
        wires.nft(router, f"table ip6 home {{ {chain}; }}")
    for host in site.hosts:
        host.address = f"fd00:{host.home.number}::{host.number}"
        wires.batch(host.ns, [
            "addr flush dev eth0 scope global",
            f"addr add {host.address}/64 nodad dev eth0",
            f"route add default via fd00:{host.home.number}::ff",
        ])  # fmt: skip
