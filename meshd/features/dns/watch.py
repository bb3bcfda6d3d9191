"""Shows DNS replies to other features: before the container receives them, or later from a log."""

from typing import Protocol

from meshd.features.dns.message import EDNS_MAX_BYTES
from meshd.features.dns.searchguard import SearchGuard
from meshd.model import Endpoint, EndpointId

REPLIES_MAX = 256  # in each of a log's two generations


class LookupWatcher(Protocol):
    """Watches the lookups of one container."""

    def wants(self, request: bytes) -> bool:
        """Return whether the reply to this request must go through ``admit``."""

    async def admit(self, reply: bytes) -> None:
        """Return once the container may have the reply, which must come from meshd or a trusted resolver."""


class ReplyLog:
    """The latest distinct replies to one container. They stay unparsed, so that logging costs little."""

    def __init__(self) -> None:
        self.endpoints: dict[EndpointId, Endpoint] = {}  # these still name a container that has ended
        self.search: list[str] | None = None  # the container's own search domains, if they are known
        self.guard = SearchGuard()
        self._newer: dict[bytes, float] = {}  # when each reply, without its id, was last sent
        self._older: dict[bytes, float] = {}

    def add(self, reply: bytes, now: float) -> None:
        """Log a reply."""
        self._newer[reply[2:EDNS_MAX_BYTES]] = now
        if len(self._newer) >= REPLIES_MAX:
            self._older = self._newer
            self._newer = {}

    def replies(self, containing: bytes = b"") -> list[tuple[float, bytes]]:
        """Return the replies with their times, oldest first."""
        logged = self._older | self._newer
        return sorted((at, b"id" + reply) for reply, at in logged.items() if containing in reply)
