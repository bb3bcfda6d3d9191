"""The work that the parts of a Node leave for it: events to report, and the need for a full flush."""

import math

from meshd.core.node.events import NodeEvent

UNSETTLED = -math.inf


class PendingWork:
    """Written by the parts of a Node while they process an input, and read by the Node afterwards."""

    def __init__(self) -> None:
        self.events: list[NodeEvent] = []
        # Until this time, no part but the failure detector has work to do. An idle host only exchanges
        # probes, and asking each part after each of them would only add cache misses.
        # A part that may have made work for another sets this to UNSETTLED.
        self.settled_until = UNSETTLED

    def emit(self, *events: NodeEvent) -> None:
        """Queue events for ``Node.take_events``."""
        self.events += events
