"""The gossip core of one host: membership, updates, state and encryption. No I/O.

core.py has ``Node``, which takes datagrams and the time, and returns datagrams and events (events.py).

* Receiving: receiver.py opens datagrams, dispatch.py hands out their messages, and records.py merges records.
* Spreading records: broadcast.py forwards them; anti_entropy.py and sync.py repair missed updates.
* Trust: gate.py decides who gets the ring key, and ringkeys.py when it changes. authority.py decides which
  hosts and records count after an expulsion, and membership_guard.py enforces that.
* Paths: routes.py reaches a peer directly, through NAT or through a relay; pathmtu.py measures the MTU.
* Recovery: sync_status.py and freshness.py restrain a host whose state may be outdated. takeover.py and
  survey.py decide when a forgotten host's addresses are reused.
"""

from meshd.core.node.authority import TrustCredentials as TrustCredentials
from meshd.core.node.core import Node as Node
from meshd.core.node.events import AdmissionChanged as AdmissionChanged
from meshd.core.node.events import Changed as Changed
from meshd.core.node.events import FeatureMessageReceived as FeatureMessageReceived
from meshd.core.node.events import FetchWanted as FetchWanted
from meshd.core.node.events import JoinRequested as JoinRequested
from meshd.core.node.events import KeyringChanged as KeyringChanged
from meshd.core.node.events import NodeEvent as NodeEvent
from meshd.core.node.events import PathMtuChanged as PathMtuChanged
from meshd.core.node.events import RecordWithdrawn as RecordWithdrawn
from meshd.core.node.events import RingKeyRefused as RingKeyRefused
from meshd.core.node.events import RouteChanged as RouteChanged
from meshd.core.node.events import SessionRenewed as SessionRenewed
from meshd.core.node.events import StreamProbeWanted as StreamProbeWanted
from meshd.core.node.events import SyncWanted as SyncWanted
from meshd.core.node.events import TopologyChanged as TopologyChanged
from meshd.core.node.pathmtu import MeasuredPath as MeasuredPath
from meshd.core.node.sync import SyncSession as SyncSession
