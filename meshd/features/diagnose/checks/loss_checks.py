"""Checks a path that loses only some packets: random ones, or those that exceed an MTU. No I/O."""

from collections.abc import Iterator

from msgspec.structs import replace

from meshd import shell
from meshd.core.state.networks.encrypted import PADDED_TO
from meshd.features.diagnose.checks import causes
from meshd.features.diagnose.facts import Device, PathEvidence, Step
from meshd.features.diagnose.faults import (
    Cause,
    Certainty,
    Fault,
    FaultLocation,
    Finding,
    PassedCheck,
)

LOSS_REMEDY = "look for congestion, a rate limit or a faulty link between the two hosts"


def check_traffic_shaping(path: PathEvidence) -> Iterator[Finding]:
    """Point out the qdiscs that can make a working path slow."""
    for owner, device in path.devices():
        if device.root_qdisc not in causes.PLAIN_QDISCS:
            detail = f"the tc qdisc {device.root_qdisc} on {owner}'s {device.name} "
            detail += "may limit or delay the traffic"
            show = shell.quote_command("tc", "-s", "qdisc", "show", "dev", device.name)
            yield Step("tc", "warn", detail, remedy=f"if the path is slow, look at it on {owner}: {show}")


def slight_loss_warnings(lost: int, sent: int) -> Iterator[Step]:
    """Warn of lost probes that are too few to be a fault."""
    if lost:
        detail = f"packet loss: {lost} of {sent} probes ({lost / sent:.1%}) got no answer"
        yield Step("loss", "warn", detail, remedy=LOSS_REMEDY)


def locate_partial_loss(path: PathEvidence) -> Iterator[Finding]:
    """Find where packets are dropped on a path with partial loss."""
    if not path.lossy or (path.reply and path.reply.well):
        counts = (path.reply.lost, path.reply.sent) if path.reply else path.connections_lost
        if counts:
            yield from slight_loss_warnings(*counts)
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
    for end in ends:
        devices = path.survey(end).devices.items()
        used = [device for role, device in devices if path.tunnelled or role.startswith("port ")]
        yield from causes.tc_drop_faults(FaultLocation(end.host_name), used, "packets", partial=True)
        used = [*path.container(end).devices.values()]
        yield from causes.tc_drop_faults(FaultLocation.of(end), used, "packets", partial=True)
    yield from (Fault(Cause.LOSS, loss, "", LOSS_REMEDY, certainty=Certainty.SILENCE) for loss in losses)


def check_large_packet_loss(path: PathEvidence) -> Iterator[Finding]:
    """Look for an MTU problem, if small probes were answered and full-size ones were not."""
    if path.reply is not None and path.reply.full is False:
        for end in (path.source, path.target):
            host = FaultLocation(end.host_name)
            devices = path.survey(end).devices
            interface = devices.get(f"interface {end.id}")
            yield from causes.wrong_mtu_faults(
                FaultLocation.of(end), interface, path.mtu, path.network, exact=True
            )
            roles = [f"port {end.id}"]
            if path.tunnelled:
                roles.append("vxlan")
            for role in roles:
                yield from causes.wrong_mtu_faults(host, devices.get(role), path.mtu, path.network)
        yield from _compare_mtu(path)


def check_path_mtu(path: PathEvidence) -> Iterator[Finding]:
    """Check the path MTU although no large probe has failed. A small MTU does not explain other losses."""
    # A smaller MTU is normal on the way to a home. `status` reports it if that path also drops fragments.
    for each in _compare_mtu(path, fragments=path.crosses_nat_or_relay or path.oversized):
        yield replace(each, certainty=Certainty.BESIDE) if isinstance(each, Fault) else each


def _compare_mtu(path: PathEvidence, *, fragments: bool = False) -> Iterator[Finding]:
    """Compare the path MTU with the size of the network's encapsulated packets.

    With ``fragments``, a path that is too narrow is no fault.
    """
    if not path.tunnelled:
        return
    needed = path.mtu + path.overhead
    can_raise = not (path.crosses_nat_or_relay or path.oversized)
    if can_raise:
        for end in (path.source, path.target):
            underlay = path.survey(end).devices.get("underlay")
            yield from causes.wrong_mtu_faults(FaultLocation(end.host_name), underlay, needed, path.network)
            route = path.survey(end).routes.get("tunnel")
            yield from causes.wrong_route_mtu(FaultLocation(end.host_name), route, needed, path.network)
    for end, other in ((path.source, path.target), (path.target, path.source)):
        measured = path.of(end).carried
        if not measured or (measured < needed and path.lossy):  # random loss makes the measurement too low
            continue
        capacity = f"the path from {end.host_name} to {other.host_name} carries {measured} bytes"
        if measured < needed and fragments:
            yield PassedCheck(
                "mtu", f"{capacity}; larger packets need fragments", end.host_name, "the path MTU"
            )
        elif measured < needed:
            # tbf drops packets that exceed its burst size. Other qdiscs drop some packets of any size.
            limited_nics = _rate_limited_nics(path)
            for host, uplink in limited_nics:
                yield from causes.tc_drop_faults(host, [uplink], "large packets")
            remedy = _smaller_mtu_advice(path, measured)
            if can_raise:
                remedy = f"raise the MTU of the path, or {remedy}"
            detail = f"{capacity}, and {path.network} needs {needed}"
            if limited_nics:
                host, uplink = limited_nics[0]
                detail += (
                    "; the cause is either a small MTU, or the tc qdisc tbf on "
                    f"{host}'s {uplink.name}, which drops packets that are larger than its burst"
                )
                show = shell.quote_command("tc", "-s", "qdisc", "show", "dev", uplink.name)
                remedy = f"on {host}, check that the burst exceeds {needed} bytes ({show}); if so, {remedy}"
            yield Fault(Cause.MTU, detail, end.host_name, remedy)
        else:
            yield PassedCheck("mtu", capacity, end.host_name, "the path MTU")


def check_remote_site_mtu(path: PathEvidence) -> Iterator[Step]:
    """Warn of a network whose MTU is too large for a host at another site, where it cannot be raised."""
    nics = [(path.survey(end).device("underlay").mtu, end.host_name) for end in path.ends_with_small_mtu()]
    if nics:
        mtu, host = min(nics)
        detail = (
            f"{path.network}'s MTU of {path.mtu} is too large for {host}, whose interface has MTU {mtu}: "
            "TCP is clamped to fit, but other large packets may be lost"
        )
        yield Step("mtu", "warn", detail, host, f"if you need those, {_smaller_mtu_advice(path, mtu)}")


def _smaller_mtu_advice(path: PathEvidence, limit: int) -> str:
    """Advise a network MTU whose packets fit into ``limit`` bytes, and into the measured path MTUs."""
    measured = (path.of(end).carried or limit for end in (path.source, path.target))
    excess = path.mtu + path.overhead - min(limit, *measured)
    if path.wireguard_port:
        excess += -excess % PADDED_TO  # round up, because WireGuard pads its packets
    return shell.recreate_advice(path.network, f"set `mtu = {path.mtu - excess}`")


def _rate_limited_nics(path: PathEvidence) -> list[tuple[FaultLocation, Device]]:
    """Return (host, NIC) for each host that has a tbf qdisc on its NIC to the other hosts."""
    nics = []
    for end in (path.source, path.target):
        nic = path.survey(end).devices.get("underlay")
        if nic and nic.root_qdisc == "tbf":
            nics.append((FaultLocation(end.host_name), nic))
    return nics
