"""The former home of the hosts in memory. Import from tests.support instead."""

from tests.support.cluster import BOOT
from tests.support.world import World, attach

__all__ = ["BOOT", "World", "attach"]
