"""Warnings about peers: hosts that share a name, failing TCP, and losing contact with all other hosts."""

from collections.abc import Iterable, Mapping
from contextlib import suppress

import trio

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.config import SOLITUDE_TOLD_S
from meshd.core.swim.members import PARTICIPATES, Member, State
from meshd.model import Address, HostId, text_first, text_id, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.servers import members_called_through_nat

NAMESAKES = AlarmKind("namesakes", check="identity", conflict=True)
ALONE = AlarmKind("alone", check="peers")
NO_TCP = AlarmKind("no-tcp", check="TCP")
TCP_FAILURES = 3  # consecutive failed connections that raise the alarm
TCP_RETRIES = 8  # the most peers to retry in one housekeeping round


def duplicate_names_alarm(members: Iterable[Member]) -> Alarm | None:
    """Return an alarm about live hosts that share a name.

    Suspect hosts, and hosts with the same address, are ignored because they may just have been reinstalled.
    """
    named: dict[str, list[Member]] = {}
    for member in members:
        if member.state == State.ALIVE:
            named.setdefault(member.facts.name, []).append(member)
    shared = []
    for name, found in sorted(named.items()):
        if len({each.address for each in found}) > 1:
            hosts = sorted(f"{text_id(each.id)[:8]} at {text_ip(each.facts.address)}" for each in found)
            shared.append(f"{name} ({', '.join(hosts)})")
    if not shared:
        return None
    return NAMESAKES(
        f"several hosts have the same name: {text_first(shared)}; only their ids distinguish them",
        "give each host a unique hostname or [host] name, then run there",
        remedy="systemctl restart meshd",
    )


def update_tcp_failure_alarm(cluster: Cluster, retried: set[HostId]) -> None:
    """Raise or clear the alarm about live peers that accept no TCP connection. Call periodically.

    Only peers whose latest connection failed are tried again, so a healthy cluster sends nothing for this.
    ``retried`` remembers those peers between calls.
    """
    failures = cluster.peers.streams.failures
    for host in [*failures]:
        if (member := cluster.members.get(host)) is None or member.state not in PARTICIPATES:
            del failures[host]
        elif member.state == State.SUSPECT or member.restarting(cluster.clock.now()):
            failures[host] = 0  # its daemon may be down, so these failures say nothing about TCP
        elif (reach := cluster.node.routes.reach(host)).lost or reach.kind == "none":
            failures[host] = 0  # gossip has no path either, which other alarms report
        elif host in cluster.node.routes.topology.indirect and host not in retried:
            failures[host] = 0  # after a join or a restart, the tunnel works a little later than gossip
    retried.clear()
    retried.update(failures)
    for host in [*failures][:TCP_RETRIES]:
        cluster.tasks.background(cluster.peers.streams.check, host, cluster.members[host].address)
    names = sorted(cluster.host_name(host) for host, count in failures.items() if count >= TCP_FAILURES)
    if not names:
        cluster.alarms.clear(NO_TCP)
        return
    summary = (
        f"TCP connections to {text_first(names)} fail, although gossip over UDP works: "
        "large updates and queries do not get through"
    )
    cluster.alarms.report(NO_TCP(summary, "to find the cause, run", remedy=shell.meshctl("ping", names[0])))


async def hosts_accepting_tcp(addresses: Mapping[HostId, Address], timeout_s: float) -> set[HostId]:
    """Connect to all ``addresses`` at once, and return the hosts that accept within the timeout."""
    found: set[HostId] = set()

    async def connect(host: HostId) -> None:
        with suppress(OSError):
            stream = await trio.open_tcp_stream(*addresses[host])
            found.add(host)
            await stream.aclose()

    with trio.move_on_after(timeout_s):
        async with trio.open_nursery() as nursery:
            for host in addresses:
                nursery.start_soon(connect, host)
    return found


class NoPeersWatch:
    """Detects that this host has been without peers for a long time."""

    def __init__(self) -> None:
        self._since: float | None = None

    def check(self, cluster: Cluster) -> Alarm | None:
        """Return an alarm if this host knows peers, but none of them has been alive for SOLITUDE_TOLD_S.

        If this host is behind NAT and knows servers, only those count: it reaches other sites through them.
        """
        mine = cluster.members[cluster.me]
        gone = cluster.gone()
        others = [each for each in cluster.members.values() if each is not mine and each.id not in gone]
        alive = {*cluster.alive()} - {cluster.me}
        servers = members_called_through_nat(cluster)
        lost = "none of the other hosts is reachable"
        if servers and alive:
            others = servers
            alive = alive & {member.id for member in servers}
            lost = "this host is behind NAT, and no host with a public address is reachable"
        if not others or alive:
            self._since = None
            return None
        now = cluster.clock.now()
        if self._since is None:
            self._since = now
        if now - self._since < SOLITUDE_TOLD_S:
            return None
        names = text_first(sorted(cluster.host_name(member.id) for member in others))
        forget = (
            shell.forget_host_command(others[0].facts.name)
            if len(others) == 1
            else shell.forget_host_command()
        )
        moved = (
            "if a server has a new address, run `meshctl token` there (with --address if it is behind NAT), "
            "then run here: meshctl join TOKEN"
            if servers
            else "if they all have new addresses or a new port, "
            "put the current address of one in [gossip] seeds, then meshctl reload; "
            "if other hosts have replaced them, run meshctl join with a new token"
        )
        hint = (
            f"if they are running, check that UDP and TCP to them are open; {moved}; "
            f"if they are permanently off: {forget}"
        )
        twins = [cluster.host_name(each.id) for each in others if each.facts.address == mine.facts.address]
        if twins and not mine.facts.hidden:
            hint += (
                f"; {min(twins)} has the same address as this host, {mine.address.host}: "
                "change one of the two"
            )
        return ALONE(f"{lost}: {names}", hint)
