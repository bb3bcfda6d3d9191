"""Releases the endpoints of unfinished attaches: nobody moved the veth's container end into the container."""

from meshd.config import VANISHED_GRACE_S
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.detach import detach_vanished_endpoints
from meshd.model import HOST_NETNS, EndpointId

JOINED_GRACE_S = 300.0
"""The grace period after Docker's Join.

Before version 28, Docker moves the veth only when the container's process starts, which can take minutes on
a busy host. If the start fails, Docker deletes the endpoint itself, unless dockerd was killed meanwhile.
"""

Life = tuple[EndpointId, int]
"""An endpoint's id and creation time. The id alone is ambiguous.

A container that restarts with the same address gets the same endpoint id.
"""


class UnfinishedAttachTracker:
    """Tracks, for each endpoint, whether its veth's container end has left the host's namespace."""

    def __init__(self, ctx: EndpointContext) -> None:
        self._ctx = ctx
        self._cluster = ctx.cluster
        # endpoints whose veth's container end has left the host's namespace; they are not checked again
        self._moved: set[Life] = set()
        # when each endpoint was first seen; its creation time is not used, because the wall clock may jump
        self._since: dict[Life, float] = {}

    @property
    def is_waiting(self) -> bool:
        """Whether an endpoint's veth may still have both ends on the host."""
        return len(self._since) > len(self._moved) or bool(self._cluster.locks.left)

    async def release(self) -> None:
        """Release the endpoints whose veth was never moved into a container. Call periodically."""
        await detach_vanished_endpoints(self._ctx, await self.find())

    async def find(self) -> list[EndpointId]:
        """List the endpoints whose veth still has both ends on the host after their grace period."""
        cluster = self._cluster
        since = self._since
        now = self._cluster.clock.now()
        cluster.locks.left &= cluster.attachments.keys()
        cluster.locks.joined &= cluster.attachments.keys()
        for gone in cluster.locks.callers.keys() - cluster.attachments.keys():
            del cluster.locks.callers[gone]
        there = {
            (id_, cluster.endpoints[id_].created_ms): attachment.peer_if
            for id_, attachment in cluster.attachments.items()
            if attachment.netns_cookie != HOST_NETNS and id_ in cluster.endpoints
        }
        for ended in since.keys() - there.keys():
            del since[ended]
        self._moved &= {life for life in there if life[0] not in cluster.locks.left}
        asked = {
            peer: life
            for life, peer in there.items()
            if life not in self._moved and now - since.setdefault(life, now) >= self._grace_s(life[0])
        }
        if not asked:
            return []
        here = await cluster.reconciler.in_kernel_thread(cluster.kernel.links_exist, list(asked))
        self._moved |= {life for name, life in asked.items() if name not in here}
        return [asked[name][0] for name in sorted(here)]

    def _grace_s(self, endpoint: EndpointId) -> float:
        locks = self._cluster.locks
        return JOINED_GRACE_S if endpoint in locks.joined and endpoint not in locks.left else VANISHED_GRACE_S
