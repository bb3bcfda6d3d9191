"""Reports what this daemon already knows about why it and another host may not reach each other.

A wrong address or key looks like a firewall from outside: packets are sent, and nothing answers. So path.py
puts these findings before any diagnosis that rests on silence.
"""

from collections.abc import Iterator
from socket import AF_INET, AF_INET6, SO_PRIORITY, SOL_SOCKET

import trio

from meshd import shell
from meshd.alarms import Alarm
from meshd.core.node.dismissal import FORGOTTEN
from meshd.core.swim.members import Member, State
from meshd.features.diagnose import facts
from meshd.features.diagnose.evidence import sites
from meshd.features.diagnose.facts import Answer, Step
from meshd.features.hosts import address_checks, admission_checks, health, ownaddress
from meshd.features.relays import reachability
from meshd.model import HostId, NetworkId
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

CONNECT_S = 1.2  # connection timeout, long enough for TCP to retransmit a lost SYN once
JUST_HEARD_S = 5.0  # a host whose datagram arrived within this time is taken to be running
# The alarms that cut a host off, and the name of the step that reports each.
ISOLATING = {admission_checks.REFUSED: "host", FORGOTTEN: "member", ownaddress.ALARM: "host"}


async def probe_tcp_port(ip: str, port: int, timeout_s: float = CONNECT_S, priority: int = 0) -> Answer:
    """Open and close a TCP connection, and return how it went. ``priority`` is the socket's SO_PRIORITY."""
    try:
        with trio.fail_after(timeout_s), trio.socket.socket(AF_INET6 if ":" in ip else AF_INET) as sock:
            sock.setsockopt(SOL_SOCKET, SO_PRIORITY, priority)
            await sock.connect((ip, port))
    except ConnectionRefusedError:
        return "refused"
    except trio.TooSlowError:
        return "silent"
    except OSError:
        return "unreachable"
    return "answered"


async def known_connectivity_problems(
    cluster: Cluster, host: HostId, network: NetworkId = b""
) -> tuple[Step, ...]:
    """Return the known causes that keep this host and ``host`` apart on a network, the most certain first."""
    me = cluster.members[cluster.me]
    other = cluster.members.get(host)
    alarms = cluster.alarms.active()
    steps = [
        _alarm_as_step(cluster, each, ISOLATING[each.kind])
        for each in alarms
        if each.kind in ISOLATING and each.hint
    ]
    if other is not None and cluster.node.routes.topology.needs_tunnel:
        if reachability.plain_overlay_alarm(cluster, network, [host]):
            steps += await _mistaken_for_nat(cluster, other)
        steps += await sites.relay_path_problems(cluster, host, network)
    # Behind NAT, a host's own address says nothing about where it is reached.
    if other is not None and cluster.node.routes.reach(host).kind not in ("direct", "lan"):
        steps += _check_key_mismatch(cluster, other)
    elif other is not None:
        if apart := address_checks.mixed_families_alarm(me, [other]):
            steps.append(_alarm_as_step(cluster, apart, "address"))
        by_turns = cluster.alarms.is_active(address_checks.SHARED)
        steps += _check_duplicate_address(cluster, (other, me), by_turns=by_turns)
        steps += _check_key_mismatch(cluster, other)
        steps += await _check_advertised_address(cluster, other)
    # A full disk loses no packets, so it is mentioned but never blamed.
    return (
        *steps,
        *(_alarm_as_step(cluster, each, "disk", "warn") for each in alarms if each.kind is health.DISK),
    )


async def _mistaken_for_nat(cluster: Cluster, other: Member) -> list[Step]:
    """Report wrong addresses that make two hosts look as if NAT or a relay were between them."""
    me = cluster.members[cluster.me]
    steps = [*_check_duplicate_address(cluster, (other, me), by_turns=False)]
    apart = address_checks.mixed_families_alarm(me, [other])
    if apart and cluster.node.routes.reach(other.id).kind == "none":
        steps.append(_alarm_as_step(cluster, apart, "address"))
    if address_checks.should_advertise_public_ip(cluster, other):
        steps += await _check_advertised_address(cluster, other, must_answer=True)
    return steps


def _alarm_as_step(tables: Tables, alarm: Alarm, step: str, state: facts.State = "wrong") -> Step:
    name = tables.host_name(tables.me)
    return Step(step, state, f"{name} reports: {alarm.summary}", name, f"on {name}: {alarm.advice}")


def _check_duplicate_address(
    tables: Tables, ends: tuple[Member, Member], *, by_turns: bool
) -> Iterator[Step]:
    """Report a running host that advertises the same address as one of ``ends``.

    ``by_turns`` means that two hosts are known to use one address, and so fail by turns. Otherwise, a failed
    host may just be an old identity.
    """
    gone = tables.gone()
    for end in ends:
        for twin in tables.members.values():
            runs = twin.id not in gone and (by_turns or twin.state == State.ALIVE)
            runs &= not twin.facts.hidden or by_turns  # two homes may use the same private addresses
            if twin.address == end.address and twin.id != end.id and runs:
                name = tables.host_name(end.id)
                second = tables.host_name(twin.id)
                detail = f"{name} and {second} both advertise {end.address.host}, so packets for {name} "
                remedy = (
                    "give each host its own address; if one is permanently off: "
                    f"{shell.forget_host_command()}"
                )
                yield Step("address", "wrong", f"{detail}probably reach {second}", name, remedy)
                return


def _check_key_mismatch(cluster: Cluster, other: Member) -> Iterator[Step]:
    """Report that the latest datagrams from a host's address cannot be decrypted."""
    source, at = cluster.node.key_exchange.last_unknown_key
    recent = cluster.clock.now() - at < admission_checks.UNREADABLE_S
    if source == other.address and recent and (other.last_seen is None or other.last_seen < at):
        name = cluster.host_name(other.id)
        here = cluster.host_name(cluster.me)
        detail = (
            f"the daemon at {name}'s address {source} uses a ring key that {here} does not have: "
            "it belongs to another cluster, or one of the two hosts has an outdated key"
        )
        remedy = (
            f"on {name}: meshctl status; if it shows another cluster or a key problem, "
            "join it again with a token from `meshctl token`"
        )
        yield Step("key", "wrong", detail, name, remedy)


async def _check_advertised_address(
    cluster: Cluster, other: Member, *, must_answer: bool = False
) -> list[Step]:
    """Report a host whose gossip comes from one address, while it advertises another that does not answer.

    The difference alone proves nothing, because a host may be reachable at several addresses. With
    ``must_answer``, the host is reported only if it accepts connections at the address that it sends from.
    """
    source = cluster.node.peers.heard_from.get(other.id)
    advertised = other.address
    if source is None or source.packed == advertised.packed:
        return []
    if (answer := await probe_tcp_port(advertised.host, advertised.port)) == "answered":
        return []
    name = cluster.host_name(other.id)
    detail = f"{name} advertises {advertised.host}, where meshd does not answer, "
    detail += f"but its gossip comes from {source.host}: the advertised address is probably wrong"
    remedy = f'on {name}, set [gossip] advertise = "{source.host}", then: meshctl reload'
    if await probe_tcp_port(source.host, advertised.port) != "answered":
        just_heard = other.last_seen is not None and cluster.clock.now() - other.last_seen <= JUST_HEARD_S
        if must_answer or answer == "refused" or not just_heard:
            return []
        remedy = f"if the other hosts can reach {name} at {source.host}: {remedy}"
    return [Step("address", "wrong", detail, name, remedy)]
