"""Removes the tc filters and the nftables tables after acceleration has ended. None of them does any harm."""

from contextlib import closing, suppress
from pathlib import Path

import structlog
import trio

from meshd.errors import KernelError
from meshd.features.acceleration import filters, plan
from meshd.features.acceleration.context import AccelerationContext
from meshd.features.acceleration.rules import ConnectionCloseRules
from meshd.system.agent import wakeups
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.netlink.netlink import Netlink

log = structlog.get_logger("meshd.acceleration")

CHECK_S = 30.0


async def remove_filters_and_table(ctx: AccelerationContext, *, keep_qdiscs: bool = False) -> None:
    """Remove the filters and the table for samples, also those of an earlier daemon. Failures are logged."""
    reconciler = ctx.cluster.reconciler

    def detach() -> None:
        with closing(Netlink()) as link:
            filters.detach_all(link, ctx.cluster.settings.vxlan.port, keep_qdiscs=keep_qdiscs)

    try:
        await reconciler.remove_ruleset(ctx.rules)
        await reconciler.in_kernel_thread(detach)
    except (KernelError, OSError) as error:
        log.warning("acceleration is off, but its inert filters or table remain", error=str(error))


async def keep_rules_until_detached(cluster: Cluster, rules: ConnectionCloseRules, marker: Path) -> None:
    """Keep ``rules`` until the endpoints that may have been accelerated are gone, then delete ``marker``.

    The marker lists those endpoints for the next daemon.
    """
    earlier = {id_.hex() for id_ in cluster.endpoints.of(cluster.me)}
    file = trio.Path(marker)
    with suppress(OSError):
        earlier = {*(await file.read_text(errors="replace")).split()} or earlier
        await file.write_text("\n".join(earlier))
    while bridges := plan.bridges(
        cluster.networks,
        (cluster.endpoints[id_] for id_ in cluster.endpoints.of(cluster.me) if id_.hex() in earlier),
    ):
        rules.set_bridges(bridges)
        await trio.sleep_until(wakeups.aligned_deadline_after(CHECK_S))
    rules.set_bridges(())
    await cluster.reconciler.settled()
    with suppress(OSError):
        await file.unlink()
