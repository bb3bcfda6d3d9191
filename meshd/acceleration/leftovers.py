"""Removes the tc filters and the nftables table after acceleration has ended. Neither does any harm."""

from contextlib import closing
from pathlib import Path

import structlog

from meshd.acceleration import filters
from meshd.acceleration.rules import Sampling
from meshd.errors import KernelError
from meshd.kernel.netlink.netlink import Netlink
from meshd.runtime.reconcile import Reconciler

log = structlog.get_logger("meshd.acceleration")


async def remove(reconciler: Reconciler, rules: Sampling, vxlan_port: int, marker: Path) -> None:
    """Remove them, also those of an earlier daemon, and then the file ``marker``. Failures are logged."""

    def detach() -> None:
        with closing(Netlink()) as link:
            filters.detach_all(link, vxlan_port)
        marker.unlink(missing_ok=True)

    try:
        await reconciler.remove_ruleset(rules)
        await reconciler.in_kernel_thread(detach)
    except (KernelError, OSError) as error:
        log.warning("acceleration is off, but its inert filters or table remain", error=str(error))
