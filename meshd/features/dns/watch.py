"""Lets another feature act on a reply before the container receives it. Policy uses this for domain rules."""

from typing import Protocol


class LookupWatcher(Protocol):
    """Watches the lookups of one container."""

    def wants(self, request: bytes) -> bool:
        """Return whether the reply to this request must go through ``admit``."""

    async def admit(self, reply: bytes) -> None:
        """Return once the container may have the reply, which must come from meshd or a trusted resolver."""
