"""Turns both hosts' evidence into the steps and verdict of `meshctl trace` and `meshctl ping`.

No I/O; evidence.py collects the evidence. Steps are in the order in which a packet travels. The first failed
step becomes the verdict, so a step reports a failure only if it is certain.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Literal

import msgspec

from meshd.plan.names import MARK

State = Literal["ok", "wrong", "unknown", "out"]  # "out": a backend that gets no new connections

AWAY = ("left", "forgotten")
OWN_TABLE = re.compile(rf" of table \w+ {MARK}(-\d+)?$")


class Step(msgspec.Struct, frozen=True):
    """One step of the diagnosis.

    ``host`` is the host that was examined, or empty. ``remedy`` says how to fix a failed step.
    """

    step: str
    state: State
    detail: str
    host: str = ""
    remedy: str = ""


class Verdict(msgspec.Struct, frozen=True):
    """The result of a trace or ping.

    ``verdict`` is a one-sentence summary. ``rtt_ms`` and ``path_mtu`` are set only for a ping.
    """

    ok: bool
    verdict: str
    remedy: str
    steps: list[Step]
    rtt_ms: float | None = None
    path_mtu: int | None = None


HexId = Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{32})?$")]


class End(msgspec.Struct, frozen=True):
    """One end of a path.

    ``id`` and ``host`` are hex ids, empty if no endpoint has the address. ``host_name`` and ``host_state``
    are as in `meshctl members`; the state can also be "forgotten".
    """

    name: str
    ip: str
    id: HexId = ""
    mac: str = ""
    host: HexId = ""
    host_name: str = ""
    host_state: str = "alive"


class Interface(msgspec.Struct, frozen=True):
    """The observed state of an endpoint's interface."""

    there: bool  # the device exists
    name: str = ""
    up: bool = False
    ips: tuple[str, ...] = ()


class Seen(msgspec.Struct, frozen=True):
    """The fate of the probes on one host. See Sight in kernel/firewall/packetwatch.py."""

    stages: frozenset[str] = frozenset()
    dropped: str = ""


Answer = Literal["", "answered", "refused", "silent", "unreachable"]
"""A probe's result. "refused": nothing listens on the port. "unreachable": the sender has no route."""


class Facts(msgspec.Struct, frozen=True):
    """One host's evidence about a path."""

    versions: dict[str, tuple[int, int]] = {}  # this host's version of each end's record, by endpoint id
    interfaces: dict[str, Interface] = {}  # of the ends on this host
    rows: tuple[str, ...] = ()  # missing kernel objects that the path needs
    carried: int = 0  # path MTU to the other host in bytes; 0 if not measured
    answer: Answer = ""  # TO's response to this host, if TO is local
    seen: dict[str, Seen] = {}  # by flow name (``look.flows``)
    checksums: str = ""  # the checksum offload problem of this host's NICs, if any


class Silence(msgspec.Struct, frozen=True):
    """The reason why a host did not answer, and the remedy."""

    why: str
    remedy: str = ""


class Reply(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The result of a probe sent from the source's own namespace.

    ``full`` says whether a packet as large as the interface's MTU was also answered. It is null if that test
    was inconclusive.
    """

    answer: Literal["answered", "refused", "silent", "unreachable"]
    full: bool | None = None

    @property
    def well(self) -> bool:
        """Whether the probe succeeded."""
        return self.answer == "answered" and self.full is not False


class Path(msgspec.Struct, frozen=True):
    """The two ends of a path, and all evidence about it."""

    source: End
    target: End
    network: str  # its name
    mtu: int  # of the containers
    overhead: int  # bytes that the tunnel adds; 0 without a tunnel
    port: int = 0  # TCP port, or 0 for a ping
    barred: tuple[str, str] | None = None  # reason and remedy, if network isolation forbids the path
    facts: Mapping[str, Facts | Silence] = {}  # by host id
    reply: Reply | None = None  # None if FROM's namespace could not be entered
    gossip_port: int = 7947
    vxlan_port: int = 4789
    wireguard_port: int = 0  # 0 unless the network is encrypted

    def of(self, end: End) -> Facts:
        """Return the facts from an end's host, or empty facts if it did not answer."""
        found = self.facts.get(end.host)
        return found if isinstance(found, Facts) else Facts()

    def told(self, end: End) -> bool:
        """Whether an end's host has answered."""
        return isinstance(self.facts.get(end.host), Facts)

    @property
    def tunnelled(self) -> bool:
        """Whether the ends are on two hosts of an overlay."""
        return bool(self.overhead) and bool(self.target.host) and self.source.host != self.target.host


def judge(path: Path) -> Verdict:
    """Judge the path between two ends."""
    if path.barred is not None:
        what, remedy = path.barred
        return _verdict([*_ends(path), Step("rules", "wrong", what, remedy=remedy)], "")
    steps = [*_ends(path), *_membership(path)]
    if path.reply is not None and path.reply.well:
        steps += [*_silent_daemons(path, "unknown"), *_reply(path)]
    else:
        checks: tuple[Callable[[Path], Iterator[Step]], ...] = (
            _from_interface, _records, _rows, _way_there, _to_interface, _service, _way_back, _widths,
            _checksums,
        )  # fmt: skip
        steps += [step for check in checks for step in check(path)]
        steps += [*_silent_daemons(path, "wrong"), *_reply(path)]
    there = f"{path.target.name}{f' port {path.port}' if path.port else ''}"
    proved = path.reply is not None
    fine = f"{path.source.name} reaches {there}" if proved else f"nothing wrong was found up to {there}"
    return _verdict(steps, fine)


def judge_hosts(path: Path, rtt_ms: float | None, *, endpoint: bool) -> Verdict:
    """Judge the path between two hosts.

    With ``endpoint``, also judge whether TO answers its own host. Otherwise the ends are only sample
    endpoints, and the steps name their hosts instead.
    """
    if not endpoint:
        ends = (path.source, path.target)
        hosts = (msgspec.structs.replace(end, name=end.host_name) for end in ends)
        path = msgspec.structs.replace(path, source=next(hosts), target=next(hosts))
    steps = [*_membership(path)]
    if not steps:
        steps = [*_gossip(path), *_way_there(path), *_way_back(path), *_widths(path)]
        if not path.tunnelled and path.source.host != path.target.host:
            why = "not tried: no overlay has endpoints on both hosts"
            steps.append(Step(f"UDP {path.vxlan_port}", "unknown", why))
        steps += [*_to_interface(path), *_service(path)] if endpoint else []
        steps += _silent_daemons(path, "wrong")
    here, there = path.source.host_name, path.target.host_name
    fine = f"{here} and {there} reach each other"
    if endpoint:
        answers = path.of(path.target).answer == "answered"
        fine = (
            f"{path.target.name} answers {there}"
            if answers
            else f"nothing wrong was found up to {path.target.name}"
        )
    found = _verdict(steps, fine)
    return msgspec.structs.replace(found, rtt_ms=rtt_ms, path_mtu=path.of(path.source).carried or None)


def _verdict(steps: list[Step], fine: str) -> Verdict:
    wrong = next((step for step in steps if step.state == "wrong"), None)
    if wrong is None:
        open_ = next((step for step in reversed(steps) if step.remedy), None)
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
            yield Step("member", "wrong", what, end.host_name, f"on {end.host_name}: meshctl join TOKEN")


def _from_interface(path: Path) -> Iterator[Step]:
    yield from _interface(path, path.source)
    if path.reply is not None and path.reply.answer == "unreachable":
        what = f"{path.source.name} has no route to {path.target.ip}"
        yield Step("route", "wrong", what, path.source.host_name, "add it in the container: ip route add")


def _to_interface(path: Path) -> Iterator[Step]:
    yield from _interface(path, path.target)


def _interface(path: Path, end: End) -> Iterator[Step]:
    found = path.of(end).interfaces.get(end.id)
    if found is None:
        return
    at = end.host_name
    if not found.there:
        what = f"{end.name}'s interface is gone, and its container perhaps with it"
        yield Step("interface", "wrong", what, at, "start the container again, or repeat meshctl attach")
    elif not found.up:
        what = f"{end.name}'s interface {found.name} is down"
        yield Step("interface", "wrong", what, at, f"in the container: ip link set {found.name} up")
    elif end.ip not in found.ips:
        what = f"{end.name}'s interface {found.name} does not have its address {end.ip}"
        yield Step("interface", "wrong", what, at, "repeat meshctl attach, or start the container again")
    else:
        yield Step("interface", "ok", f"{found.name} is up with {end.ip}", at)


def _records(path: Path) -> Iterator[Step]:
    """Compare both hosts' records of the two ends. An endpoint's own host is authoritative."""
    if not path.target.host or path.source.host == path.target.host:
        return
    right = True
    for end, other in ((path.target, path.source), (path.source, path.target)):
        own, there = (path.of(each).versions.get(end.id) for each in (end, other))
        if not path.told(other) or own is None or there == own:
            continue
        right = False
        knows = "does not know" if there is None else "has an old record of"
        remedy = f"look at what is between the hosts, on {other.host_name}: meshctl ping {end.host_name}"
        yield Step("record", "wrong", f"{other.host_name} {knows} {end.name}", other.host_name, remedy)
    if right and path.told(path.source) and path.told(path.target):
        yield Step("record", "ok", "both hosts know both ends alike")


def _rows(path: Path) -> Iterator[Step]:
    hosts = {end.host: end for end in (path.source, path.target) if end.host}
    for end in hosts.values():
        rows, at = path.of(end).rows, end.host_name
        if rows:
            more = f" and {len(rows) - 1} more" if len(rows) > 1 else ""
            remedy = f"find out who changes it, on {at}: meshctl diff; journalctl -u meshd"
            yield Step(
                "kernel", "wrong", f"{at}'s kernel is not as it should be: {rows[0]}{more}", at, remedy
            )
        elif path.told(end):
            yield Step("kernel", "ok", "devices, rows and firewall are as they should be", at)


def _way_there(path: Path) -> Iterator[Step]:
    yield from _way(path, path.source, path.target, "out")


def _way_back(path: Path) -> Iterator[Step]:
    if path.target.host:
        yield from _way(path, path.target, path.source, "back")


def _way(path: Path, sender: End, receiver: End, direction: str) -> Iterator[Step]:
    """Follow the probes of one direction through both hosts' firewalls."""
    what = f"packets from {sender.name} to {receiver.name}"
    yield from _dropped(path.of(sender).seen.get(direction), sender, what, f"UDP {path.vxlan_port}")
    for end in {end.host: end for end in (sender, receiver)}.values():
        yield from _dropped(path.of(end).seen.get(f"{direction}_bare"), end, what)
    if not path.tunnelled:
        if not receiver.host:
            yield from _outward(path, what)
        return
    if path.wireguard_port:
        port = f"UDP {path.wireguard_port}"
        yield from _dropped(path.of(sender).seen.get(f"sealed_{direction}"), sender, port, port)
        yield from _across(path, sender, receiver, f"sealed_{direction}", port, port)
    yield from _across(path, sender, receiver, direction, f"UDP {path.vxlan_port}", what)


def _across(path: Path, sender: End, receiver: End, flow: str, port: str, what: str) -> Iterator[Step]:
    """Judge whether packets get from one host to the other."""
    left, came = (path.of(end).seen.get(flow, Seen()) for end in (sender, receiver))
    over = f"{port} from {sender.host_name} to {receiver.host_name}"
    if "sent" in left.stages and "leaves" not in left.stages and not left.dropped:
        yield _hidden(sender, "OUTPUT", port)
    if came.stages:
        yield from _dropped(came, receiver, what, port)
        if "taken" not in came.stages and not came.dropped:
            yield _hidden(receiver, "INPUT", port)
        elif not came.dropped:
            yield Step(port, "ok", f"{over} passes", receiver.host_name)
    elif "leaves" in left.stages and path.told(receiver):
        remedy = f"open {port} in the firewalls between the two hosts, in both directions"
        yield Step(port, "wrong", f"{over} is lost on the way", "", remedy)


def _dropped(seen: Seen | None, at: End, what: str, accept: str = "these packets") -> Iterator[Step]:
    if seen is not None and seen.dropped:
        name = at.host_name
        remedy = f"on {name}, delete that rule, or accept {accept} before it"
        if seen.dropped.startswith("policy "):
            remedy = f"on {name}, accept {accept} in that chain"
        elif OWN_TABLE.search(seen.dropped):
            remedy = "meshd itself keeps these apart: see who reaches whom in docs/networks.md"
        yield Step("firewall", "wrong", f"{name} drops {what}: {seen.dropped}", name, remedy)


def _hidden(at: End, chain: str, dropped: str) -> Step:
    """Report a drop that no nftables rule accounts for."""
    what = f"{at.host_name} drops {dropped} by a firewall that is not nftables"
    return Step(
        "firewall", "wrong", what, at.host_name, f"look for the rule there: iptables-legacy -S {chain}"
    )


def _outward(path: Path, what: str) -> Iterator[Step]:
    """Judge whether packets to an address outside leave FROM's host."""
    at, seen = path.source.host_name, path.of(path.source).seen.get("out_bare", Seen())
    if seen.dropped or not seen.stages:
        return
    if "leaves" in seen.stages:
        yield Step("outside", "ok", f"{what} leave {at}", at)
    elif "routed" in seen.stages:
        yield _hidden(path.source, "FORWARD", what)
    else:
        remedy = f"on {at}: meshctl status; ip route get {path.target.ip}"
        yield Step("outside", "wrong", f"{at} does not forward {what}", at, remedy)


def _widths(path: Path) -> Iterator[Step]:
    """Compare the path MTU with the size of the network's encapsulated packets."""
    if not path.tunnelled:
        return
    needed = path.mtu + path.overhead
    for end, other in ((path.source, path.target), (path.target, path.source)):
        carried = path.of(end).carried
        if not carried:
            continue
        way = f"the path from {end.host_name} to {other.host_name} carries {carried} bytes"
        if carried < needed:
            remedy = f"widen the path, or make the network anew with --mtu {carried - path.overhead}"
            yield Step("mtu", "wrong", f"{way}, and {path.network} needs {needed}", end.host_name, remedy)
        else:
            yield Step("mtu", "ok", way, end.host_name)


def _checksums(path: Path) -> Iterator[Step]:
    for end in (path.source, path.target) if path.tunnelled else ():
        if wrong := path.of(end).checksums:
            yield Step("checksums", "wrong", wrong, end.host_name, f"on {end.host_name}: meshctl status")


def _service(path: Path) -> Iterator[Step]:
    """Judge TO's response to its own host, or to FROM."""
    end, answer = path.target, path.of(path.target).answer
    refused = "refused" in (answer, path.reply.answer if path.reply else "")
    if path.port and refused:
        remedy = f"start the service in {end.name}, on 0.0.0.0 or {end.ip} and not on 127.0.0.1"
        yield Step(
            "port", "wrong", f"nothing listens on port {path.port} of {end.name}", end.host_name, remedy
        )
    elif answer in ("silent", "unreachable"):
        remedy = "look at firewall and routes in the container"
        yield Step("answer", "wrong", f"{end.name} does not answer its own host", end.host_name, remedy)
    elif answer:
        yield Step("answer", "ok", f"{end.name} answers its own host", end.host_name)


def _silent_daemons(path: Path, state: State) -> Iterator[Step]:
    """Report hosts whose daemon did not answer.

    Traffic flows without the daemon, so these steps come late and are the verdict only if no other fault was
    found.
    """
    for end in {end.host: end for end in (path.source, path.target)}.values():
        found = path.facts.get(end.host)
        if isinstance(found, Silence):
            yield Step("daemon", state, found.why, end.host_name, found.remedy)


def _reply(path: Path) -> Iterator[Step]:
    reply, source, target = path.reply, path.source, path.target
    if reply is None:
        port = f" --port {path.port}" if path.port else ""
        how = f"for a proof, as root on {source.host_name}: meshctl trace {source.name} {target.name}{port}"
        yield Step("reply", "unknown", "not tried: it takes root on that host", source.host_name, how)
    elif reply.well:
        yield Step("reply", "ok", f"{target.name} answers {source.name}", source.host_name)
    elif reply.answer == "answered":
        what = f"{target.name} answers small packets, and none of {path.mtu} bytes"
        remedy = "look for a link with a smaller MTU on the way"
        yield Step("reply", "wrong", what, source.host_name, remedy)
    else:
        what = f"{target.name} does not answer {source.name}"
        remedy = (
            f"look at firewall and routes in the container of {target.name}"
            if target.host
            else f"look at what is behind {source.host_name}, from there: ping {target.ip}"
        )
        yield Step("reply", "wrong", what, source.host_name, remedy)


def _gossip(path: Path) -> Iterator[Step]:
    port = f"UDP {path.gossip_port}"
    for flow, sender, receiver in (
        ("gossip_out", path.source, path.target),
        ("gossip_back", path.target, path.source),
    ):
        yield from _dropped(path.of(sender).seen.get(flow), sender, port, port)
        yield from _across(path, sender, receiver, flow, port, port)
