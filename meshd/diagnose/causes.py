"""Finds why a namespace loses packets, and suggests a command that fixes each cause. No I/O.

Each function examines one kind of evidence and yields a failed step only for a fault that the evidence shows.
Drop counters include unrelated traffic, so journey.py consults them only where the probes disappeared.
"""

import re
from collections.abc import Iterable, Iterator
from ipaddress import ip_address, ip_network
from typing import Literal, NamedTuple

from meshd import shell
from meshd.diagnose import ownrules
from meshd.diagnose.facts import Device, End, Route, Rule, Seen, Step, Survey
from meshd.monitor.local import conntrack_limit
from meshd.plan import names

IPTABLES_CHAIN = re.compile(r"[A-Z][\w-]*|ufw6?-.*")
IPTABLES_TABLES = ("filter", "raw", "mangle", "nat", "security")
NOT_OUTPUT, NOT_INPUT = ("INPUT", "FORWARD", "PREROUTING"), ("OUTPUT", "FORWARD", "POSTROUTING")
MAIN_TABLE = 254
ARP_IGNORE_ALL = 8
# Ordinary qdiscs. They drop some packets on any busy interface, but never block a flow completely.
QUEUES = ("fq_codel", "fq", "fq_pie", "cake", "mq", "pfifo_fast")
PLAIN_QDISCS = (*QUEUES, "noqueue", "noop", "")
# The link types whose carrier comes from a cable: a NIC, or a veth that stands in for one.
CABLED = ("", "veth")
EPHEMERAL_PORTS = 32768, 60999  # Linux's default ip_local_port_range


class Place(NamedTuple):
    """A host's network namespace or, if ``inside`` names an endpoint, that of the endpoint's container."""

    host: str
    inside: str = ""

    @classmethod
    def of(cls, end: End) -> "Place":
        """Return the namespace of the container at one end of the path."""
        return cls(end.host_name, end.name)

    def __str__(self) -> str:
        return self.inside or self.host

    def fault(self, step: str, detail: str, *command: object, hint: str = "") -> Step:
        """Return a failed diagnosis step for this namespace. ``command`` is the argv that fixes the fault."""
        return self.fault_line(step, detail, shell.command(*command), hint)

    def fault_line(self, step: str, detail: str, command: str, hint: str = "") -> Step:
        """Return a failed diagnosis step for this namespace. ``command`` is a shell line that fixes it."""
        where = f"in {self.inside}'s network namespace on {self.host}" if self.inside else f"on {self.host}"
        remedy = where + (f", {hint}" if hint else "") + (f": {command}" if command else "")
        return Step(step, "wrong", detail, self.host, remedy, command, self.inside)


class Traffic(NamedTuple):
    """Packets that a firewall must accept."""

    label: str
    nft: str = ""  # an nft expression that matches the packets; "" if no command can be suggested
    iptables: str = ""  # the same match, as iptables arguments
    names: bool = False  # a chain whose policy drops these packets must also accept the container's DNS

    @classmethod
    def dns(cls) -> "Traffic":
        """Describe DNS queries and their answers, even if NAT changes the port, as Docker's resolver does."""
        nft = "meta l4proto udp ct original proto-dst 53"
        return cls("DNS queries and answers", nft, "-p udp -m conntrack --ctorigdstport 53")

    @classmethod
    def udp(cls, port: int) -> "Traffic":
        """Describe the packets to a UDP port."""
        return cls(f"UDP {port}", f"udp dport {port}", f"-p udp --dport {port}")

    @classmethod
    def between(cls, one: str, *others: str) -> "Traffic":
        """Describe the packets between some addresses, in all directions."""
        ip, both = "ip6" if ":" in one else "ip", ",".join(dict.fromkeys((one, *others)))
        return cls(
            "these packets", f"{ip} saddr {{ {both} }} {ip} daddr {{ {both} }}", f"-s {both} -d {both}"
        )

    @classmethod
    def of(cls, direction: Literal["from", "to"], address: str) -> "Traffic":
        """Describe all packets from or to an address."""
        field, option = ("saddr", "-s") if direction == "from" else ("daddr", "-d")
        return cls(
            "these packets", f"{'ip6' if ':' in address else 'ip'} {field} {address}", f"{option} {address}"
        )

    @classmethod
    def resolution(cls, address: str) -> "Traffic":
        """Describe ARP or, for an IPv6 address, neighbour discovery."""
        if ":" in address:
            nft = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert }"
            return cls("neighbour discovery", nft, "-p ipv6-icmp")
        return cls("ARP", "arp operation { request, reply }")


# --- firewalls ----------------------------------------------------------------------------------------------


def dropped(place: Place, seen: Seen, what: str, traffic: Traffic) -> Iterator[Step]:
    """Name the nftables rule that dropped a probe."""
    if not seen.dropped or ownrules.ROUTINE.search(seen.dropped):
        return
    if ownrules.OWN_TABLE.search(seen.dropped):
        why, remedy = ownrules.explain(seen.dropped)
        yield place.fault("firewall", f"meshd on {place} drops {what}: {why} ({seen.dropped})", hint=remedy)
        return
    detail = f"{place} drops {what}: {seen.dropped}"
    policy = seen.dropped.startswith("policy ")
    hint = (
        f"accept {traffic.label}{' and DNS' * traffic.names} in that chain"
        if policy
        else f"delete that rule, or accept {traffic.label} before it"
    )
    yield place.fault_line("firewall", detail, _accept(seen.dropped_by, traffic), hint)


def banned(
    place: Place, seen: Seen, what: str, direction: Literal["from", "to"], rules: Iterable[Rule] = ()
) -> Iterator[Step]:
    """Report a firewall rule that drops all packets from or to the other host, whatever their port.

    ``rules`` are the iptables-legacy rules that dropped packets meanwhile.
    """
    start, end, field, index, skipped = (
        ("arrives", "taken", "saddr", 0, NOT_INPUT)
        if direction == "from"
        else ("sent", "leaves", "daddr", 1, NOT_OUTPUT)
    )
    if start not in seen.headers or ownrules.OWN_TABLE.search(seen.dropped):
        return
    address = str(seen.headers[start][index])
    traffic = Traffic.of(direction, address)
    hint = f"lift the ban on {address} (fail2ban, an ipset), or accept that address before the rule"
    # nft shows an ipset as `match-set` or as `xt match "set"`, depending on how it was built.
    if re.search(rf'{field}|match-set|xt match "?set', seen.dropped) and not re.search(
        r"[sd]ports? |!", seen.dropped
    ):
        command = _accept(seen.dropped_by, traffic)
        yield place.fault_line("firewall", f"{place} drops {what}: {seen.dropped}", command, hint)
    elif not seen.dropped and end not in seen.stages:
        bans = Survey(legacy=tuple(rule for rule in rules if rule.by_address))
        for step in legacy(place, bans, what, traffic, *skipped):
            yield place.fault_line("firewall", step.detail, step.command, hint)


def changed(place: Place, seen: Seen, what: str, traffic: Traffic, *also: str) -> Iterator[Step]:
    """Report another program's firewall rule that rewrote or diverted the probes.

    Rules that use `snat`, `masquerade` or `notrack` are common and mostly harmless. Such a rule is reported
    only if its keyword is passed in ``also``.
    """
    harmless = {"snat", "masquerade", "notrack"}.difference(also)
    if seen.changed and seen.change not in harmless:
        detail = f"{place} rewrites or diverts {what}: {seen.changed}"
        hint = f"delete that rule, or exempt {traffic.label} from it"
        yield place.fault_line("firewall", detail, _accept(seen.changed_by, traffic), hint)


def rewritten(place: Place, seen: Seen, what: str, *, source: bool = False) -> Iterator[Step]:
    """Report probes whose destination was rewritten, although no nftables rule was seen to do so.

    With ``source``, a rewritten source address is reported too.
    """
    for start, end in (("sent", "leaves"), ("arrives", "taken"), ("arrives", "routed")):
        before, after = seen.headers.get(start), seen.headers.get(end)
        if seen.changed or before is None or after is None:
            continue
        if source and before[0] != after[0]:
            change = f"their source becomes {after[0]}"
        elif before[1:] != after[1:]:
            change = f"their destination becomes {after[1]}" + (f" port {after[2]}" if after[2] else "")
        else:
            continue
        yield _unseen_nat(place, f"{place} rewrites {what} (NAT): {change}", after[0])


def _unseen_nat(place: Place, detail: str, address: str) -> Step:
    program = "ip6tables-legacy" if ":" in address else "iptables-legacy"
    hint = (
        f"delete the NAT rule (`{program} -t nat -S` lists legacy rules, and `nft list ruleset` all others); "
        "then, or if it is already gone, delete the entries that it left in conntrack"
    )
    return place.fault("nat", detail, hint=hint)


def stale_source_nat(place: Place, survey: Survey, seen: Seen, what: str, subnet: str) -> Iterator[Step]:
    """Report that unanswered probes from ``subnet`` leave a host from an address that it does not have."""
    before, after = seen.headers.get("arrives"), seen.headers.get("leaves")
    if before and after and survey.addresses and after[0] not in (before[0], *survey.addresses):
        detail = f"{place} rewrites the source of {what} to {after[0]} (SNAT), and no answer comes back; "
        detail += f"the likely cause is that {place} does not have that address"
        if seen.changed:
            command = _accept(seen.changed_by, Traffic.of("from", subnet or before[0]))
            hint = "correct or delete that rule, or exempt the network from it"
            yield place.fault_line("nat", f"{detail}: {seen.changed}", command, hint)
        else:
            yield _unseen_nat(place, detail, after[0])


def source_nat(place: Place, seen: Seen, what: str) -> Iterator[Step]:
    """Report NAT that changed the source address of the packets that a host sent to another host."""
    before, after = seen.headers.get("sent"), seen.headers.get("leaves")
    if before is not None and after is not None and before[0] != after[0]:
        yield from changed(place, seen, what, Traffic.of("to", before[1]), "snat", "masquerade")
        yield from rewritten(place, seen, what, source=True)


def legacy(place: Place, survey: Survey, what: str, traffic: Traffic, *skipped: str) -> Iterator[Step]:
    """Report an iptables-legacy drop rule whose counter rose, ignoring rules in the ``skipped`` chains."""
    for rule in [rule for rule in survey.legacy if rule.chain not in skipped][:1]:
        which = f"rule {rule.handle}" if rule.handle else "the policy"
        detail = f"{place} drops {what}: {which} of chain {rule.chain} in table {rule.table} of {rule.family}"
        detail += " is the likely cause, because its counter rose while the probes were sent"
        yield place.fault_line("firewall", detail, _accept(rule, traffic), f"accept {traffic.label} there")


def _accept(rule: Rule | None, traffic: Traffic) -> str:
    """Return a command that accepts ``traffic`` at the start of ``rule``'s chain, or "" if there is none."""
    # Suggest no command for firewalld's nftables table, because firewalld may lock it against other programs.
    if rule is None or not traffic.nft or rule.table == "firewalld":
        return ""
    if traffic.names and not rule.handle:
        return " && ".join(_accept(rule, each) for each in (traffic._replace(names=False), Traffic.dns()))
    program = rule.family if rule.family.endswith("-legacy") else ""
    if (
        rule.family in ("ip", "ip6")
        and rule.table in IPTABLES_TABLES
        and IPTABLES_CHAIN.fullmatch(rule.chain)
    ):
        program = f"{rule.family}tables"  # a rule added with nft could make the table unreadable for iptables
    if program:
        head = shell.command(program, "-t", rule.table, "-I", rule.chain)
        return f"{head} {traffic.iptables} -j ACCEPT"
    return shell.command("nft", f"insert rule {rule.family} {rule.table} {rule.chain} {traffic.nft} accept")


def conntrack(place: Place, survey: Survey) -> Iterator[Step]:
    """Report a full connection tracking table."""
    count, most = (survey.settings.get(f"net.netfilter.nf_conntrack_{name}", 0) for name in ("count", "max"))
    if setting := conntrack_limit(count, most):
        detail = (
            f"{place}'s conntrack table is full ({count} of {most} entries), so new connections are dropped"
        )
        yield Place(place.host).fault("conntrack", detail, "sysctl", "-w", setting)


def no_free_port(place: Place, survey: Survey) -> Iterator[Step]:
    """Report a container whose ephemeral ports are all in use."""
    if survey.exhausted_ports is None:
        return
    first, last = survey.exhausted_ports
    detail = (
        f"{place} has no free source port for a new connection: "
        f"all ephemeral ports from {first} to {last} (ip_local_port_range) are in use"
    )
    hint = "close the connections that are not needed (`ss -tuanp` lists them)"
    wider = min(first, EPHEMERAL_PORTS[0]), max(last, EPHEMERAL_PORTS[1])
    if wider == (first, last):
        yield place.fault("ports", detail, hint=hint)
    else:
        setting = f"net.ipv4.ip_local_port_range={wider[0]} {wider[1]}"
        yield place.fault("ports", detail, "sysctl", "-w", setting, hint=f"{hint}, or widen the range")


def ipsec(place: Place, survey: Survey, what: str, direction: str) -> Iterator[Step]:
    """Report an IPsec policy that dropped packets. ``direction`` is "In" or "Out"."""
    for name in [name for name in survey.counters if name.startswith(f"Xfrm{direction}")][:1]:
        detail = f"an IPsec (xfrm) policy of {place} drops {what}: the counter {name} rises"
        yield place.fault("ipsec", detail, hint="correct or delete the policy; `ip xfrm policy` lists them")


def reverse_path(place: Place, survey: Survey, seen: Seen, what: str) -> Iterator[Step]:
    """Report probes that rp_filter dropped, because the route back to their source uses another interface."""
    device = seen.devices.get("arrives")
    if device and "TcpExtIPReversePathFilter" in survey.counters:
        detail = (
            f"{place}'s reverse path filter (rp_filter) drops {what}: they arrive on {device}, "
            "but the route back to their source does not use that interface"
        )
        setting = f"net/ipv4/conf/{device}/rp_filter=2"
        yield place.fault(
            "rp_filter", detail, "sysctl", "-w", setting, hint="correct that route, or loosen the filter"
        )


# --- routes and neighbours ----------------------------------------------------------------------------------


def no_route(place: Place, route: Route | None, gateway: str = "", device: str = "") -> Iterator[Step]:
    """Report a destination that has no route, or that a route or rule rejects.

    ``gateway`` and ``device`` are those of the default route that the namespace should have, if known.
    """
    if route is None or route.kind in ("unicast", "local", "refused"):
        return
    ip, to = _ip(route), route.destination
    if route.kind == "none":
        detail = f"{place} has no route to {to}"
        if route.subnet:
            yield place.fault("route", detail, *ip, "route", "add", route.subnet, "dev", route.subnet_device)
        elif gateway and device:
            command = ("route", "add", "default", "via", gateway, "dev", device)
            yield place.fault("route", f"{detail}: its default route is missing", *ip, *command)
        else:
            yield place.fault("route", detail, hint="add a route, or restore the default route")
    elif route.prefix:
        detail = (
            f"{place} discards packets to {to} by the route '{route.kind} {_entry(route)}'{_by_rule(route)}"
        )
        yield place.fault("route", detail, *ip, "route", "del", route.kind, route.prefix, *_table(route))
    else:
        detail = (
            f"{place} discards packets to {to} by the routing rule {route.rule} ({route.kind}; see ip rule)"
        )
        yield place.fault("route", detail, *ip, "rule", "del", "pref", route.rule, route.kind)


def strays(route: Route) -> bool:
    """Return whether a route bypasses the directly connected subnet that contains its destination."""
    direct = route.device == route.subnet_device and not route.gateway
    return route.kind == "unicast" and bool(route.subnet) and not direct


def wrong_route(place: Place, route: Route, why: str) -> Step:
    """Report a wrong route. ``why`` is the end of the message, and says what is wrong with the route."""
    ip, to = _ip(route), route.destination
    leads = f"via {route.gateway} on {route.device}" if route.gateway else f"out of {route.device}"
    detail = f"{place} routes packets for {to} {leads} (route {_entry(route)}{_by_rule(route)}), {why}"
    if route.rule:
        command = ("rule", "add", "pref", route.rule - 1, "to", route.subnet or to, "lookup", "main")
        return place.fault("route", detail, *ip, *command, hint="exempt these packets from that rule")
    if route.subnet and ip_network(route.prefix).prefixlen < ip_network(route.subnet).prefixlen:
        detail += f": the route to {route.subnet} is missing"
        return place.fault("route", detail, *ip, "route", "add", route.subnet, "dev", route.subnet_device)
    if route.prefix == route.subnet:
        return place.fault("route", detail, *ip, "route", "replace", route.subnet, "dev", route.subnet_device)
    if not ip_network(route.prefix).prefixlen:
        return place.fault("route", detail, hint="check the gateway, or correct the default route")
    via = ("via", route.gateway) if route.gateway else ()
    return place.fault("route", detail, *ip, "route", "del", route.prefix, *via, "dev", route.device)


def misrouted(place: Place, route: Route | None, *, to_endpoint: bool = False) -> Iterator[Step]:
    """Report a route that bypasses the destination's own subnet, or whose gateway does not answer.

    ``to_endpoint`` says that the destination is an endpoint in another network namespace.
    """
    if route is None:
        return
    if route.kind == "local":
        to, device = route.destination, route.subnet_device or route.device
        detail = f"{place} has the address {to} itself, on {device}, so packets to it never leave"
        # Any other address may be the host's own, or one that meshd or the runtime gave to the container.
        if to_endpoint and place.inside and device == "lo":
            yield place.fault("route", detail, *_ip(route), "address", "flush", "to", to, "dev", device)
        else:
            hint = "if another machine or container has that address too, give one of them another address"
            yield place.fault("route", detail, hint=hint)
    elif route.gateway and route.neighbour == "failed":
        yield wrong_route(place, route, "and that gateway does not answer")
    elif strays(route):
        yield wrong_route(place, route, f"although the address is on {route.subnet_device}")


def overlapping_subnet(
    place: Place, route: Route, device: Device, subnet: str, network: str, *, also_equal: bool = False
) -> Iterator[Step]:
    """Report that packets for ``subnet`` bypass ``device``, because another interface's subnet overlaps."""
    captured = route.kind == "unicast" and route.device == route.subnet_device != device.name
    # Equal subnets are normal in a container that has two interfaces on the same network.
    if captured and (also_equal or route.subnet != subnet):
        detail = (
            f"{place} routes packets for {route.destination} out of {route.device}, "
            f"whose subnet {route.subnet} overlaps {network}'s {subnet}"
        )
        command = (*_ip(route), "route", "replace", route.destination, "dev", device.name, *_table(route))
        hint = f"give {route.device} another subnet, or route this address past it"
        yield place.fault("route", detail, *command, hint=hint)


def captured_locally(
    place: Place, route: Route, device: Device | None, underlay: Device | None
) -> Iterator[Step]:
    """Report a local subnet, such as a Docker bridge's, that captures the packets for an outside address.

    ``device`` is the route's interface, and ``underlay`` is the host's interface to the other hosts.
    """
    if device is None or underlay is None or device.name == underlay.name or route.gateway:
        return
    if route.subnet_device == device.name and (route.neighbour == "failed" or not device.carrier):
        to, name = route.destination, device.name
        silence = f"{to} does not answer {Traffic.resolution(to).label} there"
        detail = (
            f"the likely cause is {place}'s route {_entry(route)} on {name}: that subnet overlaps {to}, so "
            f"the packets go to {name} instead of {underlay.name}, "
            f"and {silence if device.carrier else f'{name} has no carrier'}"
        )
        hint = (
            f"give {name} another subnet, or delete it; "
            f"if {to} does belong on {name}, check that machine and its link instead"
        )
        yield place.fault("route", detail, hint=hint)


def past_bridge(
    place: Place, route: Route | None, bridge: Device | None, subnet: str, network: str
) -> Iterator[Step]:
    """Report that a host does not route the packets for one of its containers to that container's bridge."""
    yield from no_route(place, route)
    yield from misrouted(place, route)
    if route is not None and bridge is not None:
        yield from overlapping_subnet(place, route, bridge, subnet, network, also_equal=True)


def way(route: Route) -> str:
    """Describe a route for a message: its interface, its gateway, and the routing rule that selects it."""
    found = f"via {route.gateway} on {route.device}" if route.gateway else f"by {route.device}"
    return found + (f" (table {route.table}, which ip rule {route.rule} selects)" if route.rule else "")


def wrong_neighbour(place: Place, route: Route, name: str, mac: str) -> Iterator[Step]:
    """Report a next hop whose neighbour entry differs from ``mac``. ``name`` names the next hop."""
    if mac and route.neighbour_mac not in ("", mac):
        hop = route.gateway or route.destination
        detail = (
            f"{place} has a wrong {route.neighbour} neighbour (ARP) entry: it sends packets for {hop} "
            f"to {route.neighbour_mac}, but {name} has the MAC {mac}"
        )
        yield place.fault("neighbour", detail, *_ip(route), "neigh", "del", hop, "dev", route.device)


def _ip(route: Route) -> tuple[str, ...]:
    return ("ip", "-6") if ip_address(route.destination).version == 6 else ("ip",)


def _table(route: Route) -> tuple[object, ...]:
    return () if route.table == MAIN_TABLE else ("table", route.table)


def _entry(route: Route) -> str:
    return " ".join(map(str, ("default" if route.prefix.endswith("/0") else route.prefix, *_table(route))))


def _by_rule(route: Route) -> str:
    return f", which ip rule {route.rule} selects" if route.rule else ""


# --- devices ------------------------------------------------------------------------------------------------


def link_down(place: Place, device: Device | None, role: str) -> Iterator[Step]:
    """Report a device that is down. ``role`` says what the device is for."""
    if device is not None and not device.up:
        yield place.fault(
            "link", f"{place}'s {device.name} ({role}) is down", "ip", "link", "set", device.name, "up"
        )


def bridge_port(place: Place, port: Device | None, bridge: Device | None, role: str) -> Iterator[Step]:
    """Report a bridge port that is down or not in the forwarding state."""
    if port is None or bridge is None:
        return
    if not port.up:
        yield from link_down(place, port, role)
    elif port.carrier and bridge.up and port.port_state not in ("", "forwarding"):
        detail = f"the bridge port {port.name} on {place} ({role}) is in the state {port.port_state}"
        command = shell.command("bridge", "link", "set", "dev", port.name, "state", "3")
        no_stp = shell.command("ip", "link", "set", bridge.name, "type", "bridge", "stp_state", "0")
        yield place.fault_line("bridge", detail, f"{no_stp} && {command}")


def arp_off(place: Place, device: Device | None) -> Iterator[Step]:
    """Report an Ethernet interface on which ARP is turned off."""
    if device is not None and not device.arp and device.mac:
        detail = f"ARP is turned off on {place}'s {device.name} (NOARP)"
        yield place.fault("neighbour", detail, "ip", "link", "set", device.name, "arp", "on")


def ignores_arp(place: Place, device: Device | None, everywhere: int = 0) -> Iterator[Step]:
    """Report an interface that answers no ARP request. ``everywhere`` is net.ipv4.conf.all.arp_ignore."""
    yield from arp_off(place, device)
    if device is not None and max(device.arp_ignore, everywhere) == ARP_IGNORE_ALL:
        detail = f"{place} answers no ARP requests on {device.name}: arp_ignore is {ARP_IGNORE_ALL}"
        settings = (f"net/ipv4/conf/{name}/arp_ignore=0" for name in ("all", device.name))
        yield place.fault("neighbour", detail, "sysctl", "-w", *settings)


def no_carrier(place: Place, device: Device | None, route: Route | None = None) -> Iterator[Step]:
    """Report an interface whose link is down. ``route`` is the route that leads the probes to it, if any."""
    if device is None or device.carrier:
        return
    hint = f"start the VPN or connect the lower interfaces that {device.name} depends on"
    if device.kind in CABLED:
        hint = "check the cable and the switch port"
    if route is None or route.kind != "unicast":
        yield place.fault("link", f"{place}'s {device.name} has no carrier", hint=hint)
        return
    found = wrong_route(place, route, f"but {device.name} has no carrier")
    if route.rule:
        yield place.fault_line(
            "link", found.detail, found.command, f"{hint}, or bypass that rule for this address"
        )
    else:
        yield place.fault("link", found.detail, hint=hint)


def ignores_pings(place: Place, survey: Survey, address: str) -> Iterator[Step]:
    """Report a namespace that answers no pings to ``address``."""
    name = "net.ipv6.icmp.echo_ignore_all" if ":" in address else "net.ipv4.icmp_echo_ignore_all"
    if survey.settings.get(name):
        yield place.fault("setting", f"{place} ignores pings: {name} is 1", "sysctl", "-w", f"{name}=0")


def suspects(devices: Iterable[tuple[object, Device | None]]) -> list[str]:
    """List the XDP programs, tc filters and unusual qdiscs on the devices, which can lose packets unseen."""
    found = []
    for owner, device in devices:
        if device is not None:
            present = {
                "the XDP program": device.xdp,
                "a tc filter": device.filters,
                f"the tc qdisc {device.root_qdisc}": device.root_qdisc not in PLAIN_QDISCS,
            }
            found += [f"{what} on {owner}'s {device.name}" for what, there in present.items() if there]
    return [*dict.fromkeys(found)]


def traffic_control(
    place: Place, devices: Iterable[Device | None], what: str, *, partial: bool = False
) -> Iterator[Step]:
    """Report a tc qdisc or filter that dropped packets while the probes were sent.

    Set ``partial`` if only some of the probes were lost. Only then are ordinary qdiscs such as fq_codel
    reported too.
    """
    for device in filter(None, devices):
        for qdisc in (each for each in device.dropping if partial or each.kind not in QUEUES):
            by = f"qdisc {qdisc.kind}" if qdisc.parent == "root" else f"a filter of qdisc {qdisc.kind}"
            detail = (
                f"traffic control (tc) on {place}'s {device.name} drops {what}: "
                f"{by} dropped {qdisc.drops} meanwhile"
            )
            if qdisc.kind == "tbf" and (place.inside or device.name.startswith(names.VETH)):
                # meshd installs such a qdisc if the runtime asks for a bandwidth limit.
                hint = "raise the container's bandwidth limit, or send less traffic"
                yield place.fault("tc", detail, hint=hint)
            else:
                yield place.fault("tc", detail, "tc", "qdisc", "del", "dev", device.name, qdisc.parent)


def wrong_mtu(
    place: Place, device: Device | None, mtu: int, network: str, *, exact: bool = False
) -> Iterator[Step]:
    """Report a device whose MTU is smaller than ``mtu``. With ``exact``, report a larger MTU too."""
    if device is not None and (device.mtu < mtu or (exact and device.mtu > mtu)):
        detail = (
            f"{place}'s {device.name} has MTU {device.mtu}, but {network} needs {mtu}: large packets are lost"
        )
        yield place.fault("mtu", detail, "ip", "link", "set", device.name, "mtu", mtu)


def wrong_route_mtu(place: Place, route: Route | None, mtu: int, network: str) -> Iterator[Step]:
    """Report a route whose own MTU is below the ``mtu`` that a network needs."""
    if route is not None and 0 < route.mtu < mtu:
        detail = (
            f"{place}'s route {_entry(route)} sets MTU {route.mtu}, but {network} needs {mtu}: "
            "large packets are lost"
        )
        via = ("via", route.gateway) if route.gateway else ()
        entry = (route.prefix, *via, "dev", route.device, *_table(route))
        yield place.fault("mtu", detail, *_ip(route), "route", "replace", *entry, "mtu", mtu)
