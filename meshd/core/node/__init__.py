"""The gossip core of one host: membership, updates, state and encryption. No I/O."""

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
