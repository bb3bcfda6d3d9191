"""Periodic jobs that run every HOUSEKEEPING_S.

They release endpoints whose interface or caller has disappeared, finish removing networks, collect
tombstones, and raise alarms when a limit is near. This module only orders the jobs; their logic is in their
own modules. A job that fails is retried in the next round.
"""

import time
from collections.abc import Awaitable, Callable, Mapping, Sequence

import structlog
import trio

from meshd.addresses import space
from meshd.config import UNDERLAY_CHECK_S, VANISHED_GRACE_S
from meshd.endpoints import hostaccess, inherited, limits, reserved
from meshd.endpoints.adopt import adopt
from meshd.endpoints.detach import release_vanished
from meshd.endpoints.orphans import Orphans
from meshd.endpoints.shadowed import shadowed
from meshd.errors import MeshdError, Unavailable
from meshd.hosts import admission_checks, leave, operators, reinstalled, ringkeys
from meshd.hosts.address_checks import Whereabouts
from meshd.hosts.exposure import exposed, secrets
from meshd.hosts.peers import Solitude, namesakes
from meshd.kernel.host.neighlimits import NeighLimit
from meshd.model import HOST_NETNS, EndpointId, Network, NetworkId, text_first
from meshd.networks import networks
from meshd.networks.removal import finish_removals
from meshd.plan.changes.ops import Op, PutForwardAccepts
from meshd.runtime import wakeups
from meshd.runtime.cluster import Cluster
from meshd.runtime.diskwriter import DiskWriter
from meshd.state.networks.conflicts import Rivals, lan_rivals, rivals

log = structlog.get_logger()

RIVALS_NAMED_MAX = 4  # pairs of networks, in one line of `status`
HOUSEKEEPING_S = 5.0  # minimum interval between rounds

DISK, NO_BRIDGE, PARENT_GONE, NEIGHBOURS = "disk", "no-bridge", "parent-gone", "neighbours"
RIVALS, EXPOSED, NAMESAKES, ALONE = "rival-networks", "exposed-secrets", "namesakes", "alone"
LAN_RIVALS, REPLACED, SHADOWED = "rival-lan-networks", "replaced-hosts", "shadowed-sockets"
SHUT = "forward-chain"
"""The alarms that this module raises and clears."""

Life = tuple[EndpointId, int]
"""An endpoint id with its creation time. The id alone is reused if a container restarts with its address."""

REST, REST_AT_MOST_S = 1000.0, 30.0
"""After each round, sleep for REST times the CPU time that it used, up to REST_AT_MOST_S. A round visits
every network and endpoint, so with 1,000 of them a fixed interval would constantly use 1 % of a core.
"""


async def run(cluster: Cluster, writer: DiskWriter, catch_up: Callable[[], Awaitable[None]]) -> None:
    """Run the periodic jobs for ever. ``catch_up`` handles requests queued while the daemon was down."""
    checked = cluster.now()
    limits_first: dict[int, NeighLimit] = {}
    moved: set[Life] = set()
    since: dict[Life, float] = {}
    orphans, solitude, whereabouts = Orphans(), Solitude(), Whereabouts()
    looked_at: dict[NetworkId, Network] = {}
    rest = HOUSEKEEPING_S
    while True:
        await trio.sleep_until(wakeups.after(rest))
        now, used = cluster.now(), time.process_time()
        _tell_of_disk(cluster, writer)
        cluster.look_for_twin()
        cluster.check_bridge_netfilter()
        _tell(cluster, EXPOSED, exposed(secrets(cluster.settings)))
        _tell(cluster, NAMESAKES, namesakes(cluster.members.values()))
        _tell(cluster, ALONE, solitude.look(cluster))
        _tell(cluster, SHUT, shut(cluster.reconciler.failures()))
        admission_checks.look(cluster)
        operators.look(cluster)
        settled = cluster.node.in_sync(now)
        for kind, said in whereabouts.look(cluster, cluster.node.heard_from, settled=settled).items():
            _tell(cluster, kind, said)
        _tell(cluster, REPLACED, reinstalled.unsettled(cluster))
        if looked_at != cluster.networks:
            looked_at = dict(cluster.networks)
            tell_rivals(cluster)
        try:
            await catch_up()
            await release_vanished(cluster, cluster.reconciler.vanished(now))
            await release_vanished(cluster, await never_moved(cluster, moved, since))
            _tell(cluster, PARENT_GONE, await orphans.look(cluster))
            await inherited.refresh_all(cluster)
            reserved.expire(cluster, cluster.now())
            await finish_removals(cluster)
            await ensure_bridge(cluster)
            if cluster.node.in_sync(now):
                await cluster.revive()
                await adopt(cluster)
            await cluster.uphold_facts()
            await cluster.ring_file.keep(cluster)
            await ringkeys.change_if_due(cluster)
            await operators.drop_former(cluster)
            if cluster.node.in_sync(now):
                await reinstalled.succeed(cluster)
                await leave.take_over(cluster)
                await leave.hand_back(cluster)
                admission_checks.look_for_stranded(cluster)
                await leave.name_successors(cluster)
                space.fetch_first(cluster)
            await cluster.collect_tombstones()
            cluster.age_rows()
            if now - checked >= UNDERLAY_CHECK_S:
                checked = now
                await _check_limits(cluster, limits_first)
            await hostaccess.keep_all(cluster)  # last, because it fails every round if no address is free
        except MeshdError as error:
            log.warning("housekeeping", error=error.what, seldom=True)
        cluster.mtu.look(cluster)
        rest = rest_after(time.process_time() - used)


def rest_after(used: float) -> float:
    """Return the pause after a round that used ``used`` seconds of CPU time."""
    return max(HOUSEKEEPING_S, min(REST * used, REST_AT_MOST_S))


def _tell_of_disk(cluster: Cluster, writer: DiskWriter) -> None:
    """Raise or clear the disk alarm. While the disk is failing, make the writer retry."""
    if writer.trouble:
        where = cluster.settings.host.state_dir
        text = (
            f"the state cannot be written to {where}: {writer.trouble}; "
            "until it can, nothing new is made here"
        )
        cluster.alarm(DISK, text)
        writer.look_again()
    else:
        cluster.calm(DISK)


def _tell(cluster: Cluster, kind: str, said: str) -> None:
    """Raise an alarm with the text ``said``, or clear it if the text is empty."""
    if said:
        cluster.alarm(kind, said)
    else:
        cluster.calm(kind)


def shut(failures: Mapping[Op, MeshdError]) -> str:
    """Describe a foreign chain that drops forwarded packets and refused our accept rules, or return ""."""
    found = [(op, error) for op, error in failures.items() if isinstance(op, PutForwardAccepts)]
    for op, error in found[:1]:
        more = f" (meshctl diff has {len(found) - 1} more)" if len(found) > 1 else ""
        return f"{op.named[1]} are missing{more}: {error.what}"
    return ""


def tell_rivals(cluster: Cluster) -> None:
    """Raise or clear the alarms about conflicting networks."""
    apart = _named(cluster, rivals(cluster.networks))
    remedy = "remove one of two, and make it anew without --subnet and --vni"
    _tell(cluster, RIVALS, apart and f"networks that no host can be on both of: {apart}; {remedy}")
    twice = _named(cluster, lan_rivals(cluster.networks))
    remedy = "on one LAN two containers may have one: attach those of one network to the other, and remove it"
    _tell(cluster, LAN_RIVALS, twice and f"networks that give out the same addresses: {twice}; {remedy}")


def _named(cluster: Cluster, found: Sequence[Rivals]) -> str:
    shown = cluster.networks.shown
    return text_first(
        found, RIVALS_NAMED_MAX, lambda each: f"{shown(each.one)} and {shown(each.other)} ({each.shared})"
    )


async def ensure_bridge(cluster: Cluster) -> None:
    """Create the default bridge network if it is missing.

    If the pool has no free prefix (for example, the host routes all of it), only raise an alarm: everything
    else still works, and a prefix may become free later.
    """
    try:
        await networks.ensure_default_bridge(cluster)
    except Unavailable as error:
        cluster.alarm(NO_BRIDGE, f"there is no network bridge on this host: {error.what}")
    else:
        cluster.calm(NO_BRIDGE)


async def _check_limits(cluster: Cluster, first: dict[int, NeighLimit]) -> None:
    """Raise or clear the alarms about the kernel's neighbour table limits and shadowed host sockets.

    The first call stores the limits that it reads in ``first``.
    """
    now = await cluster.reconciler.in_kernel_thread(cluster.kernel.neighbour_limits)
    if not first:
        first.update(now)
    trouble = limits.neighbour_trouble(limits.neighbours_needed(cluster), now, first)
    _tell(cluster, NEIGHBOURS, trouble)
    _tell(cluster, SHADOWED, await shadowed(cluster))


async def never_moved(cluster: Cluster, moved: set[Life], since: dict[Life, float]) -> list[EndpointId]:
    """List endpoints whose caller disappeared without moving the veth peer out of the host's namespace.

    ``moved`` remembers the endpoints whose peer has left, so they are not checked again. ``since`` holds the
    time at which each endpoint was first seen; its own creation time is from the wall clock, which may jump.
    """
    now = cluster.now()
    cluster.locks.left &= cluster.attachments.keys()
    for gone in cluster.locks.callers.keys() - cluster.attachments.keys():
        del cluster.locks.callers[gone]
    there = {
        (id_, cluster.endpoints[id_].created_ms): attachment.peer_if
        for id_, attachment in cluster.attachments.items()
        if attachment.netns_cookie != HOST_NETNS and id_ in cluster.endpoints
    }
    for ended in since.keys() - there.keys():
        del since[ended]
    moved &= {life for life in there if life[0] not in cluster.locks.left}
    asked = {
        peer: life
        for life, peer in there.items()
        if life not in moved and now - since.setdefault(life, now) >= VANISHED_GRACE_S
    }
    if not asked:
        return []
    here = await cluster.reconciler.in_kernel_thread(cluster.kernel.links_exist, list(asked))
    moved |= {life for name, life in asked.items() if name not in here}
    return [asked[name][0] for name in sorted(here)]
