"""The network namespace that stands for a client on its network.

It has two devices: the endpoint's interface, and the client's WireGuard device. The client and the interface
have the same addresses. The namespace answers ARP and neighbour discovery for them, and routes all other
packets on to the client, because a routing rule for marked packets comes before the rule for local addresses.

The firewall rules are inside the namespace, so a flush of the host's rules does not affect them.
"""

import os
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from meshctl.client import Client
from meshctl.namespaces import netns
from meshctl.namespaces.interface import configure
from meshctl.wgclients import wgquick
from meshctl.wgclients.device import Device, run_command

IFNAME = "meshd-client"  # the endpoint's interface (meshd/core/state/attachments.py)
NAME_SERVERS = {"ip": "169.254.53.53", "ip6": "fd53::53"}
TO_CLIENT = 1  # the packet mark, and the routing table, of packets for the client
OWN = 1  # the conntrack mark of connections that the namespace itself opens, such as `meshctl trace`'s probes

SYSCTLS = {
    "ip": {
        "ipv4/conf/all/accept_local": 1,  # the client's packets have the namespace's own source address
        "ipv4/conf/all/rp_filter": 0,
        "ipv4/conf/DEVICE/rp_filter": 0,
        f"ipv4/conf/{IFNAME}/rp_filter": 0,
        "ipv4/conf/all/accept_source_route": 0,
        "ipv4/conf/all/forwarding": 1,
    },
    "ip6": {"ipv6/conf/all/forwarding": 1},
}


class ClientSettings(NamedTuple):
    """What the daemon says about a client (meshd/features/clients/helper.py)."""

    private_key: str
    public_key: str
    port: int
    mtu: int
    subnets: tuple[str, ...]
    gateways: tuple[str, ...]

    @classmethod
    def parse(cls, given: Mapping[str, Any]) -> "ClientSettings":
        """Validate every value, because the helper has privileges that the daemon lacks."""
        return cls(
            wgquick.parse_key(given["private_key"]),
            wgquick.parse_key(given["public_key"]),
            wgquick.require_uint16(given["port"], 1),
            wgquick.require_uint16(given["mtu"], 1),
            tuple(map(wgquick.normalize_prefix, given["subnets"])),
            tuple(map(wgquick.normalise_ip, given["gateways"])),
        )


def confinement_nft_script(settings: ClientSettings, device: str) -> str:
    """Return the nft script that confines a client to its network's subnets.

    A gateway address belongs to the host, and leads to the host's own services and published ports. So the
    client may only send DNS queries to it, which go to meshd's name server instead. The probes of
    `meshctl trace` start in the namespace itself, and meet the same rules.
    """
    queries = []
    allowed = []
    for gateway in settings.gateways:
        family = _nft_family(gateway)
        queries.append(
            f"{family} daddr {gateway} meta l4proto {{ tcp, udp }} th dport 53 "
            f"dnat {family} to {NAME_SERVERS[family]}"
        )
        allowed.append(f"{family} daddr {gateway} drop")
    allowed += [f"{_nft_family(subnet)} daddr {subnet} accept" for subnet in settings.subnets]
    return f"""
        flush ruleset
        table inet client {{
            chain arriving {{
                type filter hook prerouting priority mangle;
                iifname != "{IFNAME}" accept
                icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
                ct mark != {OWN} fib daddr type local meta mark set {TO_CLIENT}
            }}
            chain queries {{
                type nat hook prerouting priority dstnat;
                iifname != "{device}" accept
                {"; ".join(queries)}
            }}
            chain own_queries {{
                type nat hook output priority -100;
                {"; ".join(queries)}
            }}
            chain confined {{
                ct status dnat accept
                ct direction reply accept
                {"; ".join(allowed)}
                drop
            }}
            chain forwarded {{
                type filter hook forward priority filter; policy drop;
                meta mark {TO_CLIENT} accept
                iifname != "{device}" drop
                goto confined
            }}
            chain received {{
                type filter hook input priority filter;
                iifname "{device}" drop
            }}
            chain sent {{
                type filter hook output priority filter;
                ct state new ct mark set {OWN}
                ip daddr {NAME_SERVERS["ip"]} udp dport 53 accept
                ip6 daddr {NAME_SERVERS["ip6"]} udp dport 53 accept
                ct state new goto confined
            }}
        }}
    """


class ClientNamespace:
    """One client's namespace. It exists as long as this object is open. Methods raise Failed or OSError."""

    def __init__(self, id_: str) -> None:
        self._id = id_
        self._namespace = netns.create()
        self.device = Device(f"wgc{id_[:8]}", self._namespace)
        self._settings: ClientSettings | None = None

    def has_both_devices(self) -> bool:
        """Return whether the namespace still has both devices."""
        return {IFNAME, self.device.name} <= {name for _, name in self._namespace.run(socket.if_nameindex)}

    def connect(self, daemon: Client, settings: ClientSettings) -> None:
        """Connect the client, or follow a change to its network's subnets or MTU."""
        if settings == self._settings:
            return
        namespace = self._namespace
        device = self.device
        is_new = self._settings is None
        namespace.run(
            lambda: run_command("nft", "-f", "-", text=confinement_nft_script(settings, device.name))
        )
        if is_new:
            device.create(settings.mtu)
        else:
            namespace.run(lambda: run_command("ip", "link", "set", device.name, "mtu", str(settings.mtu)))
        where = {"cookie": namespace.cookie, "path": namespace.path}
        _, endpoint = daemon.post("clients", "attach", self._id, body=where)
        configure(daemon, endpoint, namespace)
        if is_new:
            ips = [wgquick.normalize_prefix(each.partition("/")[0]) for each in endpoint["ips"]]
            device.start(settings.private_key, settings.port, settings.public_key, ips)
            namespace.run(lambda: _start_forwarding(device.name, ips))
        self._settings = settings

    def close(self) -> None:
        """Delete the namespace with its devices."""
        self.device.close()
        os.close(self._namespace.fd)


def _start_forwarding(device: str, ips: Sequence[str]) -> None:
    """Start forwarding between the client and its network. Call inside the namespace."""
    for family in map(_nft_family, ips):
        commands = f"""
            route add default dev {device} table {TO_CLIENT}
            rule add priority 1 fwmark {TO_CLIENT} lookup {TO_CLIENT}
            rule add priority 2 lookup local
            rule delete priority 0
        """
        run_command("ip", "-6" if family == "ip6" else "-4", "-batch", "-", text=commands)
        for name, value in SYSCTLS[family].items():
            Path("/proc/sys/net", name.replace("DEVICE", device)).write_text(str(value))


def _nft_family(address: str) -> str:
    return "ip6" if ":" in address else "ip"
