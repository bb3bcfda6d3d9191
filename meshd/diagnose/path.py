"""Turns both hosts' evidence into the steps and verdict of `meshctl trace` and `meshctl ping`.

No I/O; evidence.py collects the evidence, and journey.py follows the probes. The first failed step becomes
the verdict, so a step reports a failure only if the evidence shows it. If none does, the verdict says that
the cause is unknown, where the probes were last seen and what was ruled out.
"""

import itertools
import re
from collections.abc import Callable, Iterator
from ipaddress import ip_address, ip_network

import msgspec

from meshd import shell
from meshd.diagnose import causes, journey, outside, translated
from meshd.diagnose.causes import Place
from meshd.diagnose.facts import Device, End, Path, Seen, Silence, State, Step, Survey, Underlay, Verdict
from meshd.model import text_first
from meshd.plan.tunnel import ENABLE_IPV6
from meshd.state.networks.encrypted import PADDED_TO

AWAY = ("left", "forgotten")
PORTS_LISTED_MAX = 10
# Starts each message about a missing accept rule that meshd needs in another program's firewall.
ACCEPTS = "nft accepts "
RULED_OUT = {
    "interface": "the containers' interfaces",
    "record": "the hosts' records",
    "kernel": "meshd's devices and entries",
    "mtu": "the path MTU",
}
"""By name of a diagnosis step: the text that the verdict lists as "ruled out" if that step has passed."""


def judge(path: Path) -> Verdict:
    """Judge the path between two ends."""
    if path.barred is not None:
        what, remedy = path.barred
        return _verdict([*_ends(path), Step("rules", "wrong", what, remedy=remedy)], "")
    steps = [*_ends(path), *_membership(path)]
    if path.reply is not None and path.reply.well:
        steps += [*_silent_daemons(path, "unknown"), *_reply(path, []), *_shaping(path), *_application(path)]
    else:
        checks: tuple[Callable[[Path], Iterator[Step]], ...] = (
            _interfaces, _source, _records, _devices, _rows, _sizes, _probes, _accepts, _service, _loss,
            _checksums,
        )  # fmt: skip
        steps += [step for check in checks for step in check(path)]
        steps += [*_widths(path), *_application(path)] if path.reply is None else ()
        steps += _silent_daemons(path, "wrong")
        steps += _reply(path, steps)
    there = f"{path.target.name}{f' {path.service}' if path.port else ''}"
    proved = path.reply is not None
    fine = f"{path.source.name} reaches {there}" if proved else f"nothing wrong was found up to {there}"
    if _delivered(path):
        fine = f"datagrams from {path.source.name} reach {there}, which does not answer them"
    found = _verdict(_known_first(path, steps), fine)
    if path.reply is not None and path.reply.lossy:
        return msgspec.structs.replace(
            found, verdict=f"{_lost(path.reply.lost, path.reply.sent)}: {found.verdict}"
        )
    return found


def judge_translated(path: Path) -> list[Step]:
    """Return the faults on the way to an address that the source's host DNATs, such as a service's."""
    steps = [
        *_interface(path, path.source),
        *_source(path),
        *_devices(path),
        *translated.follow_translated(path),
    ]
    return [step for step in steps if step.state == "wrong"]


def judge_hosts(path: Path, rtt_ms: float | None, *, endpoint: bool) -> Verdict:
    """Judge the path between two hosts, for `meshctl ping`.

    ``endpoint`` is true if the user pinged an endpoint. The verdict then also says whether that endpoint
    answers the host that it is on. If the user pinged a host, the path's endpoints were picked only to test
    the tunnel, so the steps show their hosts' names instead.
    """
    if not endpoint:
        ends = (path.source, path.target)
        hosts = (msgspec.structs.replace(end, name=end.host_name) for end in ends)
        path = msgspec.structs.replace(path, source=next(hosts), target=next(hosts))
    steps = [*_membership(path)]
    if not steps:
        steps = [*_gossip(path), *_tunnel(path), *_tunnel_probes(path), *_loss(path), *_widths(path)]
        steps += _tcp(path)
        if not path.tunnelled and path.source.host != path.target.host:
            why = "not tried: no overlay has endpoints on both hosts"
            steps.append(Step(f"UDP {path.vxlan_port}", "unknown", why))
        steps += [*_interface(path, path.target), *_service(path)] if endpoint else []
        steps += _silent_daemons(path, "wrong")
        steps += _untested(path) or _unexplained(path, steps)
    here, there = path.source.host_name, path.target.host_name
    fine = f"{here} and {there} reach each other"
    if not path.tunnelled:
        fine += " on the gossip port; no tunnel was tested"
    if endpoint:
        answers = path.of(path.target).answer == "answered"
        fine = (
            f"{path.target.name} answers {there}"
            if answers
            else f"nothing wrong was found up to {path.target.name}"
        )
    found = _verdict(_known_first(path, steps), fine)
    return msgspec.structs.replace(found, rtt_ms=rtt_ms, path_mtu=path.of(path.source).carried or None)


def _known_first(path: Path, steps: list[Step]) -> list[Step]:
    """If the first fault rests on silence, put the causes that the two daemons know of before it.

    A wrong host address also explains missing routes, unexpected MACs and rejected tunnel packets, so it
    comes before every fault outside the containers.
    """
    at = next((number for number, step in enumerate(steps) if step.state == "wrong"), None)
    known = dict.fromkeys((*path.of(path.source).obstacles, *path.of(path.target).obstacles))
    if at is None:  # probes may still pass for a host that was forgotten
        return [
            *steps,
            *(msgspec.structs.replace(each, state="warn") for each in known if each.step == "member"),
        ]
    if steps[at].step in ("member", "interface", "port"):
        return steps
    first = (each for each in known if each.step in ("address", "member") or _from_silence(steps[at]))
    return [*steps[:at], *first, *steps[at:]]


def _from_silence(step: Step) -> bool:
    """Return whether a failed step shows only that packets between two hosts got no answer."""
    on_the_way = not step.host and step.step.startswith(("UDP", "TCP", "tunnel", "loss"))
    return on_the_way or step.step in ("daemon", "probes")


def _verdict(steps: list[Step], fine: str) -> Verdict:
    wrong = next((step for step in steps if step.state == "wrong"), None)
    if wrong is None:
        open_ = next((step for step in reversed(steps) if step.remedy and step.state != "warn"), None)
        return Verdict(True, fine, open_.remedy if open_ else "", steps)
    return Verdict(False, wrong.detail, wrong.remedy, steps)


def _ends(path: Path) -> Iterator[Step]:
    for word, end in (("from", path.source), ("to", path.target)):
        called = f"{end.name} ({end.ip})" if end.name != end.ip else end.ip
        on = f" on {path.network}" if word == "from" else ""
        yield Step(word, "ok", called + on, end.host_name)


def _membership(path: Path) -> Iterator[Step]:
    """Report hosts that are no longer members, since the other hosts drop their packets."""
    for end in (path.source, path.target):
        if end.host_state in AWAY:
            what = (
                f"{end.host_name} is no member of the cluster any more: "
                f"it {'was forgotten or expelled' if end.host_state == 'forgotten' else 'left'}"
            )
            anew = ", move /var/lib/meshd away and start meshd, then" * (end.host_state == "forgotten")
            yield Step(
                "member", "wrong", what, end.host_name, f"on {end.host_name}{anew}: meshctl join TOKEN"
            )


def _interfaces(path: Path) -> Iterator[Step]:
    for end in dict.fromkeys((path.source, path.target)):
        yield from _interface(path, end)


def _interface(path: Path, end: End) -> Iterator[Step]:
    found = path.of(end).interfaces.get(end.id)
    if found is None:
        return
    at, place, devices = end.host_name, Place.of(end), path.survey(end).devices
    port, device = devices.get(f"port {end.id}"), devices.get(f"interface {end.id}")
    called = f"{end.name}'s interface {found.name}"
    if not found.there:
        what = f"{end.name}'s interface is gone, and its container perhaps with it"
        detach = shell.meshctl("detach", path.network, "--endpoint", end.id[:12])
        remedy = f"on {at}, restart the container, or attach it again after: {detach}"
        yield Step("interface", "wrong", what, at, remedy)
    elif port is not None and not port.up:
        yield from causes.link_down(Place(at), port, f"the host's end of {end.name}'s veth pair")
    elif not found.up:  # going down also deleted the interface's routes and IPv6 addresses
        up = shell.command("ip", "link", "set", found.name, "up")
        yield place.fault_line(
            "interface", f"{called} is down", " && ".join([up, *_restore(path, end, found.name)])
        )
    elif device is not None and ":" in end.ip and not device.ipv6:
        on = shell.command("sysctl", "-w", f"net/ipv6/conf/{found.name}/disable_ipv6=0")
        what = f"IPv6 is disabled on {called} (disable_ipv6), so it has lost its address {end.ip}"
        yield place.fault_line("interface", what, " && ".join([on, *_restore(path, end, found.name)]))
    elif end.ip not in found.ips:
        what = f"{called} does not have its address {end.ip}"
        yield place.fault_line("interface", what, " && ".join(_restore(path, end, found.name)), "restore it")
    elif device is not None and path.routed and device.mac != end.mac:
        what = (
            f"{called} has the MAC {device.mac} instead of {end.mac}, and meshd drops frames from other MACs"
        )
        yield place.fault("interface", what, "ip", "link", "set", found.name, "address", end.mac)
    elif device is not None and path.routed and not device.arp:
        yield from causes.arp_off(place, device)
    elif device is not None and (narrow := _narrow_prefix(path, end, device)):
        what = f"{called} has the address {narrow} instead of {path.address_of(end)}, so its subnet is wrong"
        remove = shell.command("ip", "address", "del", narrow, "dev", found.name)
        yield place.fault_line("interface", what, " && ".join([remove, *_restore(path, end, found.name)]))
    else:
        yield Step("interface", "ok", f"{found.name} is up with {end.ip}", at)


def _source(path: Path) -> Iterator[Step]:
    """Report that the source container has no free port, or chooses a source address which does not work."""
    source, target = path.source, path.target
    yield from causes.no_free_port(Place.of(source), path.inside.get(source.id, Survey()))
    if (
        path.reply is not None
        and path.reply.bad_source
        and (own := path.of(source).interfaces.get(source.id))
    ):
        what = (
            f"{source.name}'s routes choose the source address {path.reply.bad_source} for {target.name}, "
            f"and only packets from its own address {source.ip} are answered"
        )
        way = (target.ip, "dev", own.name, "src", source.ip)
        yield Place.of(source).fault("route", what, "ip", "route", "replace", *way)


def _shaping(path: Path) -> Iterator[Step]:
    """Point out the qdiscs that can make a working path slow."""
    for owner, device in path.devices():
        if device.root_qdisc not in causes.PLAIN_QDISCS:
            what = (
                f"the tc qdisc {device.root_qdisc} on {owner}'s {device.name} may limit or delay the traffic"
            )
            show = shell.command("tc", "-s", "qdisc", "show", "dev", device.name)
            yield Step("tc", "warn", what, remedy=f"if the path is slow, look at it on {owner}: {show}")


def _application(path: Path) -> Iterator[Step]:
    """Warn if the target's kernel completes TCP handshakes, but its application does not seem to run."""
    end, inside = path.target, path.inside.get(path.target.id)
    remedy = f"resume or restart the application in {end.name}"
    if inside is not None and inside.unaccepted:
        what = (
            f"the application on {path.service} of {end.name} is frozen or overloaded: "
            f"it has accepted no connection for a second, with {inside.unaccepted} in its accept queue"
        )
        yield Step("application", "warn", what, end.host_name, remedy)
    elif inside is None and path.reply is not None and path.reply.ignored:
        what = (
            f"{end.name}'s kernel completes the handshake on {path.service}, but the application neither "
            "answers nor closes the connection: it may be frozen or overloaded"
        )
        remedy = f"to check its accept queue, {journey.trace_there(path, end)}"
        yield Step("application", "warn", what, end.host_name, remedy)


def _delivered(path: Path) -> bool:
    """Return whether the target received the UDP probes, although it sent no reply.

    If its container was not inspected, it is enough that the probes reached the container's bridge port.
    """
    if not path.udp or path.reply is None or path.reply.answer != "silent" or not path.reply.other:
        return False
    if path.reply.full is False or path.reply.lossy or path.seen(path.target, "back_bare").stages:
        return False
    if (inside := path.inside.get(path.target.id)) is not None:
        answers = inside.seen.get("out", Seen()).stages
        return "taken" in inside.seen.get("in", Seen()).stages and bool(inside.listeners) and not answers
    return "port_out" in path.seen(path.target, "out_bare").stages


def _narrow_prefix(path: Path, end: End, device: Device) -> str:
    """Return the device's "address/prefix" if the prefix is too long to include the next hop, or else "".

    The next hop is the other endpoint or, if the other end is no endpoint, the gateway.
    """
    other = path.target if end is path.source else path.source
    peer = other.ip if other.host else path.gateway
    if not path.address_of(end) or not peer or ip_address(peer) not in ip_network(path.subnet):
        return ""
    held = [each for each in device.addresses if each.startswith(f"{end.ip}/")]
    return (
        "" if any(ip_address(peer) in ip_network(each, strict=False) for each in held) else "".join(held[:1])
    )


def _restore(path: Path, end: End, device: str) -> list[str]:
    """Return the commands that give an interface its address and default route back."""
    if not (address := path.address_of(end)):
        return []
    commands = [
        shell.command("ip", "address", "replace", address, "dev", device, *["nodad"] * (":" in address))
    ]
    # Adding the route may fail harmlessly: another of the container's networks may provide the default route.
    if path.gateway:
        commands.append(
            f"({shell.command('ip', 'route', 'add', 'default', 'via', path.gateway, 'dev', device)} || true)"
        )
    return commands


def _devices(path: Path) -> Iterator[Step]:
    """Check the bridges, the bridge ports on the path, and the tunnel."""
    for end in {end.host: end for end in (path.source, path.target) if end.host}.values():
        host, devices = Place(end.host_name), path.survey(end).devices
        bridge = devices.get("bridge")
        yield from causes.link_down(host, bridge, f"the bridge of {path.network}")
        roles = {f"port {each.id}": f"the port of {each.name}" for each in (path.source, path.target)}
        roles |= {"vxlan": f"the VXLAN device of {path.network}"} if path.tunnelled else {}
        for key, role in roles.items():
            yield from causes.bridge_port(host, devices.get(key), bridge, role)
    yield from _tunnel(path)


def _tunnel(path: Path) -> Iterator[Step]:
    """Check both hosts' ends of the tunnel."""
    if not path.tunnelled:
        return
    ends = (path.source, path.target)
    one, other = (path.underlays.get(end.host, Underlay()).vxlan_port for end in ends)
    if one and other and one != other:
        what = f"{ends[0].host_name} uses the VXLAN port {one}, and {ends[1].host_name} uses {other}"
        yield Step("tunnel", "wrong", what, "", "set the same [vxlan] port on all hosts, and restart meshd")
    for end in ends if path.wireguard_port else ():
        host, device = Place(end.host_name), path.survey(end).devices.get("tunnel")
        down = f"{host}'s end of the encrypted tunnel (WireGuard) is down"
        if device is not None and not device.ipv6:
            yield host.fault_line("tunnel", f"{down}: IPv6 is disabled on {device.name}", ENABLE_IPV6)
        elif (trouble := path.of(end).tunnel) is not None:
            yield host.fault("tunnel", f"{down}: {trouble[0]}", hint=trouble[1])
        else:
            yield from causes.link_down(host, device, "the encrypted tunnel")


def _records(path: Path) -> Iterator[Step]:
    """Check that each host has the same record of the remote endpoint as that endpoint's host has."""
    if not path.target.host or path.source.host == path.target.host:
        return
    right = True
    for end, other in ((path.target, path.source), (path.source, path.target)):
        own, there = (path.of(each).versions.get(end.id) for each in (end, other))
        if not path.told(other) or own is None or there == own:
            continue
        right = False
        knows = "does not know" if there is None else "has an old record of"
        remedy = (
            f"look at what is between the hosts, on {other.host_name}: {shell.meshctl('ping', end.host_name)}"
        )
        yield Step("record", "wrong", f"{other.host_name} {knows} {end.name}", other.host_name, remedy)
    if right and path.told(path.source) and path.told(path.target):
        yield Step("record", "ok", "both hosts know both ends alike")


def _rows(path: Path) -> Iterator[Step]:
    hosts = {end.host: end for end in (path.source, path.target) if end.host}
    for end in hosts.values():
        rows, at = [row for row in path.of(end).rows if not row.startswith(ACCEPTS)], end.host_name
        if rows:
            more = f" and {len(rows) - 1} more" if len(rows) > 1 else ""
            remedy = f"find out who changes it, on {at}: meshctl diff; meshctl status"
            yield Step(
                "kernel", "wrong", f"{at}'s kernel is not as it should be: {rows[0]}{more}", at, remedy
            )
        elif path.told(end) and not path.of(end).rows:
            yield Step("kernel", "ok", "devices, rows and firewall are as they should be", at)


def _accepts(path: Path) -> Iterator[Step]:
    """Report that meshd's accept rules are missing from another firewall, if that may stop the probes."""
    other_family = r"chain ip(tables-legacy)? " if ":" in path.source.ip else r"chain ip6"
    for end in (path.source, path.target):
        came = [path.seen(end, flow).stages for flow in ("out_bare", "back_bare")]
        stopped = path.reply is None or any("routed" in each and "leaves" not in each for each in came)
        for row in path.of(end).rows if stopped else ():
            if row.startswith(ACCEPTS) and not re.search(other_family, row):
                what = f"{end.host_name}'s kernel is not as it should be: {row}"
                yield Step(
                    "kernel",
                    "wrong",
                    what,
                    end.host_name,
                    f"on {end.host_name}, add the rules that this command prints: meshctl diff",
                )
                return


def _probes(path: Path) -> Iterator[Step]:
    """Follow the probes and their answers."""
    source, target = path.source, path.target
    if path.looped:
        yield from journey.first(journey.follow_loop(path))
    elif target.host:
        there, back = (
            journey.follow(path, source, target, "out"),
            journey.follow(path, target, source, "back"),
        )
        yield from journey.first(itertools.chain(there, back))
    else:
        yield from outside.follow_outside(path)
    if path.reply is not None and path.reply.answer == "unreachable" and source.id not in path.inside:
        what = f"{source.name} has no route to {target.ip}, or a router reports that it has none"
        yield Step("route", "wrong", what, source.host_name, f"look at the routes in {source.name}: ip route")


def _tunnel_probes(path: Path) -> Iterator[Step]:
    """Follow the daemons' own probes through the tunnel."""
    if path.tunnelled:
        yield from journey.follow(path, path.source, path.target, "out")
        yield from journey.follow(path, path.target, path.source, "back")


def _loss(path: Path) -> Iterator[Step]:
    """Find where packets are dropped on a path with partial loss."""
    if not path.lossy:
        return
    ends = (path.source, path.target)
    losses = [
        f"the network from {sender.host_name} to {receiver.host_name} loses {lost} of {sent} tunnel packets"
        for sender, receiver, lost, sent in path.tunnel_losses()
    ]
    if path.connections_lost is not None:
        lost, sent = path.connections_lost
        losses.append(
            f"the network between {ends[0].host_name} and {ends[1].host_name} loses packets: "
            f"{lost} of {sent} connection attempts got no answer"
        )
    remedy = "look for congestion, a rate limit or a faulty link between the two hosts"
    for end in ends:
        devices = path.survey(end).devices.items()
        used = [device for role, device in devices if path.tunnelled or role.startswith("port ")]
        yield from causes.traffic_control(Place(end.host_name), used, "packets", partial=True)
        if end.id in path.inside:
            yield from causes.traffic_control(
                Place.of(end), path.inside[end.id].devices.values(), "packets", partial=True
            )
    yield from (Step("loss", "wrong", loss, "", remedy) for loss in losses)


def _lost(lost: int, sent: int) -> str:
    return f"{lost} of {sent} pings ({lost / sent:.0%}) are lost"


def _sizes(path: Path) -> Iterator[Step]:
    """Look for an MTU problem, if small probes were answered and full-size ones were not."""
    if path.reply is not None and path.reply.full is False:
        for end in (path.source, path.target):
            host, devices = Place(end.host_name), path.survey(end).devices
            inside = devices.get(f"interface {end.id}")
            yield from causes.wrong_mtu(Place.of(end), inside, path.mtu, path.network, exact=True)
            for role in (f"port {end.id}", *["vxlan"] * path.tunnelled):
                yield from causes.wrong_mtu(host, devices.get(role), path.mtu, path.network)
        yield from _widths(path)


def _widths(path: Path) -> Iterator[Step]:
    """Compare the path MTU with the size of the network's encapsulated packets."""
    if not path.tunnelled:
        return
    needed = path.mtu + path.overhead
    for end in (path.source, path.target):
        underlay = path.survey(end).devices.get("underlay")
        yield from causes.wrong_mtu(Place(end.host_name), underlay, needed, path.network)
        route = path.survey(end).routes.get("tunnel")
        yield from causes.wrong_route_mtu(Place(end.host_name), route, needed, path.network)
    for end, other in ((path.source, path.target), (path.target, path.source)):
        carried = path.of(end).carried
        if not carried or (carried < needed and path.lossy):  # random loss makes the measurement too low
            continue
        way = f"the path from {end.host_name} to {other.host_name} carries {carried} bytes"
        if carried < needed:
            yield from _small_bursts(path)
            excess = needed - min(path.of(each).carried or carried for each in (end, other))
            excess += -excess % PADDED_TO if path.wireguard_port else 0
            remedy = f"widen the path, or make the network anew with --mtu {path.mtu - excess}"
            what = f"{way}, and {path.network} needs {needed}"
            for host, uplink in _rate_limited(path)[:1]:
                what += (
                    "; the cause is either a small MTU, or the tc qdisc tbf on "
                    f"{host}'s {uplink.name}, which drops packets that are larger than its burst"
                )
                show = shell.command("tc", "-s", "qdisc", "show", "dev", uplink.name)
                remedy = f"on {host}, check that the burst exceeds {needed} bytes ({show}); if so, {remedy}"
            yield Step("mtu", "wrong", what, end.host_name, remedy)
        else:
            yield Step("mtu", "ok", way, end.host_name)


def _small_bursts(path: Path) -> Iterator[Step]:
    """Report a tbf qdisc that drops packets larger than its burst size, which looks like a low path MTU.

    Other qdiscs are not blamed, because a busy uplink drops some packets of any size.
    """
    for host, uplink in _rate_limited(path):
        yield from causes.traffic_control(host, [uplink], "large packets")


def _rate_limited(path: Path) -> list[tuple[Place, Device]]:
    """Return (host, NIC) for each host that has a tbf qdisc on its NIC to the other hosts."""
    uplinks = [(end, path.survey(end).devices.get("underlay")) for end in (path.source, path.target)]
    return [(Place(end.host_name), each) for end, each in uplinks if each and each.root_qdisc == "tbf"]


def _checksums(path: Path) -> Iterator[Step]:
    for end in (path.source, path.target) if path.tunnelled else ():
        if wrong := path.of(end).checksums:
            yield Step("checksums", "wrong", wrong, end.host_name, f"on {end.host_name}: meshctl status")


def _service(path: Path) -> Iterator[Step]:
    """Judge the target's answer to the source's probes or, if there were none, to its own host's probe."""
    end, reply = path.target, path.reply
    answer = path.of(end).answer if reply is None else reply.answer
    inside = path.inside.get(path.source.id if path.looped else end.id, path.sockets)
    listeners = inside.listeners
    if listeners is None and inside.listening is not None:
        listeners = tuple(address for address, port in inside.listening if port == path.port)
    reached = (
        path.seen(end, "out_bare").stages & {"port_out"} or f"port {end.id}" not in path.survey(end).devices
    )
    everywhere = {end.ip, "*", "::" if ":" in end.ip else "0.0.0.0"}
    listens = everywhere.intersection(listeners or ()) or path.of(end).answer == "answered"
    if path.port and answer == "refused" and end.id and reply is not None and not (reached or path.looped):
        return  # the probes never reached the target, so the refusal came from elsewhere
    if path.port and answer == "refused" and end.id and listens:
        what = (
            f"a service listens on {path.service} of {end.name}, but a firewall or NAT rule in {end.name} "
            f"rejects {'the connections' if path.looped else path.source.name}"
        )
        what += "" if path.routed else ", or a firewall on the LAN does"
        yield journey.look_inside(path, end, what)
    elif path.port and answer == "refused" and not end.id:
        what = (
            f"{end.ip} refuses connections to {path.service}: no service listens there, "
            "a firewall rejects them, or a NAT rule forwards them to a closed port"
        )
        remedy = f"on the machine at {end.ip}, check the listeners and rules: ss -ltn; nft list ruleset"
        yield Step("port", "wrong", what, remedy=remedy)
    elif path.port and answer == "refused":
        what = f"nothing listens on {path.service} of {end.name}"
        remedy = f"start the service in {end.name}, on {end.ip} or on all addresses, and not on 127.0.0.1"
        if listeners:
            what += f" at {end.ip}: the service listens only on {', '.join(listeners)}"
        elif ports := inside.open_ports(end.ip):
            what += f", which {listens_only(ports)}"
        elif listeners is None:
            what = (
                f"connections to {path.service} of {end.name} are refused, and {end.name} was not inspected: "
                "the service may be stopped, or listen only on another port or address such as 127.0.0.1, "
                "or a firewall or NAT rule may reject or redirect them"
            )
            how = journey.trace_there(path, end)
            if path.original:
                how = f"as root on {end.host_name}: {path.original}"
            remedy = f"look inside {end.name} {how}; if nothing listens, {remedy}"
        yield Step("port", "wrong", what, end.host_name, remedy)
    elif reply is None and answer in ("silent", "unreachable"):
        remedy = (
            f"look at the firewall and routes in {end.name}, and at {end.host_name}'s output and input chains"
        )
        survey = path.survey(end)
        route, bridge = survey.routes.get(f"to {end.id}"), survey.devices.get("bridge")
        yield from causes.past_bridge(Place(end.host_name), route, bridge, path.subnet, path.network)
        devices = [survey.devices.get(f"port {end.id}"), bridge]
        what = f"{end.name} does not answer its own host"
        if path.port and answer == "silent":
            what += f": a firewall in {end.name} or on {end.host_name} may drop {path.service}"
            what += ", or its backlog may be full"
        if suspects := causes.suspects((end.host_name, device) for device in devices):
            what += f"; suspected: {', '.join(suspects)}"
        yield Step("answer", "wrong", what, end.host_name, remedy)
    elif path.of(end).answer == "answered":
        yield Step("answer", "ok", f"{end.name} answers its own host", end.host_name)


def listens_only(ports: list[int]) -> str:
    """Describe a container's open ports, as the predicate of a sentence."""
    return f"listens only on port{'s' * (len(ports) > 1)} {text_first(ports, PORTS_LISTED_MAX, str)}"


def _silent_daemons(path: Path, state: State) -> Iterator[Step]:
    """Report hosts whose daemon did not answer.

    Traffic flows without the daemon, so these steps come late and are the verdict only if no other fault was
    found.
    """
    for end, other in ((path.source, path.target), (path.target, path.source)):
        found = path.facts.get(end.host)
        if not isinstance(found, Silence) or (end is path.target and end.host == other.host):
            continue
        if state == "wrong" and other.host:
            yield from journey.first(journey.cut_off(path, other, end))
        why, remedy = found.why, found.remedy
        route = path.survey(other).routes.get("control")
        if state != "wrong" and path.tunnelled and found.timed_out:
            port, hosts = path.gossip_port, f"{other.host_name} and {end.host_name}"
            why = (
                f"{end.host_name} runs, but TCP port {port} does not answer: either it is blocked between "
                f"{hosts}, or meshd there is frozen and its listen queue is full"
            )
            remedy = f"open UDP and TCP port {port} between the hosts; to check meshd, "
            remedy += restart_if_hung(end.host_name)
        elif found.isolated:
            pass  # the notes below would blame the silent host
        elif route is not None and route.neighbour == "failed" and not route.gateway:
            why += (
                f"; {other.host_name} cannot even resolve its MAC, so it is off, its link is down, "
                "it no longer has that address, or the LAN drops ARP"
            )
        elif route is not None and route.kind == "unicast" and not found.host_runs:
            why += f"; the cause is unknown: {other.host_name} sends the packets {causes.way(route)}"
        if state == "wrong" and found.host_runs and path.reply is not None:
            why += (
                "; traffic does not need the daemon, so the cause is unknown: "
                f"{end.host_name} may not have learnt of a new endpoint, "
                "or a device or firewall there has changed"
            )
            remedy += "; meshd then repairs its devices (until then, meshctl doctor there lists broken ones)"
        yield Step("daemon", state, why, end.host_name, remedy)


def restart_if_hung(host: str) -> str:
    """Return the advice for a host whose daemon may be frozen."""
    return f"on {host}: meshctl status; if that hangs, systemctl restart meshd"


def _reply(path: Path, steps: list[Step]) -> Iterator[Step]:
    """Yield the final diagnosis step: whether the target answered. ``steps`` are the earlier steps."""
    reply, source, target = path.reply, path.source, path.target
    if reply is None:
        yield from _unexplained(path, steps)
        to = target.ip if ":" in target.ip else target.name  # a name would select IPv4
        yield not_tried(source, to, *journey.port_options(path))
    elif reply.well:
        covers = " with a TCP handshake; no request was sent" if path.port and not path.udp else ""
        yield Step("reply", "ok", f"{target.name} answers {source.name}{covers}", source.host_name)
    elif _delivered(path):
        inspected = target.id in path.inside
        how = (
            ""
            if inspected
            else f"to check the socket and firewall in {target.name}, {journey.trace_there(path, target)}"
        )
        yield Step("reply", "unknown", f"{target.name} sends no answer", source.host_name, how)
    else:
        what = f"{target.name} does not answer {source.name}"
        if reply.lossy:
            what = f"{target.name} answers only some packets"
        elif reply.answer == "answered":
            what = f"{target.name} answers small packets, and none of {path.mtu} bytes"
        explained = any(step.state == "wrong" for step in steps)
        yield (
            Step("reply", "wrong", what, source.host_name)
            if explained
            else _unknown(path, "reply", what, steps)
        )


def not_tried(source: End, *arguments: object) -> Step:
    """Report that the source sent no probe. ``arguments`` follow FROM in the command that sends one."""
    how = f"for a proof, as root on {source.host_name}: {shell.meshctl('trace', source.name, *arguments)}"
    return Step("reply", "unknown", "not tried: it takes root on that host", source.host_name, how)


def _untested(path: Path) -> list[Step]:
    """Return a warning for each host of a ping that answered, but whose packet trace is missing."""
    ends = (path.source, path.target) if path.source.host != path.target.host else ()
    what = "delivered no packet trace, so the UDP ports were not tested"
    missing = [end.host_name for end in ends if path.told(end) and not path.watched(end)]
    return [Step("untested", "warn", f"{host} {what}", host, journey.TRACE_AGAIN) for host in missing]


def _unexplained(path: Path, steps: list[Step]) -> list[Step]:
    """Return a failed step if probes disappeared and no step has named the cause."""
    lost = any(step.step == journey.LOST for step in steps) and all(step.state != "wrong" for step in steps)
    return [_unknown(path, "probes", "the probes are lost", steps)] if lost else []


def _unknown(path: Path, name: str, what: str, steps: list[Step]) -> Step:
    """Describe a failure of unknown cause: where the probes were last seen, and what is ruled out."""
    lost = next((step for step in steps if step.step == journey.LOST), Step("", "unknown", ""))
    suspects = causes.suspects(path.devices())
    for overlap in (*path.of(path.source).overlaps, *path.of(path.target).overlaps):
        if name == "reply" and overlap.host == lost.host and not suspects:
            detail = f"{what}: {lost.detail}; the likely cause is that {overlap.detail}"
            return msgspec.structs.replace(overlap, detail=detail)
    failed = {step.step for step in steps if step.state != "ok"}
    passed = [step for step in steps if step.state == "ok" and step.step not in failed]
    ruled_out = dict.fromkeys(
        step.detail.removesuffix(" passes") if step.step.startswith("UDP") else RULED_OUT.get(step.step, "")
        for step in passed
    )
    detail = f"{what}; the cause is unknown" + (f": {lost.detail}" if lost.detail else "")
    if suspects:
        detail += f"; suspected: {', '.join(suspects)}"
    if listed := ", ".join(filter(None, ruled_out)):
        detail += f"; ruled out: {listed}"
    return Step(name, "wrong", detail, lost.host, lost.remedy or _next_look(path))


def _next_look(path: Path) -> str:
    """Advise how to go on if the cause is unknown: inspect the first suspected device, or else capture."""
    for owner, device in path.devices():
        if causes.suspects([(owner, device)]):
            name = shell.command(device.name)
            filters = "; ".join(f"tc filter show dev {name} {way}" for way in ("ingress", "egress"))
            show = f"tc -s qdisc show dev {name}; {filters}; ip link show {name}"
            return f"look for what diverts the packets on {owner}'s {device.name}: {show}"
    ends = [end for end in (path.source, path.target) if end.id]
    captures = " and ".join(
        f"on {end.host_name} with `{shell.meshctl('capture', end.id[:12])}`" for end in ends
    )
    return f"see how far the packets get, {captures or 'with tcpdump on both hosts'}"


def _tcp(path: Path) -> Iterator[Step]:
    """Check that each daemon can open a TCP connection to the other."""
    source, target = path.source, path.target
    if source.host == target.host or not path.told(target):
        return
    yield from journey.first(journey.follow_tcp(path, source, target))
    yield from journey.first(journey.follow_tcp(path, target, source))
    if path.relayed:
        port = f"TCP {path.gossip_port}"
        what = f"{source.host_name} cannot connect to {port} of {target.host_name}, although a third host can"
        yield Step(port, "wrong", what, "", f"open {port} in the firewalls on and between the two hosts")


def _gossip(path: Path) -> Iterator[Step]:
    for direction, sender, receiver in (
        ("out", path.source, path.target),
        ("back", path.target, path.source),
    ):
        yield from journey.follow_gossip(path, sender, receiver, direction)
