"""Reads what the current network namespace does with a path's packets: devices, routes, counters, settings.

The daemon surveys its host, and inside.py surveys a container. Call ``read_counters``, let probes run for a
moment, then call ``survey``. Both block, and raise KernelError.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from pathlib import Path
from typing import Any, NamedTuple

from meshd.core.plan import guard
from meshd.core.plan.names import looks_like_meshd_device
from meshd.features.diagnose.evidence import routing
from meshd.features.diagnose.facts import Device, Qdisc, Route, Rule, Survey
from meshd.system.kernel.firewall import legacy, tcfilters
from meshd.system.kernel.netlink import iproute, netlink
from meshd.system.kernel.rtnetlink import addresses

IFF_UP, IFF_NOARP, IFF_LOWER_UP = 0x1, 0x80, 0x10000
PORT_STATES = ("disabled", "listening", "learning", "forwarding", "blocking")
TC_H_ROOT, TC_H_INGRESS = 0xFFFFFFFF, 0xFFFFFFF1
STATISTICS = Path("/proc/thread-self/net")

UPLINK = "the uplink"
"""As RouteLookupKey.arrives_on, this means "the interface through which the probes left this host"."""

ERRORS = re.compile(
    r"Xfrm\w+|Ip6?InHdrErrors|TcpExt(IPReversePathFilter|ListenOverflows)|Udp6?(NoPorts|InCsumErrors)"
)
"""The counters of dropped packets that a diagnosis uses."""

SETTINGS = (
    "net.ipv4.ip_default_ttl",
    "net.ipv4.icmp_echo_ignore_all",
    "net.ipv4.conf.all.arp_ignore",
    "net.ipv4.conf.all.rp_filter",
    "net.ipv6.icmp.echo_ignore_all",
    "net.netfilter.nf_conntrack_count",
    "net.netfilter.nf_conntrack_max",
)

Addresses = list[tuple[int, IPv4Interface | IPv6Interface]]


class DropCounters(NamedTuple):
    """The namespace's counts of dropped packets."""

    errors: dict[str, int]
    legacy: dict[tuple[str, str, str, int, bool], int]  # iptables-legacy drops, by the fields of facts.Rule
    qdiscs: dict[tuple[int, str, str], int]  # packets dropped by each qdisc, by (ifindex, kind, parent)


def read_counters() -> DropCounters:
    """Read the counts of dropped packets."""
    with iproute.connect() as ip:
        return _read_drop_counters(ip)


def survey(
    devices: Mapping[str, str], packets: Mapping[str, routing.RouteLookupKey], before: DropCounters
) -> Survey:
    """Describe ``devices``, the routes of ``packets``, and the drop counters that rose since ``before``.

    The result uses the same keys as the arguments, and omits missing devices. A device with the key "port ID"
    is the host's end of a veth; the container's end is added as "interface ID".
    """
    with iproute.connect() as ip, closing(netlink.Netlink()) as link:
        after = _read_drop_counters(ip)
        held = _addresses(link)
        drops = {key: count - before.qdiscs.get(key, count) for key, count in after.qdiscs.items()}
        routes = _look_up_routes(ip, link, packets, held)
        if "out" in routes:
            devices = {"uplink": routes["out"].device, **devices}
        found = {}
        for role, name in devices.items():
            if name and (seen := _get_link_or_none(ip, ifname=name)) is not None:
                # The network guard drops no packet that the firewall has passed, so it is no suspect.
                # Nor are meshd's other filters, unless they have just dropped packets.
                qdisc = (seen["index"], "clsact", "clsact")
                is_idle = looks_like_meshd_device(name) and not drops.get(qdisc)
                is_harmless = guard.is_guarded(name) or is_idle
                if is_harmless and not tcfilters.has_foreign_filters(link, seen["index"]):
                    drops.pop(qdisc, None)
                found[role] = _describe_device(seen, held, drops)
                nsid = seen.get("IFLA_LINK_NETNSID")
                if role.startswith("port ") and nsid is not None:
                    far = _get_link_or_none(ip, index=seen.get("IFLA_LINK"), if_netnsid=nsid)
                    if far is not None:
                        found[role.replace("port", "interface")] = _describe_device(
                            far, _addresses(link, nsid), {}
                        )
    rules = {rule: count - before.legacy.get(rule, count) for rule, count in after.legacy.items()}
    errors = {name: count - before.errors.get(name, count) for name, count in after.errors.items()}
    return Survey(
        found,
        routes,
        counters={name: count for name, count in errors.items() if count > 0},
        legacy=tuple(Rule(*rule) for rule in sorted(rules, key=lambda each: -rules[each]) if rules[rule] > 0),
        settings=dict(_read_sysctls()),
        addresses=tuple(dict.fromkeys(str(address.ip) for _, address in held)),
    )


def _look_up_routes(
    ip: Any, link: netlink.Netlink, packets: Mapping[str, routing.RouteLookupKey], held: Addresses
) -> dict[str, Route]:
    routes: dict[str, Route] = {}
    for traffic, packet in packets.items():
        arrives_on = packet.arrives_on
        if arrives_on == UPLINK:
            out = routes.get("out")
            arrives_on = out.device if out is not None and out.kind == "unicast" else ""
        # The kernel refuses to route a local packet whose source address is not local.
        own = any(str(address.ip) == packet.source for _, address in held)
        asked = packet._replace(arrives_on=arrives_on, source=packet.source if arrives_on or own else "")
        with suppress(OSError):  # the input interface is gone
            routes[traffic] = routing.look_up_route(ip, link, asked, held)
    return routes


def _read_drop_counters(ip: Any) -> DropCounters:
    qdiscs = {}
    for each in ip.get_qdiscs():
        kind = each.get("TCA_KIND")
        statistics = each.get("TCA_STATS")
        if statistics and each["parent"] in (TC_H_ROOT, TC_H_INGRESS):
            qdiscs[each["index"], kind, "root" if each["parent"] == TC_H_ROOT else kind] = statistics["drop"]
    errors = {name: count for name, count in _read_nstat_counters() if ERRORS.fullmatch(name)}
    return DropCounters(errors, legacy.drop_counts(), qdiscs)


def _read_nstat_counters() -> Iterator[tuple[str, int]]:
    """Yield the kernel's network counters, named as nstat(8) names them."""
    for file in ("snmp", "netstat"):  # these files alternate a line of counter names and a line of values
        with suppress(OSError):
            lines = [line.split() for line in (STATISTICS / file).read_text().splitlines()]
            for (group, *names), (_, *values) in zip(lines[::2], lines[1::2], strict=False):
                yield from (
                    (group[:-1] + name, int(value)) for name, value in zip(names, values, strict=False)
                )
    for file in ("snmp6", "xfrm_stat"):  # one counter per line
        with suppress(OSError):
            words = (STATISTICS / file).read_text().split()
            yield from zip(words[::2], map(int, words[1::2]), strict=False)


def _read_sysctls() -> Iterator[tuple[str, int]]:
    for name in SETTINGS:
        with suppress(OSError, ValueError):
            yield name, int(Path("/proc/sys", *name.split(".")).read_text())


def _addresses(link: netlink.Netlink, nsid: int | None = None) -> Addresses:
    """Read the IP addresses of this namespace or, if given, of the namespace with the id ``nsid``.

    The request is packed by hand, because pyroute2 cannot query another namespace's addresses.
    """
    request = addresses.dump_request() if nsid is None else addresses.dump_request(nsid=nsid)
    found = addresses.parse(link.dump(request, settled=False))
    return [(each.ifindex, ip_interface((each.ip, each.prefix))) for each in found]


def _get_link_or_none(ip: Any, **selector: object) -> Any:
    from pyroute2 import NetlinkError  # noqa: PLC0415

    try:
        return ip.link("get", **selector)[0]
    except NetlinkError:
        return None


def _describe_device(link: Any, held: Addresses, drops: Mapping[tuple[int, str, str], int]) -> Device:
    index = link["index"]
    flags = link["flags"]
    is_port = link.get(("IFLA_LINKINFO", "IFLA_INFO_SLAVE_KIND")) == "bridge"
    port = link.get(("IFLA_LINKINFO", "IFLA_INFO_SLAVE_DATA")) if is_port else None
    ipv4 = link.get(("IFLA_AF_SPEC", "AF_INET")) or {}
    ipv6 = link.get(("IFLA_AF_SPEC", "AF_INET6", "IFLA_INET6_CONF")) or {}
    return Device(
        link.get("IFLA_IFNAME"),
        up=bool(flags & IFF_UP),
        carrier=bool(flags & IFF_LOWER_UP),
        mtu=link.get("IFLA_MTU"),
        mac=link.get("IFLA_ADDRESS") or "",
        arp=not flags & IFF_NOARP,
        xdp=bool(link.get(("IFLA_XDP", "IFLA_XDP_ATTACHED"))),
        port_state=PORT_STATES[port.get("IFLA_BRPORT_STATE")] if port else "",
        addresses=tuple(str(address) for at, address in held if at == index),
        root_qdisc=link.get("IFLA_QDISC") or "",
        filters=any(at == index and parent != "root" for at, _, parent in drops),
        dropping=tuple(
            Qdisc(kind, parent, n) for (at, kind, parent), n in drops.items() if at == index and n > 0
        ),
        forwarding=bool(ipv4.get("forwarding", 1)),
        arp_ignore=ipv4.get("arp_ignore", 0),
        rp_filter=ipv4.get("rp_filter", 0),
        hop_limit=ipv6.get("hop_limit", 0),
        ipv6=not ipv6.get("disable_ipv6", 0),
        kind=link.get(("IFLA_LINKINFO", "IFLA_INFO_KIND")) or "",
    )
