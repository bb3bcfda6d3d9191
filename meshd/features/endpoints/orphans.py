"""Handles endpoints whose device was deleted together with its parent interface (plan/host/orphans.py).

They are reported to the operator, and released once their namespace is gone too. Attaching one again
recreates its device.
"""

from collections.abc import Mapping
from pathlib import Path

import structlog

from meshd.alarms import Alarm, AlarmKind
from meshd.features.endpoints import lan
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.detach import detach_vanished_endpoints
from meshd.model import EndpointId, text_first
from meshd.system.agent.eventlog import endpoint_event_fields
from meshd.system.agent.tables import Tables

log = structlog.get_logger("meshd.orphans")
PARENT_GONE = AlarmKind("parent-gone", check="networks")


class OrphanedEndpointReporter:
    """Reports, once each, the endpoints whose device was deleted together with its parent interface."""

    def __init__(self, ctx: EndpointContext) -> None:
        self._ctx = ctx
        self._cluster = ctx.cluster
        self._reported: set[EndpointId] = set()

    async def check(self) -> Alarm | None:
        """Check the endpoints whose parent interface is gone, and return an alarm if any remain.

        Such an endpoint is released if its namespace is gone too, and is otherwise reported.

        Raises Unavailable on a disk error.
        """
        cluster = self._cluster
        await lan.restore_vlans(cluster)
        lost = {id_: why for id_, why in cluster.reconciler.orphans().items() if id_ in cluster.attachments}
        ended = [id_ for id_ in lost if is_namespace_path_gone(cluster.attachments[id_].netns_path)]
        await detach_vanished_endpoints(self._ctx, ended)
        lost = {id_: why for id_, why in lost.items() if id_ not in ended and id_ in cluster.endpoints}
        for id_ in lost.keys() - self._reported:
            fields = endpoint_event_fields(cluster, id_, cluster.endpoints[id_])
            log.warning("endpoint-stale", **fields, why=lost[id_])
            cluster.events.publish("endpoint-stale", **fields, why=lost[id_])
        self._reported = set(lost)
        return PARENT_GONE(_summarize_orphans(cluster, lost)) if lost else None


def _summarize_orphans(tables: Tables, lost: Mapping[EndpointId, str]) -> str:
    lines = [f"{tables.endpoints[id_].name}: {reason}" for id_, reason in lost.items()]
    return text_first(lines, separator="; ")


def is_namespace_path_gone(path: str) -> bool:
    """Return whether the path by which a namespace was attached no longer exists.

    Returns False for an unreadable path, and for a path in /proc, because the systemd unit hides other users'
    processes from the daemon.
    """
    if not path.startswith("/") or path.startswith("/proc/"):
        return False
    try:
        Path(path).stat()
    except (FileNotFoundError, NotADirectoryError):
        return True
    except (OSError, ValueError):  # ValueError: earlier versions accepted paths with a NUL byte
        pass
    return False
