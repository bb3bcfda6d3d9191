"""The gossip core of one host: membership, updates, state and encryption. No I/O.

core.py has ``Node``, which takes datagrams and the time, and returns datagrams and events (events.py).

* Spreading records: broadcast.py forwards them; anti_entropy.py and sync.py repair missed updates.
* Trust: gate.py decides who gets the ring key, and ringkeys.py when it changes. authority.py decides which
  hosts and records count after an expulsion, and membership_guard.py enforces that.
* Paths: routes.py reaches a peer directly, through NAT or through a relay; pathmtu.py measures the MTU.
* Recovery: sync_status.py and freshness.py restrain a host whose state may be outdated. takeover.py and
  survey.py decide when a forgotten host's addresses are reused.
"""

from meshd.core.node.authority import Trust as Trust
from meshd.core.node.core import Node as Node
from meshd.core.node.events import AdmissionChanged as AdmissionChanged
from meshd.core.node.events import Changed as Changed
from meshd.core.node.events import FetchWanted as FetchWanted
from meshd.core.node.events import JoinAsked as JoinAsked
from meshd.core.node.events import NodeEvent as NodeEvent
from meshd.core.node.events import PathChanged as PathChanged
from meshd.core.node.events import Received as Received
from meshd.core.node.events import Refused as Refused
from meshd.core.node.events import Renewed as Renewed
from meshd.core.node.events import RingChanged as RingChanged
from meshd.core.node.events import RouteChanged as RouteChanged
from meshd.core.node.events import StreamProbeWanted as StreamProbeWanted
from meshd.core.node.events import SyncWanted as SyncWanted
from meshd.core.node.events import TopologyChanged as TopologyChanged
from meshd.core.node.events import Withdrawn as Withdrawn
from meshd.core.node.pathmtu import Path as Path
from meshd.core.node.sync import SyncSession as SyncSession
