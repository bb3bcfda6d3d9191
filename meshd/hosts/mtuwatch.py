"""Reports paths whose MTU is too small, in ``status`` and as events (``mtu-mismatch``, ``mtu-mended``).

state/pathcheck.py finds the mismatches.
"""

import structlog

from meshd.alarms import AlarmKind
from meshd.config import MTU_HOSTS_NAMED
from meshd.runtime.cluster import Cluster
from meshd.state.pathcheck import Mismatch, mismatches

log = structlog.get_logger("meshd.mtu")

MISMATCH = AlarmKind("mtu-mismatch")


class MtuWatch:
    """Tracks the paths whose MTU is currently too small."""

    def __init__(self) -> None:
        self._found: dict[str, Mismatch] = {}

    def look(self, cluster: Cluster) -> None:
        """Check the paths again, and publish an event for each new or resolved mismatch."""
        paths = {host: path.mtu for host, path in cluster.node.paths.items()}
        alive, name = cluster.alive(), cluster.host_name
        wrong = mismatches(cluster.me, alive, cluster.hosts, cluster.networks, paths, name)
        found = {each.text: each for each in wrong}
        before, self._found = self._found, found
        for text, each in found.items():
            if text not in before:
                log.warning("alarm", kind="mtu-mismatch", text=text)
                cluster.events.publish("mtu-mismatch", **_fields(each))
        for text, each in before.items():
            if text not in found:
                log.info("mended", kind="mtu-mismatch", text=text)
                cluster.events.publish("mtu-mended", **_fields(each))

    def lines(self) -> list[str]:
        """Return one line for each path whose MTU is too small, up to MTU_HOSTS_NAMED."""
        more = len(self._found) - MTU_HOSTS_NAMED
        rest = [f"the MTU of {more} more paths is also too small"] if more > 0 else []
        return [*self._found][:MTU_HOSTS_NAMED] + rest


def _fields(found: Mismatch) -> dict[str, object]:
    sizes = {"carried": found.carried, "needed": found.needed}
    return {"mismatch": found.kind, "hosts": list(found.hosts), **sizes, "text": found.text}
